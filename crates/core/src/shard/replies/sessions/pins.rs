//! Pinned replies. The reply of a pop stays until it is acknowledged or its session drops it. Once it is overdue, it is
//! also forgotten if the pinned replies exceed their limit: its sender may be dead.

use std::sync::Arc;

use super::Sessions;
use crate::shard::replies::session::Retention;
use crate::types::limits::{POP_REPLIES_BYTES_MAX, POP_REPLY_HOLD_MS};
use crate::types::{IdempotencyKey, RequestId};

impl Sessions {
    /// Pins a reply that was just remembered. One without values needs no pin.
    pub fn pin(&mut self, idempotency_key: &IdempotencyKey, age_ms: u64) {
        self.pin_for(idempotency_key, age_ms, POP_REPLY_HOLD_MS);
    }

    pub(super) fn pin_for(&mut self, idempotency_key: &IdempotencyKey, age_ms: u64, hold_ms: u64) {
        if self.pin_until(idempotency_key, age_ms.saturating_add(hold_ms)) {
            self.forget_overdue(age_ms);
        }
    }

    /// Keeps a pinned reply from becoming overdue before this age.
    pub fn extend_pin(&mut self, idempotency_key: &IdempotencyKey, until_ms: u64) {
        let IdempotencyKey { id, part, .. } = *idempotency_key;
        let session = self.sessions.peek(&id.session);
        let ends_ms = session.and_then(|one| one.retention((id.sequence, part))?.pinned_until_ms);
        if ends_ms.is_some_and(|ends_ms| ends_ms < until_ms) {
            self.pin_until(idempotency_key, until_ms);
        }
    }

    /// Makes the pinned replies of a session overdue.
    pub fn end_pins(&mut self, session: u128, age_ms: u64) {
        let Some(one) = self.sessions.peek(&session) else { return };
        let is_held = |name: &(u64, u16)| {
            one.retention(*name).is_some_and(|retention| retention.pinned_until_ms > Some(age_ms))
        };
        let held = Vec::from_iter(one.replies().map(|reply| reply.name()).filter(is_held));
        for (sequence, part) in held {
            let key = IdempotencyKey { part, ..RequestId { session, sequence }.into() };
            self.pin_until(&key, age_ms);
        }
    }

    /// False unless the reply carries values.
    fn pin_until(&mut self, idempotency_key: &IdempotencyKey, until_ms: u64) -> bool {
        let IdempotencyKey { id, part, .. } = *idempotency_key;
        let session = self.sessions.peek_mut(&id.session).map(Arc::make_mut);
        let Some(before) = session.and_then(|one| one.pin((id.sequence, part), until_ms)) else {
            return false;
        };
        let heavy = self.totals.remove_heavy(before);
        self.totals.insert_heavy(Retention { pinned_until_ms: Some(until_ms), ..before }, heavy);
        true
    }

    /// Forgets overdue replies while the pinned ones exceed their limit.
    pub(super) fn forget_overdue(&mut self, age_ms: u64) {
        while self.totals.pinned_bytes > self.limit(POP_REPLIES_BYTES_MAX) {
            let Some((oldest, _)) = self.overdue(age_ms).next() else { break };
            self.forget_heavy(oldest);
        }
    }

    /// Frees the pinned replies of a request. A late copy of it gets `SessionExpired` (INV-6).
    pub fn acknowledge(&mut self, id: RequestId) {
        while let Some(pinned) =
            self.sessions.peek(&id.session).and_then(|session| session.pinned_part(id.sequence))
        {
            self.forget_heavy(pinned);
        }
    }

    /// Whether the pinned replies that are not overdue weigh at most `bytes_max`.
    pub fn pins_fit(&self, bytes_max: usize, age_ms: u64) -> bool {
        let mut bytes = self.totals.pinned_bytes;
        bytes <= bytes_max
            || self.overdue(age_ms).any(|(_, weight)| {
                bytes -= weight;
                bytes <= bytes_max
            })
    }

    /// The overdue replies with their weights, the oldest first.
    fn overdue(&self, age_ms: u64) -> impl Iterator<Item = (Retention, usize)> {
        let at = |until_ms, version| Retention { pinned_until_ms: Some(until_ms), version };
        let overdue = self.totals.heavy.range(at(0, 0)..=at(age_ms, u64::MAX));
        overdue.map(|(retention, heavy)| (*retention, heavy.weight))
    }
}
