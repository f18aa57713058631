//! The queues for locks. A free lock is one element, so only its first waiter has a turn.

use bytes::Bytes;
use raftcache_core::types::waiting::Awaited;

use super::{QueueName, QueuePlace, WaitList, WaiterId};

fn queue_of(key: &Bytes) -> QueueName {
    QueueName { key: key.clone(), awaited: Awaited::Lock, consumer_group: Bytes::new() }
}

impl QueuePlace {
    fn has_owner(&self, owner: &Bytes) -> bool {
        self.lock_owner.as_ref() == Some(owner)
    }
}

impl<W> WaitList<W> {
    fn first_for_lock(&self, key: &Bytes) -> Option<(WaiterId, &QueuePlace)> {
        let ((_, id), place) = self.queues.get(&queue_of(key))?.places.first_key_value()?;
        Some((*id, place))
    }

    /// Whether the lock has waiters, and the first of them has another owner.
    pub(in crate::blocking) fn has_other_first(&self, key: &Bytes, owner: &Bytes) -> bool {
        self.first_for_lock(key).is_some_and(|(_, place)| !place.has_owner(owner))
    }

    /// The waiter to wake because `holder` releases the lock.
    pub(in crate::blocking) fn pass_lock(&mut self, key: &Bytes, holder: &Bytes) -> Vec<WaiterId> {
        // The holder's own wait has ended, but its `Leave` may still be on its way.
        if let Some((id, place)) = self.first_for_lock(key)
            && place.is_woken
            && place.has_owner(holder)
        {
            self.leave(id);
        }
        self.wake(&queue_of(key), 1)
    }

    /// The waiters to wake because their owner holds the lock already, as after a retry of their call.
    pub(in crate::blocking) fn wake_holder(
        &mut self,
        key: &Bytes,
        holder: &Bytes,
    ) -> Vec<WaiterId> {
        let Some(queue) = self.queues.get_mut(&queue_of(key)) else { return Vec::new() };
        let own = queue.competing().filter(|(_, place)| place.has_owner(holder));
        own.filter_map(|(id, place)| (!std::mem::replace(&mut place.is_woken, true)).then_some(id))
            .collect()
    }

    /// Notes when a lock expires, unless an earlier time is noted: the reads of a lock may arrive out of order.
    pub(in crate::blocking) fn note_expiry(&mut self, key: &Bytes, expiry_us: i64) {
        let Some(queue) = self.queues.get_mut(&queue_of(key)) else { return };
        if queue.expiry_us.is_some_and(|noted_us| noted_us <= expiry_us) {
            return;
        }
        if let Some(later_us) = queue.expiry_us.replace(expiry_us) {
            self.lock_expiries.remove(&(later_us, key.clone()));
        }
        self.lock_expiries.insert((expiry_us, key.clone()));
    }

    pub(in crate::blocking) fn next_expiry_us(&self) -> Option<i64> {
        self.lock_expiries.first().map(|(expiry_us, _)| *expiry_us)
    }

    /// Returns a lock whose noted time has come, and forgets that time.
    pub(in crate::blocking) fn pop_expired(&mut self, now_us: i64) -> Option<Bytes> {
        self.next_expiry_us().filter(|expiry_us| *expiry_us <= now_us)?;
        let (_, key) = self.lock_expiries.pop_first()?;
        let queue = self.queues.get_mut(&queue_of(&key));
        queue.expect("an expiry goes with its queue").expiry_us = None;
        Some(key)
    }
}
