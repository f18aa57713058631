//! Locks with fencing tokens. See `docs/guide/locks.md` for the guarantees.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::{other_answer, reply};
use crate::answers::duration;
use crate::ask::{Answer, Ask};
use crate::batch::Batch;
use crate::calls::{Client, Task};
use crate::error::{Error, Failure};
use crate::lane::ttl;
use crate::messages::{self, message};
use crate::pb;
use crate::pb::batch_operation::Operation as Part;
use crate::pb::pipeline_request::Operation;
use crate::pb::pipeline_response::Result as Reply;
use crate::shared::clock::now;

/// The longest wait that a node accepts in one call.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3_600);
/// The pause after a call that has ended before its wait.
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// The result of acquiring or renewing a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Locked {
    /// The caller holds the lock.
    Held {
        /// The fencing token: it grows with every new holder, and stays while one renews.
        token: u64,
        /// When the lock expires, milliseconds since the Unix epoch by the cluster's clock.
        ends_at_ms: u64,
    },
    /// Another owner holds the lock.
    ByOther {
        /// The holder's fencing token.
        token: u64,
        /// The lock's remaining time to live; `None` after a renewal.
        left: Option<Duration>,
    },
    /// Nobody holds the lock: the renewal came too late, or the lock is just passing to a waiter.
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

/// The result of an unlock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Unlocked {
    /// The caller held the lock, and it is now free.
    pub unlocked: bool,
    /// The holder's fencing token, if another owner holds the lock.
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
    /// Acquires a lock for the given time, or extends it if `owner` holds it. `owner` is 1 to 64 bytes, unique to the
    /// caller for its lifetime. A lock held by another owner is not an error; [`Client::lock_waiting`] waits for it.
    /// The protected resource should check the fencing token: a holder that pauses past the expiry does not know that it
    /// lost the lock.
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `wrong_kind` if the key holds a value.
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

    /// Acquires a lock as [`Client::lock`] does, and waits up to `wait` while another owner holds it. Waiters get the lock in
    /// their order of arrival, and `time` begins then. The wait is added to the client's deadline. Dropping the future ends it.
    ///
    /// # Errors
    /// Fails as [`Client::lock`] does, or with `level_too_low` during an upgrade from 0.1.5.
    pub async fn lock_waiting(
        &self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        time: Duration,
        wait: Duration,
    ) -> Result<Locked, Error> {
        if wait.is_zero() {
            return self.lock(key, owner, time).await;
        }
        let (key, began) = (messages::key(key), now());
        let (slot, message) = (slot_of(&key), lock(key, owner.as_ref(), time));
        let left = || wait.saturating_sub(now() - began);
        loop {
            let (ticket, wait) = (self.ticket()?, left().min(WAIT_MAX));
            let (request_id, message) = (Some(ticket.id()), message.clone());
            let ask =
                Operation::Lock(pb::LockRequest { request_id, wait: Some(ttl(wait)), ..message });
            let task = Task { wait, ..Task::write(Ask::One(ask), slot) };
            let read = |answer, _: &_| match answer {
                Answer::One(Reply::Lock(reply)) => Locked::of(reply),
                _ => other_answer("a lock"),
            };
            // `run` keeps an eighth of the time for the reply.
            let client = self.within(self.deadline.saturating_add(wait + wait / 7));
            let result = client.run(task, read).await;
            let goes_on = match &result {
                // A node of 0.1.5 does not wait, and another may end its wait a little early.
                Ok(locked) => locked.token().is_none(),
                // A long wait has outlasted its request id. A new one is safe, because the owner would only extend its lock.
                Err(error) => error.reason == "session_expired",
            };
            if !goes_on || left() <= POLL_PAUSE {
                return result;
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    /// Renews a lock, so that it expires after the given time from now.
    ///
    /// # Errors
    /// Fails as [`Client::lock`] does.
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

    /// Releases a lock.
    ///
    /// # Errors
    /// Fails as [`Client::lock`] does.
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
    /// Queues an attempt to take a lock. See [`Client::lock`].
    pub fn lock(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        time: Duration,
    ) -> &mut Self {
        self.write(key, |key| Part::Lock(lock(key, owner.as_ref(), time)))
    }

    /// Queues the renewal of a lock. See [`Client::renew`].
    pub fn renew(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
        time: Duration,
    ) -> &mut Self {
        self.write(key, |key| Part::Renew(renew(key, owner.as_ref(), token, time)))
    }

    /// Queues the release of a lock. See [`Client::unlock`].
    pub fn unlock(
        &mut self,
        key: impl AsRef<[u8]>,
        owner: impl AsRef<[u8]>,
        token: u64,
    ) -> &mut Self {
        self.write(key, |key| Part::Unlock(unlock(key, owner.as_ref(), token)))
    }
}
