//! Expiry commands.

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::reply;
use crate::answers::{Found, at_ms};
use crate::batch::Batch;
use crate::calls::Client;
use crate::error::{Error, Failure};
use crate::lane::ttl;
use crate::messages::{self, message};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::expire_request::Expiry;
use crate::pb::pipeline_request::Operation;
use crate::requests::{Ends, ExpireOptions, When};

/// The result of changing a key's expiry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expired {
    /// The key existed.
    pub found: bool,
    /// The change took effect; false if the key was absent or the condition did not hold.
    pub applied: bool,
    /// The expiry time was in the past, so the key was deleted.
    pub deleted: bool,
    /// Version of the key now, or as it was when it was deleted; 0 if it was absent.
    pub version: u64,
    /// The new expiry time, milliseconds since the Unix epoch. `None` if the key never expires, or if `value` was
    /// requested, which carries the TTL.
    pub ends_at_ms: Option<u64>,
    /// The value, if it was asked for and the change took effect.
    pub value: Option<Found>,
}

impl Expired {
    pub(crate) fn of(reply: pb::ExpireResponse) -> Result<Expired, Failure> {
        Ok(Expired {
            found: reply.found,
            applied: reply.applied,
            deleted: reply.deleted,
            version: reply.version,
            ends_at_ms: at_ms(reply.expire_at_ms),
            value: Found::if_any(reply.value)?,
        })
    }
}

/// Builds the request for `expire`, `persist` or `touch`.
fn expire(
    key: Bytes,
    expiry: pb::expire_request::Expiry,
    options: ExpireOptions,
) -> pb::ExpireRequest {
    use pb::expire_request::When as Wire;
    let when = match options.when {
        When::Always => Wire::Always,
        When::IfNone => Wire::IfNone,
        When::IfSome => Wire::IfSome,
        When::IfLater => Wire::IfLater,
        When::IfEarlier => Wire::IfEarlier,
        When::IfSomeAndEarlier => Wire::IfSomeAndEarlier,
    };
    let request =
        message!(ExpireRequest, expire_request, key, expiry: Some(expiry), when: when.into());
    pb::ExpireRequest { return_value: options.return_value, ..request }
}

/// Converts an expiry time for the wire.
fn expiry_of(ends: Ends) -> pb::expire_request::Expiry {
    match ends {
        Ends::After(time) => pb::expire_request::Expiry::Ttl(ttl(time)),
        Ends::AtMs(at) => pb::expire_request::Expiry::ExpireAtMs(at),
    }
}

impl Client {
    /// Sets when a key expires. A time in the past deletes the key.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn expire(&self, key: impl AsRef<[u8]>, ends: Ends) -> Result<Expired, Error> {
        self.expire_with(key, ends, ExpireOptions::default()).await
    }

    /// Sets when a key expires if a condition holds, and optionally returns its value. A failed condition is not an
    /// error.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn expire_with(
        &self,
        key: impl AsRef<[u8]>,
        ends: Ends,
        options: ExpireOptions,
    ) -> Result<Expired, Error> {
        self.change_end(key, expiry_of(ends), options).await
    }

    /// Removes a key's expiry. Counts as applied if the key exists, even if it had no expiry.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn persist(&self, key: impl AsRef<[u8]>) -> Result<Expired, Error> {
        self.change_end(key, Expiry::Persist(true), ExpireOptions::default()).await
    }

    /// Marks a key as recently used, so that it is among the last to be evicted.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does.
    pub async fn touch(&self, key: impl AsRef<[u8]>) -> Result<Expired, Error> {
        self.change_end(key, Expiry::Touch(true), ExpireOptions::default()).await
    }

    async fn change_end(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
        options: ExpireOptions,
    ) -> Result<Expired, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), expire(key, expiry, options));
        let ask = |request_id| Operation::Expire(pb::ExpireRequest { request_id, ..message });
        self.write(slot, ask, reply!(Expire, "a change of an end", Expired::of)).await
    }
}

impl Batch {
    /// Queues a change of a key's expiry. See [`Client::expire_with`].
    pub fn expire(
        &mut self,
        key: impl AsRef<[u8]>,
        ends: Ends,
        options: ExpireOptions,
    ) -> &mut Self {
        let expiry = expiry_of(ends);
        self.write(key, |key| Part::Expire(expire(key, expiry, options)))
    }

    /// Queues the removal of a key's expiry. See [`Client::persist`].
    pub fn persist(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        let (expiry, options) = (Expiry::Persist(true), ExpireOptions::default());
        self.write(key, |key| Part::Expire(expire(key, expiry, options)))
    }

    /// Queues a touch, which marks a key as recently used. See [`Client::touch`].
    pub fn touch(&mut self, key: impl AsRef<[u8]>) -> &mut Self {
        let (expiry, options) = (Expiry::Touch(true), ExpireOptions::default());
        self.write(key, |key| Part::Expire(expire(key, expiry, options)))
    }
}
