//! Constructors for the steps that commands share.

use crate::types::{
    Command, Condition, Delete, Expire, ExpireCondition, Expiry, Get, Inspect, Query, Set,
    TransactionStep, Value,
};
use bytes::Bytes;

pub fn get(key: Bytes) -> TransactionStep {
    TransactionStep::Read(Query::Get(Get { key }))
}

/// Reads a key's metadata.
pub fn inspect(key: Bytes) -> TransactionStep {
    TransactionStep::Read(Query::Inspect(Inspect { key }))
}

pub(in crate::redis) fn length(key: Bytes) -> TransactionStep {
    TransactionStep::Read(Query::Length(Inspect { key }))
}

/// Sets a key without expiry.
pub fn set(key: Bytes, value: Value) -> TransactionStep {
    let (expiry, condition) = (Expiry::Never, Condition::Always);
    TransactionStep::Write(Command::Set(Set::new(key, value, expiry, condition)))
}

pub fn delete(key: Bytes) -> TransactionStep {
    TransactionStep::Write(Command::Delete(Delete { key, condition: Condition::Always }))
}

/// Marks a key as recently used.
pub fn touch(key: Bytes) -> TransactionStep {
    let (expiry, condition) = (Expiry::Keep, ExpireCondition::Always);
    TransactionStep::Write(Command::Expire(Expire { key, expiry, condition }))
}
