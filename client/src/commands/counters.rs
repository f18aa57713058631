//! Counter commands.

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::reply;
use crate::batch::Batch;
use crate::calls::Client;
use crate::error::{Error, Failure};
use crate::messages::{self, message};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::pipeline_request::Operation;

/// The result of an integer increment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Counted {
    /// The value after the increment.
    pub value: i64,
    /// Version the key has now.
    pub version: u64,
}

impl Counted {
    pub(crate) fn of(reply: pb::IncrementResponse) -> Result<Counted, Failure> {
        Ok(Counted { value: reply.value, version: reply.version })
    }
}

/// The result of a decimal increment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summed {
    /// The value after the increment, as it is stored.
    pub value: String,
    /// Version the key has now.
    pub version: u64,
}

impl Summed {
    pub(crate) fn of(reply: pb::IncrementFloatResponse) -> Result<Summed, Failure> {
        Ok(Summed { value: reply.value, version: reply.version })
    }
}

fn increment(key: Bytes, delta: i64) -> pb::IncrementRequest {
    message!(IncrementRequest, increment_request, key, delta: delta)
}

fn increment_float(key: Bytes, delta: String) -> pb::IncrementFloatRequest {
    message!(IncrementFloatRequest, increment_float_request, key, delta: delta)
}

impl Client {
    /// Adds to a 64-bit integer. An absent key counts from 0.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `not_integer` or `overflow` if the value or the sum is no 64-bit integer.
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<Counted, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), increment(key, delta));
        let ask = |request_id| Operation::Increment(pb::IncrementRequest { request_id, ..message });
        self.write(slot, ask, reply!(Increment, "an increment", Counted::of)).await
    }

    /// Adds to a decimal number, exactly, rounded to 17 decimals; an absent key counts from 0. `delta`
    /// is text such as `-1.5e3`, so that no digit is lost on the way.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `not_float` or `not_finite` if an operand or the sum is no finite number.
    pub async fn increment_float(
        &self,
        key: impl AsRef<[u8]>,
        delta: impl Into<String>,
    ) -> Result<Summed, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), increment_float(key, delta.into()));
        let ask = |request_id| {
            Operation::IncrementFloat(pb::IncrementFloatRequest { request_id, ..message })
        };
        self.write(slot, ask, reply!(IncrementFloat, "an increment", Summed::of)).await
    }
}

impl Batch {
    /// Queues an increment of a 64-bit integer. See [`Client::increment`].
    pub fn increment(&mut self, key: impl AsRef<[u8]>, delta: i64) -> &mut Self {
        self.write(key, |key| Part::Increment(increment(key, delta)))
    }

    /// Queues an increment of a decimal number. See [`Client::increment_float`].
    pub fn increment_float(
        &mut self,
        key: impl AsRef<[u8]>,
        delta: impl Into<String>,
    ) -> &mut Self {
        let delta = delta.into();
        self.write(key, |key| Part::IncrementFloat(increment_float(key, delta)))
    }
}
