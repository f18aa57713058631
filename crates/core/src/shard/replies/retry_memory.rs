//! The replies that a group remembers for retries (INV-6). Nodes and callers have separate session tables, so that
//! callers who choose request ids cannot push out the replies that nodes need for their own retries.
//!
//! Both age by the **age** of the group and not by log time, which a leader's clock can make leap:
//! each log entry adds the growth of log time, but at most `AGE_STEP_MS_MAX`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::large_reply::LargeReply;
use super::session::{RetryStatus, Session, Slots};
use super::session_record::{join_fragments, split_session};
use super::sessions::{Sessions, WriteStamp};
use super::stored_reply::StoredReply;
use crate::shard::digest::fold;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::AGE_STEP_MS_MAX;
use crate::types::slot_set::SlotSet;
use crate::types::{BudgetShare, IdempotencyKey, Level, Origin, Reply, RequestId};

/// The session tables of nodes and of callers, and the group's age.
#[derive(Debug)]
pub struct RetryMemory {
    /// Milliseconds. Invariant: only grows, by at most `AGE_STEP_MS_MAX` an entry.
    age_ms: u64,
    nodes: Sessions,
    callers: Sessions,
}

/// The part of a `RetryMemory` that a snapshot's header holds: all but the sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ages {
    /// Age of the group, milliseconds.
    pub age_ms: u64,
    /// `Sessions::forgotten_ms` of the nodes' table.
    pub nodes_forgotten_ms: u64,
    /// `Sessions::forgotten_ms` of the callers' table.
    pub callers_forgotten_ms: u64,
    /// `Sessions::inherited_forgotten_ms` of the nodes' and the callers' table.
    pub inherited_forgotten_ms: [u64; 2],
}

impl RetryMemory {
    /// `seed` is that of the group's key hash.
    pub fn new(seed: u64) -> Self {
        RetryMemory { age_ms: 0, nodes: Sessions::new(seed), callers: Sessions::new(seed) }
    }

    /// See `Sessions::set_budget`.
    pub fn set_budget(&mut self, budget: BudgetShare) {
        self.nodes.set_budget(budget, self.age_ms);
        self.callers.set_budget(budget, self.age_ms);
    }

    /// See `Sessions::remove_slots`.
    pub fn remove_slots(&mut self, gone: &SlotSet, kept: &SlotSet) {
        self.nodes.remove_slots(gone, kept);
        self.callers.remove_slots(gone, kept);
    }

    #[inline]
    pub fn age_ms(&self) -> u64 {
        self.age_ms
    }

    /// Ages the group after a log entry advanced log time.
    pub fn advance_age(&mut self, log_time_grew_ms: u64) {
        if is_disabled(Safeguard::RetryBeforeExpiry) {
            self.age_ms = self.age_ms.saturating_add(log_time_grew_ms);
            return self.trim();
        }
        self.age_ms = self.age_ms.saturating_add(log_time_grew_ms.min(AGE_STEP_MS_MAX));
    }

    /// Looks up a write by its idempotency key; `version` is the write's first version.
    pub fn lookup(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: &Slots,
        version: u64,
    ) -> RetryStatus {
        let now = WriteStamp { version, age_ms: self.age_ms };
        self.of_mut(idempotency_key.origin).lookup(idempotency_key, slots, now)
    }

