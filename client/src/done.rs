//! The results of batches and transactions.

use super::commands::counters::{Counted, Summed};
use super::commands::expiry::Expired;
use super::commands::keys::{Deleted, Inspected};
use super::commands::locks::{Locked, Unlocked};
use super::commands::strings::{Length, Read, Written};
use super::error::Failure;
use crate::pb;
use crate::pb::batch_result::Result as Reply;

/// The result of one operation of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Done {
    /// The result of a set.
    Set(Written),
    /// The result of a get or a range read.
    Get(Read),
    /// The result of a delete.
    Delete(Deleted),
    /// The result of an expire, persist or touch.
    Expire(Expired),
    /// The result of an integer increment.
    Increment(Counted),
    /// The result of a decimal increment.
    IncrementFloat(Summed),
    /// The result of an append or a range write.
    Length(Length),
    /// The result of an inspect.
    Inspect(Inspected),
    /// The result of a lock or a renewal.
    Lock(Locked),
    /// The result of an unlock.
    Unlock(Unlocked),
}

impl Done {
    pub(super) fn of(result: pb::BatchResult) -> Result<Done, Failure> {
        let result = result.result;
        Ok(match result.ok_or_else(|| Failure::bad_answer("an operation without a result"))? {
            Reply::Set(reply) => Done::Set(Written::of(reply)?),
            Reply::Get(reply) => Done::Get(Read::of(reply)?),
            Reply::Delete(reply) => Done::Delete(Deleted::of(reply)?),
            Reply::Expire(reply) => Done::Expire(Expired::of(reply)?),
            Reply::Increment(reply) => Done::Increment(Counted::of(reply)?),
            Reply::IncrementFloat(reply) => Done::IncrementFloat(Summed::of(reply)?),
            Reply::Length(reply) => Done::Length(Length::of(reply)?),
            Reply::Inspect(reply) => Done::Inspect(Inspected::of(reply)?),
            Reply::Lock(reply) => Done::Lock(Locked::of(reply)?),
            Reply::Unlock(reply) => Done::Unlock(Unlocked::of(reply)?),
            Reply::Failure(failure) => return Err(Failure::of_failure(failure)),
        })
    }
}

/// The result of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Transacted {
    /// The transaction ran. A result is an error only in a cluster at level 5, where an operation fails alone.
    Done(Vec<Result<Done, super::Error>>),
    /// A watch did not hold, and nothing was done.
    Aborted {
        /// Index of the failed watch, from 0.
        watch: usize,
        /// The watched key's current version; 0 if it is absent.
        version: u64,
    },
    /// The condition of an operation did not hold, or its lock is not the caller's. Nothing was done.
    ConditionFailed {
        /// Index of the operation, from 0.
        operation: usize,
        /// The version of its key; 0 if it is absent.
        version: u64,
    },
}
