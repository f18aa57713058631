//! `Lock`, `Renew` and `Unlock`: a lock is a key of its own kind whose version is the fencing token.
//!
//! The token grows with every new holder, because versions do, and stays while a holder renews. A lock expires by
//! log time, so no other clock decides. It is never evicted: a lock that a full cache forgets would have two
//! holders. So the number and the bytes of locks are bounded, and past the bound a new one is refused.

use bytes::Bytes;

use crate::redis::cause::Cause;
use crate::shard::keyspace::{EntryId, EntryParts, Shape};
use crate::shard::machine::Machine;
use crate::testing::probe::{Probe, reached};
use crate::types::limits::LOCKS_BYTES_SHARE;
use crate::types::slot::slot_of;
use crate::types::waiting::LockState;
use crate::types::{
    Deadline, Error, Lock, Reason, Refusal, Renew, Reply, Unlock, ValueKind, Version,
};

/// Expired entries reaped before a lock is refused: bounded, so the next attempt may find more.
const LOCKS_REAPED: usize = 1024;

impl Machine {
    /// What a `Lock` would find at the leader's clock, which may be ahead of log time.
    ///
    /// # Errors
    /// `NotOwner` if the key's slot is not served here.
    pub fn lock_state(&self, key: &[u8], leader_now_ms: u64) -> Result<LockState, Error> {
        if !self.serves_slot(slot_of(key)) {
            return Err(Reason::NotOwner { epoch: self.ownership.epoch() }.into());
        }
        let now_ms = leader_now_ms.max(self.log_time_ms);
        Ok(match self.live_entry(key).filter(|entry| entry.is_alive(now_ms)) {
            None => LockState::Free,
            Some(entry) if entry.is_lock() => LockState::Held {
                owner: Bytes::copy_from_slice(&entry.value_bytes()),
                token: Version(entry.version),
                ttl_ms: entry.deadline_ms - now_ms,
            },
            Some(_) => LockState::OtherKind,
        })
    }

    pub(super) fn lock(&mut self, lock: &Lock, version: u64) -> Reply {
        if let Some(refusal) = self.check_key(&lock.key) {
            return Reply::Refused(refusal);
        }
        let Some(id) = self.find_alive(&lock.key) else { return self.create_lock(lock, version) };
        let entry = self.keyspace.get(id);
        if !entry.is_lock() {
            return Reply::Refused(Refusal::WrongKind);
        }
        if entry.value_bytes() == lock.owner {
            return self.set_lock_ttl(id, lock.ttl_ms);
        }
        Reply::LockHeld {
            token: Version(entry.version),
            ttl_ms: entry.deadline_ms - self.log_time_ms,
        }
    }

    fn create_lock(&mut self, lock: &Lock, version: u64) -> Reply {
        let deadline_ms = self.log_time_ms.saturating_add(lock.ttl_ms);
        if deadline_ms <= self.log_time_ms || lock.gives_way() {
            return Reply::NotHeld { current: None };
        }
        let entry = self.keyspace.make(EntryParts {
            key: &lock.key,
            value: &lock.owner,
            kind: ValueKind::Bytes,
            deadline_ms,
            version,
            is_kept: false,
        });
        let entry = entry.with_shape(Shape::Lock);
        if self.exceeded_lock_limit(lock, (1, entry.view().bytes())).is_some() {
            // Some locks may have expired.
            self.reap_locks();
        }
        if let Some(limit) = self.exceeded_lock_limit(lock, (1, entry.view().bytes())) {
            return Reply::Refused(Refusal::Locks { limit });
        }
        if let Some(refusal) = self.too_large(&lock.key, lock.owner.len()) {
            return Reply::Refused(refusal);
        }
        self.insert(&entry.view());
        if lock.is_revocable() {
            self.popped.remove(&lock.key);
            self.popped.on_pop(&lock.key, version);
        }
        Reply::Locked {
            token: Version(version),
            deadline: Deadline::new(deadline_ms, self.wall_offset_ms),
        }
    }

    /// Whether a revocable `Lock` has created the lock, and no other reply has granted it.
    fn is_lock_revocable(&self, key: &[u8], token: Version) -> bool {
        self.popped.get(key).is_some_and(|popped| popped.first_version == token.0)
    }

