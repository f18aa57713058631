//! The leader's side of the waits for locks. Its reads only choose whom to wake; the log decides who holds a lock.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::codec::wait_frames::CheckAnswer;
use raftcache_core::types::waiting::{KeyReadiness, LockState, WaitNotice};
use raftcache_core::types::{GroupId, Lock, Unlock};
use raftcache_raft::key_watches::LockQueues;
use tokio::time::sleep_until;

use super::{FRAME_TIMEOUT, Waiters};
use crate::blocking::wait_list::{QueueName, WAKE_ALL, WaiterId};

impl Waiters {
    /// Answers the check of a waiter that has its place.
    pub(super) async fn check_lock(
        &self,
        id: WaiterId,
        (name, group): (&QueueName, GroupId),
        owner: &Bytes,
        deadline: Instant,
    ) -> CheckAnswer {
        let mut other_token = None;
        let (available, has_turn) = match self.shards.lock_state(group, &name.key, deadline).await?
        {
            LockState::Free => (Some(1), self.state.lock().list.take_turn(id, name, 1)),
            // The holder waits for nobody.
            LockState::Held { owner: holder, .. } if holder == *owner => (Some(1), true),
            LockState::Held { token, .. } => {
                other_token = Some(token);
                // The task then notes the lock's expiry.
                self.changed.add(&name.key);
                (Some(0), false)
            }
            LockState::OtherKind => (None, false),
        };
        Ok(vec![KeyReadiness { available, has_turn, is_unseen: false, holder: other_token }])
    }

    /// Wakes the first waiter of a free lock, or all if the key is no longer served here.
    pub(super) async fn wake_for_lock(&self, name: &QueueName, group: GroupId) {
        let lock = self.shards.lock_state(group, &name.key, now() + FRAME_TIMEOUT).await;
        let state = &mut *self.state.lock();
        let (notice, woken) = match lock {
            Ok(LockState::Free) => (WaitNotice::Turn, state.list.wake(name, 1)),
            Ok(LockState::Held { owner, ttl_ms, .. }) => {
                let expiry_us = self.now_us().saturating_add_unsigned(ttl_ms.saturating_mul(1_000));
                state.list.note_expiry(&name.key, expiry_us);
                (WaitNotice::Turn, state.list.wake_holder(&name.key, &owner))
            }
            Ok(LockState::OtherKind) => return,
            Err(_) => (WaitNotice::CheckAgain, state.list.wake(name, WAKE_ALL)),
        };
        for (node, waiter) in woken {
            self.send(state, node, notice, waiter);
        }
    }

    /// Resolves when the next awaited lock expires. An idle shard would apply that only after up to a second.
    pub(super) async fn lock_expiry(&self) {
        let expiry_us = self.state.lock().list.next_expiry_us();
        match expiry_us {
            Some(us) => sleep_until(self.started + Duration::from_micros(us.unsigned_abs())).await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn report_expired_locks(&self) {
        let (state, now_us) = (&mut *self.state.lock(), self.now_us());
        while let Some(key) = state.list.pop_expired(now_us) {
            self.changed.add(&key);
        }
    }
}

impl LockQueues for Waiters {
    fn has_other_first(&self, lock: &Lock) -> bool {
        self.state.lock().list.has_other_first(&lock.key, &lock.owner)
    }

    fn on_unlock(&self, unlock: &Unlock) -> bool {
        let state = &mut *self.state.lock();
        let woken = state.list.pass_lock(&unlock.key, &unlock.owner);
        for (node, waiter) in &woken {
            self.send(state, *node, WaitNotice::Turn, *waiter);
        }
        !woken.is_empty()
    }
}