    /// Whether `lookup` would call a write new.
    pub fn is_new(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> bool {
        self.peek(idempotency_key, slots) == RetryStatus::New
    }

    /// Looks up a write by its idempotency key, and changes nothing.
    pub fn peek(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> RetryStatus {
        self.of(idempotency_key.origin).peek(idempotency_key, slots, self.age_ms)
    }

    /// Remembers the first reply to a write that `lookup` called new.
    pub fn remember(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        reply: &Reply,
        version: u64,
    ) {
        let now = WriteStamp { version, age_ms: self.age_ms };
        self.of_mut(idempotency_key.origin).remember(idempotency_key, slots, reply, now);
    }

    /// Remembers the first reply to a pop that `lookup` called new, and that can be put back.
    pub fn remember_pop(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        (reply, pop_version): (&Reply, u64),
        version: u64,
    ) {
        let now = WriteStamp { version, age_ms: self.age_ms };
        let reply = (reply, StoredReply::of_pop(reply, pop_version));
        self.of_mut(idempotency_key.origin).remember_as(idempotency_key, slots, reply, now);
    }

    /// See `Sessions::remember_large`.
    pub fn remember_large(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: Slots,
        (large, bytes_max): (LargeReply, usize),
        version: u64,
    ) {
        let now = WriteStamp { version, age_ms: self.age_ms };
        let sessions = self.of_mut(idempotency_key.origin);
        sessions.remember_large(idempotency_key, slots, (large, bytes_max), now);
    }

    pub fn has_large(&self) -> bool {
        self.nodes.large_bytes() + self.callers.large_bytes() > 0
    }

    /// Logical bytes of the large replies that are neither acknowledged nor overdue.
    pub fn held_large_bytes(&self, origin: Origin, unread_bytes_max: usize) -> usize {
        self.of(origin).held_large_bytes(self.age_ms, unread_bytes_max)
    }

    /// Whether one of those replies belongs to one of these slots.
    pub fn holds_large_in(&self, slots: &SlotSet) -> bool {
        [&self.nodes, &self.callers].iter().any(|table| table.holds_large_in(slots, self.age_ms))
    }

    /// See `Sessions::large_in`.
    pub fn large_in(&self, slots: &SlotSet) -> BTreeMap<u64, Bytes> {
        self.nodes.large_in(slots).chain(self.callers.large_in(slots)).collect()
    }

    pub fn reply(&self, idempotency_key: &IdempotencyKey) -> Option<&StoredReply> {
        self.of(idempotency_key.origin).reply(idempotency_key)
    }

    /// Pins the reply of a pop that was admitted and just remembered.
    pub fn pin(&mut self, idempotency_key: &IdempotencyKey) {
        let age_ms = self.age_ms;
        self.of_mut(idempotency_key.origin).pin(idempotency_key, age_ms);
    }

    /// Keeps a pinned reply from becoming overdue for this much further age.
    pub fn extend_pin(&mut self, idempotency_key: &IdempotencyKey, hold_ms: u64) {
        let until_ms = self.age_ms.saturating_add(hold_ms);
        self.of_mut(idempotency_key.origin).extend_pin(idempotency_key, until_ms);
    }

    /// Frees the pinned replies of a request.
    pub fn acknowledge(&mut self, origin: Origin, id: RequestId) {
        self.of_mut(origin).acknowledge(id);
    }

    /// Whether the pinned replies that are not overdue weigh at most `bytes_max`, together with `more` bytes.
    pub fn pins_fit(&self, origin: Origin, more: usize, bytes_max: usize) -> bool {
        bytes_max.checked_sub(more).is_some_and(|left| self.of(origin).pins_fit(left, self.age_ms))
    }

    /// Drops idle sessions and those past the bounds. Called after all writes of a log entry were looked up.
    pub fn trim(&mut self) {
        self.nodes.trim(self.age_ms);
        self.callers.trim(self.age_ms);
    }

    /// Whether its session says that this part of a request, about these slots, was or may have been applied.
    pub fn may_have_applied(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> bool {
        self.of(idempotency_key.origin).may_have_applied(idempotency_key, slots)
    }

    /// The sessions of nodes, with their ids.
    pub fn sessions_of_nodes(&self) -> impl Iterator<Item = (u128, &Session)> {
        self.nodes.iter()
    }

    /// The number of sessions.
    pub fn len(&self) -> usize {
        self.nodes.len() + self.callers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Logical bytes of all sessions.
    pub fn bytes(&self) -> usize {
        self.nodes.bytes() + self.callers.bytes()
    }

    /// Hash of all state that decides a later reply.
    pub fn digest(&self) -> u64 {
        fold(&[self.age_ms, self.nodes.digest(), self.callers.digest()])
    }

    /// The sessions that migrate with these slots. The target also needs `forgotten`.
    pub fn of_slots(&self, slots: &SlotSet, level: Level) -> Vec<(Origin, u128, Session)> {
        let of = |origin: Origin| {
            let parts = self.of(origin).of_slots(slots, level);
            parts.into_iter().flat_map(move |(id, part)| {
                split_session(origin, id, part).into_iter().map(move |part| (origin, id, part))
            })
        };
        of(Origin::Node).chain(of(Origin::Caller)).collect()
    }

    /// The group's age, then the age up to which sessions of nodes and of callers were forgotten, here or at
    /// earlier owners of its slots.
    pub fn forgotten(&self) -> [u64; 3] {
        let of =
            |sessions: &Sessions| sessions.forgotten_ms().max(sessions.inherited_forgotten_ms());
        [self.age_ms, of(&self.nodes), of(&self.callers)]
    }

    /// Merges the sessions of slots that migrated here. The first argument is the source's `forgotten`, in the
    /// source's age. `encoded` is as for `Session::fill_migrated`.
    pub fn merge(
        &mut self,
        [their_age_ms, nodes_ms, callers_ms]: [u64; 3],
        parts: Vec<(Origin, u128, Session)>,
        mut encoded: impl FnMut(u64) -> Bytes,
        mut next_version: impl FnMut() -> u64,
    ) {
        let age_ms = self.age_ms;
        let here = |then_ms: u64| match then_ms {
            0 => 0,
            then_ms => age_ms.saturating_sub(their_age_ms.saturating_sub(then_ms)).max(1),
        };
        self.nodes.inherit_forgotten_ms(here(nodes_ms));
        self.callers.inherit_forgotten_ms(here(callers_ms));
        // The seal has refused malformed fragments.
        let joined = join_fragments(&parts).unwrap_or_default();
        for (origin, id, mut part) in parts.into_iter().chain(joined) {
            part.fill_migrated(&mut encoded);
            self.of_mut(origin).merge(id, &part, (their_age_ms, age_ms), &mut next_version);
        }
    }

    pub fn ages(&self) -> Ages {
        Ages {
            age_ms: self.age_ms,
            nodes_forgotten_ms: self.nodes.forgotten_ms(),
            callers_forgotten_ms: self.callers.forgotten_ms(),
            inherited_forgotten_ms: [
                self.nodes.inherited_forgotten_ms(),
                self.callers.inherited_forgotten_ms(),
            ],
        }
    }

    /// Begins to restore from a snapshot; `import` adds the sessions.
    pub fn of_ages(seed: u64, ages: Ages) -> Self {
        let mut memory = RetryMemory { age_ms: ages.age_ms, ..RetryMemory::new(seed) };
        let [nodes_ms, callers_ms] = ages.inherited_forgotten_ms;
        memory.nodes.import_forgotten_ms(ages.nodes_forgotten_ms, nodes_ms);
        memory.callers.import_forgotten_ms(ages.callers_forgotten_ms, callers_ms);
        memory
    }

    /// The sessions as they are now, in the order in which `import` takes them.
    pub fn export(&self) -> Vec<(Origin, u128, Arc<Session>)> {
        let of = |origin: Origin| {
            self.of(origin).export().into_iter().map(move |(id, session)| (origin, id, session))
        };
        of(Origin::Node).chain(of(Origin::Caller)).collect()
    }

    /// Adds a session of a snapshot; false if it breaks a bound.
    pub fn import(&mut self, origin: Origin, id: u128, session: Session) -> bool {
        let used_before = session.used_age_ms <= self.age_ms;
        used_before && self.of_mut(origin).import(id, session)
    }

    fn of(&self, origin: Origin) -> &Sessions {
        match origin {
            Origin::Node => &self.nodes,
            Origin::Caller => &self.callers,
        }
    }

    fn of_mut(&mut self, origin: Origin) -> &mut Sessions {
        match origin {
            Origin::Node => &mut self.nodes,
            Origin::Caller => &mut self.callers,
        }
    }
}