    /// Releases a lock whose only grant has reached nobody.
    pub(super) fn revoke_lock(&mut self, key: &[u8], token: Version) -> Reply {
        if !self.is_lock_revocable(key, token) || self.is_follower() {
            return Reply::NotFound;
        }
        let found = self.find_alive(key);
        let Some(id) = found.filter(|id| self.keyspace.get(*id).version == token.0) else {
            return Reply::NotFound;
        };
        self.feed_cause(Cause::DEL);
        self.remove(id);
        Reply::Done
    }

    /// Below level 4, values that expired earlier use up the bound.
    fn reap_locks(&mut self) {
        if !self.level.has_separate_lock_reaping() || self.is_follower() {
            return self.reap(LOCKS_REAPED);
        }
        let expired = (self.deadlines.locks().take(LOCKS_REAPED))
            .take_while(|id| !self.keyspace.get(*id).is_alive(self.log_time_ms));
        for id in Vec::from_iter(expired.filter(|id| !self.is_entry_locked(*id))) {
            self.remove_expired(id);
        }
    }

    /// The limit that `count` more locks with `added` bytes would exceed, if any.
    pub(in crate::shard::machine) fn exceeded_lock_limit(
        &self,
        lock: &Lock,
        (count, added): (usize, u64),
    ) -> Option<u64> {
        if self.batches.is_committing {
            return None;
        }
        let (locks, bytes) = self.keyspace.locks();
        let bytes_max = self.memory_bytes_max() / LOCKS_BYTES_SHARE;
        let locks_max = self.eviction().budget.scale(lock.limit() as usize);
        if locks + count > locks_max {
            return Some(locks_max as u64);
        }
        (bytes + added > bytes_max).then_some(bytes_max)
    }

    /// Gives a lock a new time to live, longer or shorter; 0 releases it.
    fn set_lock_ttl(&mut self, id: EntryId, ttl_ms: u64) -> Reply {
        let deadline_ms = self.log_time_ms.saturating_add(ttl_ms);
        let token = self.keyspace.get(id).version;
        if deadline_ms <= self.log_time_ms {
            self.remove(id);
            return Reply::NotHeld { current: None };
        }
        let entry = self.keyspace.clone_with_deadline(id, deadline_ms, token);
        self.replace(id, &entry.view());
        // This reply may reach the owner, who then relies on the lock.
        if self.is_lock_revocable(entry.view().key(), Version(token)) {
            self.popped.remove(entry.view().key());
        }
        Reply::Locked {
            token: Version(token),
            deadline: Deadline::new(deadline_ms, self.wall_offset_ms),
        }
    }

    /// The lock, if this owner holds it under this token; else the reply to send.
    fn find_held_lock(
        &mut self,
        key: &[u8],
        owner: &[u8],
        token: Version,
    ) -> Result<EntryId, Reply> {
        if let Some(refusal) = self.check_key(key) {
            return Err(Reply::Refused(refusal));
        }
        let Some(id) = self.find_alive(key) else { return Err(Reply::NotHeld { current: None }) };
        let entry = self.keyspace.get(id);
        if !entry.is_lock() {
            return Err(Reply::Refused(Refusal::WrongKind));
        }
        if entry.version != token.0 || entry.value_bytes() != owner {
            reached(Probe::FenceRefused);
            return Err(Reply::NotHeld { current: Some(Version(entry.version)) });
        }
        Ok(id)
    }

    pub(super) fn renew(&mut self, renew: &Renew) -> Reply {
        match self.find_held_lock(&renew.key, &renew.owner, renew.token) {
            Ok(id) => self.set_lock_ttl(id, renew.ttl_ms),
            Err(reply) => reply,
        }
    }

    pub(super) fn unlock(&mut self, unlock: &Unlock) -> Reply {
        match self.find_held_lock(&unlock.key, &unlock.owner, unlock.token) {
            Ok(id) => {
                self.remove(id);
                Reply::Deleted { version: unlock.token }
            }
            Err(reply) => reply,
        }
    }
}

#[cfg(test)]
mod tests;
