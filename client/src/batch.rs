//! Builds a batch. Each command family adds its own operations; `batches` sends and retries them.

use bytes::Bytes;
use raftcache_common::slot::{Slot, slot_of};

use super::messages;
use super::requests::{Consistency, Only};
use crate::pb;
use crate::pb::batch_operation::Operation;

/// One operation of a batch.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub slot: Slot,
    pub operation: Operation,
    pub writes: bool,
}

/// A list of operations to send together. The results come in the same order.
///
/// ```no_run
/// # use raftcache_client::{Batch, Client, Done};
/// # async fn example(client: &Client) {
/// let mut batch = Batch::new();
/// batch.set("a", "1").increment("b", 1).get("c");
/// for done in client.batch(&batch).await {
///     match done {
///         Ok(Done::Set(written)) => println!("version {}", written.version),
///         Ok(other) => println!("{other:?}"),
///         Err(error) => println!("{error}"),
///     }
/// }
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub(super) steps: Vec<Step>,
    pub(super) consistency: Consistency,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Batch::default()
    }

    /// The number of operations.
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Whether the batch has no operations.
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Sets the consistency of reads on shards that the batch does not write to. All other reads are linearizable.
    pub fn consistency(&mut self, consistency: Consistency) -> &mut Self {
        self.consistency = consistency;
        self
    }

    /// Adds a read; each family adds its own operations.
    pub(super) fn read(
        &mut self,
        key: impl AsRef<[u8]>,
        operation: impl FnOnce(Bytes) -> Operation,
    ) -> &mut Self {
        self.add(key, operation, false)
    }

    /// Adds a write.
    pub(super) fn write(
        &mut self,
        key: impl AsRef<[u8]>,
        operation: impl FnOnce(Bytes) -> Operation,
    ) -> &mut Self {
        self.add(key, operation, true)
    }

    fn add(
        &mut self,
        key: impl AsRef<[u8]>,
        operation: impl FnOnce(Bytes) -> Operation,
        writes: bool,
    ) -> &mut Self {
        let key = messages::key(key);
        self.steps.push(Step { slot: slot_of(&key), operation: operation(key), writes });
        self
    }
}

/// A precondition of a transaction on one key. The version of a lock is its token, so a watch on a lock is a fence
/// (`docs/guide/locks.md`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    pub(super) key: Bytes,
    version: u64,
    absent_since: u64,
    /// If set, replaces the other conditions.
    only: Only,
}

impl Watch {
    /// The key must have this version; 0 if it must be absent.
    pub fn new(key: impl AsRef<[u8]>, version: u64) -> Self {
        Watch { key: messages::key(key), version, absent_since: 0, only: Only::Always }
    }

    /// The key must have been absent since the read that returned this `state_version`. The watch may also fail because
    /// another key was removed.
    pub fn absent_since(key: impl AsRef<[u8]>, state_version: u64) -> Self {
        Watch { absent_since: state_version, ..Watch::new(key, 0) }
    }

    /// The key must exist, with any value.
    pub fn present(key: impl AsRef<[u8]>) -> Self {
        Watch { only: Only::IfPresent, ..Watch::new(key, 0) }
    }

    /// The key must exist, with exactly this value.
    pub fn value(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        Watch { only: Only::IfValue(value.into()), ..Watch::new(key, 0) }
    }

    pub(super) fn message(&self) -> pb::Watch {
        let key_form = Some(pb::watch::KeyForm::KeyBytes(self.key.clone()));
        let (version, absent_since) = (self.version, self.absent_since);
        pb::Watch { key_form, version, absent_since, condition: self.only.clone().message() }
    }
}
