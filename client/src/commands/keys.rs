//! Keys, whatever they hold.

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

/// What became of a delete.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deleted {
    /// The key was there.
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

/// What became of a delete, and what the key was.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Taken {
    /// As of any delete.
    pub deleted: Deleted,
    /// What the key was, if it was not absent; if the condition did not hold, what it is.
    pub old: Option<Found>,
}

impl Taken {
    pub(crate) fn of(mut reply: pb::DeleteResponse) -> Result<Taken, Failure> {
        let old = Found::if_any(reply.old.take())?;
        Ok(Taken { deleted: Deleted::of(reply)?, old })
    }
}

/// All of a key but its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct About {
    /// Its version, for conditions; of a lock, its token.
    pub version: u64,
    /// Bytes of its value.
    pub value_length: u64,
    /// It was set as text.
    pub text: bool,
    /// Time until it ends; none if it never does.
    pub ttl: Option<Duration>,
    /// When it ends, milliseconds since the Unix epoch; none if it never does.
    pub ends_at_ms: Option<u64>,
}

/// What an inspection showed, and of which state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Inspected {
    /// The key, if it is there.
    pub found: Option<About>,
    /// Term and index of the last log entry of the state shown.
    pub term: u64,
    /// See `term`.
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
    /// All of a key but its value: its version, its length, when it ends.
    ///
    /// # Errors
    /// As [`Client::get`].
    pub async fn inspect(&self, key: impl AsRef<[u8]>) -> Result<Option<About>, Error> {
        Ok(self.inspect_with(key, GetOptions::default()).await?.found)
    }

    /// The same, as fresh as asked for.
    ///
    /// # Errors
    /// As [`Client::get`].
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
    /// As [`Client::set`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<Deleted, Error> {
        self.delete_with(key, DeleteOptions::default()).await
    }

    /// Deletes a key if it still has this version.
    ///
    /// # Errors
    /// As [`Client::set`].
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
    /// As [`Client::set`].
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

    /// Deletes a key and answers what it was.
    ///
    /// # Errors
    /// As [`Client::set`].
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
    /// As [`Client::inspect`].
    pub fn inspect(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.read(key, |key| Part::Inspect(inspect(key, GetOptions::default())))
    }

    /// As [`Client::delete`].
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.delete_with(key, DeleteOptions::default())
    }

    /// As [`Client::delete_with`].
    pub fn delete_with(&mut self, key: impl AsRef<[u8]>, options: DeleteOptions) -> &mut Self {
        self.write(key, |key| Part::Delete(delete(key, options)))
    }
}
