//! Keeps the order of a lock's waiters: the leader shows each `Lock` and `Unlock` to their queue before it proposes it.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftcache_core::types::waiting::LockState;
use raftcache_core::types::{Command, Lock, TransactionStep, Unlock, Write};

use super::KeyWatches;

/// A node's queues of waiters for locks. No method is called under the machine's lock.
pub trait LockQueues: Send + Sync {
    /// Whether the lock has waiters, and the first of them has another owner.
    fn has_other_first(&self, lock: &Lock) -> bool;

    /// The holder's `Unlock` is about to be queued. Returns true if that has woken a waiter.
    fn on_unlock(&self, unlock: &Unlock) -> bool;
}

impl KeyWatches {
    /// Makes each `Lock` among the writes give way to earlier waiters, and wakes a waiter for each `Unlock` of a holder.
    /// Returns true if the `Lock` of a woken waiter is about to follow. `state_of` may give up on a busy machine.
    #[inline]
    pub fn order_locks(
        &self,
        writes: &mut [Write],
        hash_of: impl Fn(&Bytes) -> u32,
        state_of: impl Fn(&Bytes) -> Option<LockState>,
    ) -> bool {
        let mut has_woken = false;
        if self.has_watches.load(Ordering::Relaxed) {
            for write in writes {
                has_woken |= self.order(&mut write.command, &hash_of, &state_of);
            }
        }
        has_woken
    }

    fn order(
        &self,
        command: &mut Command,
        hash_of: &dyn Fn(&Bytes) -> u32,
        state_of: &dyn Fn(&Bytes) -> Option<LockState>,
    ) -> bool {
        let queues_of = |key: &Bytes| self.first_watch(key, hash_of)?.1.lock_queues.upgrade();
        match command {
            Command::Lock(lock) if !lock.is_grace() => {
                if queues_of(&lock.key).is_some_and(|queues| queues.has_other_first(lock)) {
                    lock.give_way();
                }
                false
            }
            Command::Unlock(unlock) => queues_of(&unlock.key).is_some_and(|queues| {
                let is_holder = matches!(state_of(&unlock.key),
                    Some(LockState::Held { owner, token, .. }) if owner == unlock.owner && token == unlock.token);
                is_holder && queues.on_unlock(unlock)
            }),
            Command::Transaction(transaction) => {
                let mut has_woken = false;
                for step in &mut transaction.steps {
                    if let TransactionStep::Write(command) = step {
                        has_woken |= self.order(command, hash_of, state_of);
                    }
                }
                has_woken
            }
            _ => false,
        }
    }
}
