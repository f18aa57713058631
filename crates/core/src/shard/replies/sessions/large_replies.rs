//! Large replies, from level 3 on. Each is pinned, and their bytes have a budget of their own. A write that may have one is
//! admitted while the held ones fit that budget, so a table exceeds it by one reply at most (INV-8).

use bytes::Bytes;

use super::{Sessions, WriteStamp};
use crate::shard::replies::large_reply::LargeReply;
use crate::shard::replies::session::{RememberedReply, Retention, Slots};
use crate::shard::replies::stored_reply::StoredReply;
use crate::types::{IdempotencyKey, Reply, RequestId, SlotSet};

/// Whether nothing may displace the reply.
fn is_held(retention: Retention, large: &LargeReply, age_ms: u64) -> bool {
    large.is_awaited && retention.pinned_until_ms > Some(age_ms)
}

impl Sessions {
    /// Remembers the reply of an admitted write. First forgets replies that are not held, down to `bytes_max`.
    pub fn remember_large(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        (large, bytes_max): (LargeReply, usize),
        now: WriteStamp,
    ) {
        while self.large_bytes() > bytes_max
            && self.forget_first_large(|retention, large| !is_held(retention, large, now.age_ms))
        {
        }
        let (hold_ms, stored) = (large.hold_ms(), StoredReply::Large(Box::new(large)));
        self.remember_as(idempotency_key, slots, (&Reply::Done, stored), now);
        self.pin_for(idempotency_key, now.age_ms, hold_ms);
    }

    /// Logical bytes of the large replies that nothing may displace. Leaves out `unread_bytes_max` of those that stay until
    /// their client has read them.
    pub fn held_large_bytes(&self, age_ms: u64, unread_bytes_max: usize) -> usize {
        let held = self.large().filter(|(retention, _, large)| is_held(*retention, large, age_ms));
        let (mut bytes, mut unread_bytes) = (0, 0);
        for (retention, remembered, large) in held {
            let session = self.totals.heavy[&retention].session;
            bytes += large.bytes();
            if (RequestId { session, sequence: remembered.sequence }).needs_confirmation() {
                unread_bytes += large.bytes();
            }
        }
        bytes - unread_bytes.min(unread_bytes_max)
    }

    /// Whether one of those replies belongs to one of these slots.
    pub fn holds_large_in(&self, slots: &SlotSet, age_ms: u64) -> bool {
        self.large().any(|(retention, remembered, large)| {
            is_held(retention, large, age_ms) && remembered.slots.are_in(slots)
        })
    }

    /// The encoded large replies for these slots, with the versions of their writes.
    pub fn large_in(&self, slots: &SlotSet) -> impl Iterator<Item = (u64, Bytes)> {
        let own = self.large().filter(move |(_, remembered, _)| remembered.slots.are_in(slots));
        own.map(|(retention, _, large)| (retention.version, large.encoded().clone()))
    }

    pub fn large_bytes(&self) -> usize {
        self.large().map(|(.., large)| large.bytes()).sum()
    }

    /// Large replies do not wait until their space is needed: every shard of a node could keep one.
    #[cold]
    pub(super) fn expire_large(&mut self, age_ms: u64) {
        while self.forget_first_large(|retention, large| {
            retention.pinned_until_ms.unwrap_or(0).saturating_add(large.grace_ms()) <= age_ms
        }) {}
    }

    fn forget_first_large(&mut self, matches: impl Fn(Retention, &LargeReply) -> bool) -> bool {
        let first = self.large().find(|(retention, _, large)| matches(*retention, large));
        let Some((retention, ..)) = first else { return false };
        self.forget_heavy(retention);
        true
    }

    /// In the order in which they become overdue.
    fn large(&self) -> impl Iterator<Item = (Retention, &RememberedReply, &LargeReply)> {
        self.totals.large.iter().filter_map(|retention| {
            let heavy = &self.totals.heavy[retention];
            let remembered = self.sessions.peek(&heavy.session)?.reply(heavy.name)?;
            Some((*retention, remembered, remembered.reply.large()?))
        })
    }
}
