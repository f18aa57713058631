//! Commands for keys of any kind.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::reply;
use crate::answers::{Found, at_ms, duration};
use crate::batch::Batch;
use crate::calls::Client;
use crate::error::{Error, Failure};
use crate::messages::{self, consistency, message};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::pipeline_request::Operation;
use crate::requests::{DeleteOptions, GetOptions, Only};

/// The result of a delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deleted {
    /// The key existed.
    pub found: bool,
    /// This call deleted it.
    pub applied: bool,
    /// Version that was deleted, or that the key still has; 0 if it was absent.
    pub version: u64,
}

impl Deleted {
    pub(crate) fn of(reply: pb::DeleteResponse) -> Result<Deleted, Failure> {
        Ok(Deleted { found: reply.found, applied: reply.applied, version: reply.version })
    }
}

/// The result of a delete, with the previous entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taken {
    /// The result of the delete.
    pub deleted: Deleted,
    /// The previous entry, if any; the current one if the condition did not hold.
    pub old: Option<Found>,
}

impl Taken {
    pub(crate) fn of(mut reply: pb::DeleteResponse) -> Result<Taken, Failure> {
        let old = Found::if_any(reply.old.take())?;
        Ok(Taken { deleted: Deleted::of(reply)?, old })
    }
}

/// A key's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct About {
    /// The version, for conditional writes. For a lock, its fencing token.
    pub version: u64,
    /// Length of the value, bytes.
    pub value_length: u64,
    /// The value was set as text.
    pub text: bool,
    /// Remaining time to live; `None` if the key never expires.
    pub ttl: Option<Duration>,
    /// Expiry time, milliseconds since the Unix epoch; `None` if the key never expires.
    pub ends_at_ms: Option<u64>,
}

/// A key's metadata, and the freshness of the read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inspected {
    /// The metadata, if the key exists.
    pub found: Option<About>,
    /// Term of the last log entry that the read reflects.
    pub term: u64,
    /// Index of the last log entry that the read reflects.
    pub index: u64,
    /// Upper bound of the age of the state; zero if it is the newest.
    pub age: Duration,
    /// Version of the state, for `Watch::absent_since`; 0 if it is not known.
    pub state_version: u64,
}

impl Inspected {
    pub(crate) fn of(reply: pb::InspectResponse) -> Result<Inspected, Failure> {
        let found = reply.found.then(|| About {
            version: reply.version,
            value_length: reply.value_length,
            text: reply.text,
            ttl: reply.ttl.map(duration),
            ends_at_ms: at_ms(reply.expire_at_ms),
        });
        let pb::Freshness { term, index, age, state_version } = reply.freshness.unwrap_or_default();
        let age = age.map_or(Duration::ZERO, duration);
        Ok(Inspected { found, term, index, age, state_version })
    }
}

fn delete(key: Bytes, options: DeleteOptions) -> pb::DeleteRequest {
    message!(DeleteRequest, delete_request, key, condition: options.only.message())
}

fn inspect(key: Bytes, options: GetOptions) -> pb::InspectRequest {
    let (consistency, max_staleness) = consistency(options.consistency);
    let request = message!(InspectRequest, inspect_request, key);
    pb::InspectRequest { consistency, max_staleness, ..request }
}

impl Client {
    /// Reads a key's version, length and expiry, without its value.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn inspect(&self, key: impl AsRef<[u8]>) -> Result<Option<About>, Error> {
        Ok(self.inspect_with(key, GetOptions::default()).await?.found)
    }

    /// Reads a key's version, length and expiry with the given consistency.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn inspect_with(
        &self,
        key: impl AsRef<[u8]>,
        options: GetOptions,
    ) -> Result<Inspected, Error> {
        let key = messages::key(key);
        let slot = slot_of(&key);
        let operation = Operation::Inspect(inspect(key, options));
        self.read(slot, operation, options, reply!(Inspect, "an inspection", Inspected::of)).await
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.delete_with(key, DeleteOptions::default()).await
    }

    /// Deletes a key if it still has this version.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        version: u64,
    ) -> Result<Deleted, Error> {
        self.delete_with(key, DeleteOptions { only: Only::IfVersion(version) }).await
    }

    /// Deletes a key if a condition holds.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn delete_with(
        &self,
        key: impl AsRef<[u8]>,
        options: DeleteOptions,
    ) -> Result<Deleted, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), delete(key, options));
        let ask = |request_id| Operation::Delete(pb::DeleteRequest { request_id, ..message });
        self.write(slot, ask, reply!(Delete, "a delete", Deleted::of)).await
    }

    /// Deletes a key and returns its previous entry.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn get_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        options: DeleteOptions,
    ) -> Result<Taken, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), delete(key, options));
        let ask = |request_id| {
            Operation::Delete(pb::DeleteRequest { request_id, return_old: true, ..message })
        };
        self.write(slot, ask, reply!(Delete, "a delete", Taken::of)).await
    }
}

impl Batch {
    /// Queues a read of a key's version, length and expiry. See [`Client::inspect`].
    pub fn inspect(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.read(key, |key| Part::Inspect(inspect(key, GetOptions::default())))
    }

    /// Queues the deletion of a key. See [`Client::delete`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.delete_with(key, DeleteOptions::default())
    }

    /// Queues a conditional deletion of a key. See [`Client::delete_with`].
    pub fn delete_with(&mut self, key: impl AsRef<[u8]>, options: DeleteOptions) -> &mut Self {
        self.write(key, |key| Part::Delete(delete(key, options)))
    }
}
