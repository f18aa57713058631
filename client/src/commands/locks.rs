//! Locks with fencing tokens. `docs/guide/locks.md` tells what they promise.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::reply;
use crate::answers::duration;
use crate::batch::Batch;
use crate::calls::Client;
use crate::error::{Error, Failure};
use crate::lane::ttl;
use crate::messages::{self, message};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::pipeline_request::Operation;

/// Who has a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Locked {
    /// The caller.
    Held {
        /// The fencing token: it grows with every new holder, and stays while one renews.
        token: u64,
        /// When the lock ends, milliseconds since the Unix epoch by the cluster's clock.
        ends_at_ms: u64,
    },
    /// Somebody else.
    ByOther {
        /// Their token.
        token: u64,
        /// How long they have it yet; of a renewal, not told.
        left: Option<Duration>,
    },
    /// Nobody (any more): what a renewal is told that came too late.
    Free,
}

impl Locked {
    /// The fencing token, if the lock is the caller's.
    pub fn token(&self) -> Option<u64> {
        match self {
            Locked::Held { token, .. } => Some(*token),
            Locked::ByOther { .. } | Locked::Free => None,
        }
    }

    pub(crate) fn of(reply: pb::LockResponse) -> Result<Locked, Failure> {
        let pb::LockResponse { held, token, expire_at_ms, held_by_other_for } = reply;
        Ok(match (held, token) {
            (true, token) => Locked::Held { token, ends_at_ms: expire_at_ms },
            (false, 0) => Locked::Free,
            (false, token) => Locked::ByOther { token, left: held_by_other_for.map(duration) },
        })
    }
}

/// What became of an unlock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unlocked {
    /// The lock was the caller's and is free; false if it was not (any more).
    pub unlocked: bool,
    /// The token of who has it, if somebody else does.
    pub by_other: Option<u64>,
}

impl Unlocked {
    pub(crate) fn of(reply: pb::UnlockResponse) -> Result<Unlocked, Failure> {
        let by_other = (reply.current_token != 0).then_some(reply.current_token);
        Ok(Unlocked { unlocked: reply.unlocked, by_other })
    }
}

fn lock(key: Bytes, owner: &[u8], time: Duration) -> pb::LockRequest {
    let owner = Bytes::copy_from_slice(owner);
    message!(LockRequest, lock_request, key, owner: owner, ttl: Some(ttl(time)))
}

fn renew(key: Bytes, owner: &[u8], token: u64, time: Duration) -> pb::RenewRequest {
    let owner = Bytes::copy_from_slice(owner);
    message!(RenewRequest, renew_request, key, owner: owner, token: token, ttl: Some(ttl(time)))
}

fn unlock(key: Bytes, owner: &[u8], token: u64) -> pb::UnlockRequest {
    let owner = Bytes::copy_from_slice(owner);
    message!(UnlockRequest, unlock_request, key, owner: owner, token: token)
}

impl Client {
    /// Takes a lock for so long, or holds it for longer if `owner` has it: 1 to 64 bytes of the
    /// caller's own for as long as it lives. Not being given it is an answer and no error; there is
    /// no queue. What the lock protects should check the token: a holder that stands still for longer
    /// than its lock does not know that it has ended.
    ///
    /// # Errors
    /// As [`Client::set`]; `wrong_kind` if the key holds a value.
    pub async fn lock(
        &self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        time: Duration,
    ) -> Result<Locked, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), lock(key, owner.as_ref(), time));
        let ask = |request_id| Operation::Lock(pb::LockRequest { request_id, ..message });
        self.write(slot, ask, reply!(Lock, "a lock", Locked::of)).await
    }

    /// Holds a lock for so long from now on.
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn renew(
        &self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
        time: Duration,
    ) -> Result<Locked, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), renew(key, owner.as_ref(), token, time));
        let ask = |request_id| Operation::Renew(pb::RenewRequest { request_id, ..message });
        self.write(slot, ask, reply!(Lock, "a renewal", Locked::of)).await
    }

    /// Gives a lock back.
    ///
    /// # Errors
    /// As [`Client::lock`].
    pub async fn unlock(
        &self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
    ) -> Result<Unlocked, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), unlock(key, owner.as_ref(), token));
        let ask = |request_id| Operation::Unlock(pb::UnlockRequest { request_id, ..message });
        self.write(slot, ask, reply!(Unlock, "an unlock", Unlocked::of)).await
    }
}

impl Batch {
    /// As [`Client::lock`].
    pub fn lock(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        time: Duration,
    ) -> &mut Self {
        self.write(key, |key| Part::Lock(lock(key, owner.as_ref(), time)))
    }

    /// As [`Client::renew`].
    pub fn renew(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
        time: Duration,
    ) -> &mut Self {
        self.write(key, |key| Part::Renew(renew(key, owner.as_ref(), token, time)))
    }

    /// As [`Client::unlock`].
    pub fn unlock(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
    ) -> &mut Self {
        self.write(key, |key| Part::Unlock(unlock(key, owner.as_ref(), token)))
    }
}
