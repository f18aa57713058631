//! String commands: whole values and byte ranges.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::reply;
use crate::answers::{Found, Value, duration, value_of};
use crate::batch::Batch;
use crate::calls::Client;
use crate::error::{Error, Failure};
use crate::lane::ttl;
use crate::messages::{self, consistency, message, value_form};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::pipeline_request::Operation;
use crate::requests::{Expiry, GetOptions, Only, SetOptions};

/// The result of a set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Written {
    /// The write took effect; false if its condition did not hold.
    pub applied: bool,
    /// Version the key has now; 0 if it is absent (the condition did not hold).
    pub version: u64,
}

impl Written {
    pub(crate) fn of(reply: pb::SetResponse) -> Result<Written, Failure> {
        Ok(Written { applied: reply.applied, version: reply.version })
    }
}

/// The result of a set, with the previous entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Swapped {
    /// The result of the set.
    pub written: Written,
    /// The previous entry, if any; the current one if the condition did not hold.
    pub old: Option<Found>,
}

impl Swapped {
    pub(crate) fn of(mut reply: pb::SetResponse) -> Result<Swapped, Failure> {
        let old = Found::if_any(reply.old.take())?;
        Ok(Swapped { written: Written::of(reply)?, old })
    }
}

/// The result of a read, and its freshness.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Read {
    /// The entry, if the key exists.
    pub found: Option<Found>,
    /// Term of the last log entry that the read reflects.
    pub term: u64,
    /// Index of the last log entry that the read reflects.
    pub index: u64,
    /// Upper bound of the age of the state; zero if it is the newest.
    pub age: Duration,
    /// Version of the state, for `Watch::absent_since`; 0 if it is not known.
    pub state_version: u64,
}

impl Read {
    pub(crate) fn of(reply: pb::GetResponse) -> Result<Read, Failure> {
        let value = value_of!(get_response, reply.value_form);
        let found = match (reply.found, value) {
            (false, _) => None,
            (true, Some(value)) => {
                Some(Found { value, version: reply.version, ttl: reply.ttl.map(duration) })
            }
            (true, None) => return Err(Failure::bad_answer("a key was found without a value")),
        };
        let pb::Freshness { term, index, age, state_version } = reply.freshness.unwrap_or_default();
        let age = age.map_or(Duration::ZERO, duration);
        Ok(Read { found, term, index, age, state_version })
    }
}

/// The result of an append or a range write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Length {
    /// New length of the value, bytes.
    pub length: u64,
    /// The key's version; 0 if an empty range write left it absent.
    pub version: u64,
}

impl Length {
    pub(crate) fn of(reply: pb::LengthResponse) -> Result<Length, Failure> {
        Ok(Length { length: reply.length, version: reply.version })
    }
}

fn get(key: Bytes, options: GetOptions) -> pb::GetRequest {
    let (consistency, max_staleness) = consistency(options.consistency);
    let key_form = Some(pb::get_request::KeyForm::KeyBytes(key));
    pb::GetRequest { key_form, consistency, max_staleness }
}

fn get_range(key: Bytes, (start, end): (i64, i64), options: GetOptions) -> pb::GetRangeRequest {
    let (consistency, max_staleness) = consistency(options.consistency);
    let request = message!(GetRangeRequest, get_range_request, key, start: start, end: end);
    pb::GetRangeRequest { consistency, max_staleness, ..request }
}

fn set(key: Bytes, value: Value, options: SetOptions) -> pb::SetRequest {
    use pb::set_request::Expiry as Wire;
    let expiry = match options.expiry {
        Expiry::Never => None,
        Expiry::After(time) => Some(Wire::Ttl(ttl(time))),
        Expiry::AtMs(at) => Some(Wire::ExpireAtMs(at)),
        Expiry::Keep => Some(Wire::KeepTtl(true)),
    };
    let value_form = value_form!(set_request, value);
    let request = message!(SetRequest, set_request, key, value_form: value_form, expiry: expiry);
    pb::SetRequest { condition: options.only.message(), ..request }
}

fn append(key: Bytes, value: Value) -> pb::AppendRequest {
    message!(AppendRequest, append_request, key, value_form: value_form!(append_request, value))
}

fn set_range(key: Bytes, offset: u64, value: Value) -> pb::SetRangeRequest {
    let value_form = value_form!(set_range_request, value);
    message!(SetRangeRequest, set_range_request, key, value_form: value_form, offset: offset)
}

impl Client {
    /// Reads a key, linearizably.
    ///
    /// # Errors
    /// If no node gave an answer within the deadline.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Found>, Error> {
        Ok(self.get_with(key, GetOptions::default()).await?.found)
    }

    /// Reads a key with the given consistency.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn get_with(
        &self,
        key: impl AsRef<[u8]>,
        options: GetOptions,
    ) -> Result<Read, Error> {
        let key = messages::key(key);
        let slot = slot_of(&key);
        let operation = Operation::Get(get(key, options));
        self.read(slot, operation, options, reply!(Get, "a read", Read::of)).await
    }

    /// Reads the bytes `start` to `end` of a value, inclusive. Negative offsets count from the end: -1 is the last
    /// byte.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn get_range(
        &self,
        key: impl AsRef<[u8]>,
        start: i64,
        end: i64,
    ) -> Result<Option<Found>, Error> {
        Ok(self.get_range_with(key, start, end, GetOptions::default()).await?.found)
    }

    /// Reads a part of a value with the given consistency. [`Client::get_range`] explains the offsets.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn get_range_with(
        &self,
        key: impl AsRef<[u8]>,
        start: i64,
        end: i64,
        options: GetOptions,
    ) -> Result<Read, Error> {
        let key = messages::key(key);
        let slot = slot_of(&key);
        let operation = Operation::GetRange(get_range(key, (start, end), options));
        self.read(slot, operation, options, reply!(Get, "a read of a part", Read::of)).await
    }

    /// Sets a key.
    ///
    /// # Errors
    /// If the write is rejected or its deadline passes. [`Error::outcome`] says whether it may have been applied.
    pub async fn set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
    ) -> Result<Written, Error> {
        self.set_with(key, value, SetOptions::default()).await
    }

    /// Sets a key with a condition and an expiry. A failed condition is not an error.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
        options: SetOptions,
    ) -> Result<Written, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), set(key, value.into(), options));
        let ask = |request_id| Operation::Set(pb::SetRequest { request_id, ..message });
        self.write(slot, ask, reply!(Set, "a set", Written::of)).await
    }

    /// Sets a key and returns its previous entry.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn get_and_set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
        options: SetOptions,
    ) -> Result<Swapped, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), set(key, value.into(), options));
        let ask =
            |request_id| Operation::Set(pb::SetRequest { request_id, return_old: true, ..message });
        self.write(slot, ask, reply!(Set, "a set", Swapped::of)).await
    }

    /// Sets a key if it still has this version.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        version: u64,
        value: impl Into<Value>,
    ) -> Result<Written, Error> {
        let options = SetOptions { only: Only::IfVersion(version), ..SetOptions::default() };
        self.set_with(key, value, options).await
    }

    /// Appends bytes to a value. An absent key is created.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
    ) -> Result<Length, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), append(key, value.into()));
        let ask = |request_id| Operation::Append(pb::AppendRequest { request_id, ..message });
        self.write(slot, ask, reply!(Length, "an append", Length::of)).await
    }

    /// Overwrites a part of a value. A value that is too short is padded with zero bytes.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn set_range(
        &self,
        key: impl AsRef<[u8]>,
        offset: u64,
        value: impl Into<Value>,
    ) -> Result<Length, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), set_range(key, offset, value.into()));
        let ask = |request_id| Operation::SetRange(pb::SetRangeRequest { request_id, ..message });
        self.write(slot, ask, reply!(Length, "a write of a part", Length::of)).await
    }
}

impl Batch {
    /// Queues a read of a key. See [`Client::get`].
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        self.read(key, |key| Part::Get(get(key, GetOptions::default())))
    }

    /// Queues a read of a part of a value. See [`Client::get_range`].
    pub fn get_range(&mut self, key: impl AsRef<[u8]>, start: i64, end: i64) -> &mut Self {
        let range = (start, end);
        self.read(key, |key| Part::GetRange(get_range(key, range, GetOptions::default())))
    }

    /// Queues a write of a key. See [`Client::set`].
    pub fn set(&mut self, key: impl AsRef<[u8]>, value: impl Into<Value>) -> &mut Self {
        self.set_with(key, value, SetOptions::default())
    }

    /// Queues a write of a key, with a condition and an expiry. See [`Client::set_with`].
    pub fn set_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl Into<Value>,
        options: SetOptions,
    ) -> &mut Self {
        self.write(key, |key| Part::Set(set(key, value.into(), options)))
    }

    /// Queues an append to a value. See [`Client::append`].
    pub fn append(&mut self, key: impl AsRef<[u8]>, value: impl Into<Value>) -> &mut Self {
        self.write(key, |key| Part::Append(append(key, value.into())))
    }

    /// Queues a write over a part of a value. See [`Client::set_range`].
    pub fn set_range(
        &mut self,
        key: impl AsRef<[u8]>,
        offset: u64,
        value: impl Into<Value>,
    ) -> &mut Self {
        self.write(key, |key| Part::SetRange(set_range(key, offset, value.into())))
    }
}
