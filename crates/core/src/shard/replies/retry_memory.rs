//! The replies that a group remembers for retries (INV-6). Nodes and callers have separate session tables, so that
//! callers who choose request ids cannot push out the replies that nodes need for their own retries.
//! From level 6 on, an id with a fingerprint goes to `CallerIds` instead of its session.
//!
//! All age by the **age** of the group and not by log time, which a leader's clock can make leap:
//! each log entry adds the growth of log time, but at most `AGE_STEP_MS_MAX`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::caller_ids::{CallerIds, IdSection, IdTime, id_hash};
use super::large_reply::LargeReply;
use super::session::{RetryStatus, Session, Slots};
use super::session_record::{join_fragments, split_session};
use super::sessions::{Sessions, WriteStamp, is_own_session, own_session};
use super::stored_reply::StoredReply;
use crate::shard::digest::fold;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::{AGE_STEP_MS_MAX, DEADLINE_MS_MAX};
use crate::types::slot_set::SlotSet;
use crate::types::{BudgetShare, IdempotencyKey, Level, Origin, Refusal, Reply, RequestId};

/// How long after a group has reached level 6 a request of level 5 may arrive.
const LEVEL_LAG_MS_MAX: u64 = 2 * DEADLINE_MS_MAX;

/// The id under which a node acknowledges that a caller has read the reply to an id with a fingerprint. Unlike the
/// caller's own acknowledgement, it leaves the reply until its space is needed: the reader may have been a proxy.
pub fn id_of_delivery(id: RequestId) -> RequestId {
    RequestId { session: own_session(id_hash(id)), sequence: 0 }
}

/// The session tables of nodes and of callers, and the group's age.
#[derive(Debug)]
pub struct RetryMemory {
    /// Milliseconds. Invariant: only grows, by at most `AGE_STEP_MS_MAX` an entry.
    age_ms: u64,
    nodes: Sessions,
    callers: Sessions,
    /// Invariant: unused unless `has_caller_ids`.
    pub caller_ids: CallerIds,
    has_caller_ids: bool,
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
        RetryMemory {
            age_ms: 0,
            nodes: Sessions::new(seed),
            callers: Sessions::new(seed),
            caller_ids: CallerIds::default(),
            has_caller_ids: false,
        }
    }

    /// For a new or a restored group at this level.
    #[must_use]
    pub fn at_level(self, level: Level) -> Self {
        RetryMemory { has_caller_ids: level.has_caller_ids(), ..self }
    }

    /// The group reaches level 6. Within `horizon_ms` of age, its callers' sessions have forgotten nothing.
    pub fn begin_caller_ids(&mut self, horizon_ms: u64) {
        self.has_caller_ids = true;
        self.adopt_sessions(horizon_ms, !self.callers.is_empty());
    }

    /// Lets `caller_ids` answer for ids that level 5 has remembered in sessions, or has forgotten (INV-6).
    fn adopt_sessions(&mut self, horizon_ms: u64, has_sessions: bool) {
        self.caller_ids.forget_before(self.now().before(horizon_ms));
        if has_sessions {
            self.caller_ids.expect_in_sessions(IdTime::at_age(self.age_ms + LEVEL_LAG_MS_MAX));
        }
    }

    pub fn now(&self) -> IdTime {
        IdTime::at_age(self.age_ms)
    }

    /// Whether `caller_ids` remembers this id, instead of its session.
    #[inline]
    pub fn is_caller_id(&self, idempotency_key: &IdempotencyKey) -> bool {
        idempotency_key.fingerprint.is_some() && self.has_caller_ids
    }

    /// The id under which a session holds the reply.
    #[inline]
    fn in_sessions(&self, idempotency_key: &IdempotencyKey) -> IdempotencyKey {
        let mut key = *idempotency_key;
        if let Some(fingerprint) = key.fingerprint.filter(|_| self.has_caller_ids) {
            let session = own_session(id_hash(key.id));
            key.id = RequestId { session, sequence: fingerprint.get().into() };
        }
        key
    }

    /// What `caller_ids` says of a write; `None` if the session of its id decides. Attempts with and without a fingerprint
    /// meet during an upgrade, so each is looked up in both places.
    #[inline]
    fn status_by_id(&self, key: &IdempotencyKey, slots: &Slots) -> Option<RetryStatus> {
        let may_be_known = key.origin == Origin::Caller && self.caller_ids.count() > 0;
        if may_be_known && let Some(status) = self.status_of_known(key, slots) {
            return Some(status);
        }
        (self.is_caller_id(key) && !self.callers.may_have_applied(key, slots))
            .then(|| self.caller_ids.status_of_unknown(key.age_ms_max, self.now()))
    }

    fn status_of_known(&self, key: &IdempotencyKey, slots: &Slots) -> Option<RetryStatus> {
        let hash = id_hash(key.id);
        let (session, mut status) =
            (own_session(hash), self.caller_ids.recent_status(hash, key, slots));
        if status == RetryStatus::New
            && let Some(sequence) = self.callers.first_sequence(session)
        {
            let own =
                IdempotencyKey { id: RequestId { session, sequence }, age_ms_max: None, ..*key };
            status = match key.fingerprint.is_none_or(|given| u64::from(given.get()) == sequence) {
                true => self.callers.peek(&own, slots, self.age_ms),
                false => RetryStatus::Refused(Refusal::RequestIdReused),
            };
        }
        match status {
            RetryStatus::New => {
                self.caller_ids.was_applied(hash, slots).then_some(RetryStatus::Forgotten)
            }
            known => Some(known),
        }
    }

    /// See `Sessions::set_budget`.
    pub fn set_budget(&mut self, budget: BudgetShare) {
        self.nodes.set_budget(budget, self.age_ms);
        self.callers.set_budget(budget, self.age_ms);
        self.caller_ids.set_budget(budget);
    }

    /// See `Sessions::remove_slots`.
    pub fn remove_slots(&mut self, gone: &SlotSet, kept: &SlotSet) {
        self.nodes.remove_slots(gone, kept);
        self.callers.remove_slots(gone, kept);
        self.caller_ids.remove_slots(gone, kept);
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
        let before = self.now();
        self.age_ms = self.age_ms.saturating_add(log_time_grew_ms.min(AGE_STEP_MS_MAX));
        self.caller_ids.expire(before, self.now());
    }

    /// Looks up a write by its idempotency key; `version` is the write's first version.
    pub fn lookup(
        &mut self,
        idempotency_key: &IdempotencyKey,
        slots: &Slots,
        version: u64,
    ) -> RetryStatus {
        if let Some(status) = self.status_by_id(idempotency_key, slots) {
            if status != RetryStatus::New {
                self.caller_ids.touch(id_hash(idempotency_key.id), self.now());
            }
            return status;
        }
        let now = WriteStamp { version, age_ms: self.age_ms };
        self.of_mut(idempotency_key.origin).lookup(idempotency_key, slots, now)
    }

    /// Whether `lookup` would call a write new.
    pub fn is_new(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> bool {
        self.peek(idempotency_key, slots) == RetryStatus::New
    }

    /// Looks up a write by its idempotency key, and changes nothing.
    pub fn peek(&self, idempotency_key: &IdempotencyKey, slots: &Slots) -> RetryStatus {
        self.status_by_id(idempotency_key, slots).unwrap_or_else(|| {
            self.of(idempotency_key.origin).peek(idempotency_key, slots, self.age_ms)
        })
    }

    /// Notes that a write was applied which `lookup` called new; one of the methods below then takes its reply. For a write
    /// over shards, `own` has the slots of this one.
    #[inline]
    pub fn remember_id(&mut self, key: &IdempotencyKey, slots: &Slots, own: Option<&SlotSet>) {
        if self.is_caller_id(key) {
            self.caller_ids.insert(id_hash(key.id), slots, own, self.now());
        }
    }

    /// Remembers the first reply to a write.
    pub fn remember(&mut self, key: &IdempotencyKey, slots: Slots, reply: &Reply, version: u64) {
        if !(self.is_caller_id(key) && self.caller_ids.keep_reply(key, &slots, reply, self.now())) {
            self.remember_in_session(key, slots, reply, version);
        }
    }

    /// Remembers and pins the first reply to an admitted pop. One without values needs no pin.
    pub fn remember_pinned(
        &mut self,
        key: &IdempotencyKey,
        slots: Slots,
        reply: &Reply,
        version: u64,
    ) {
        if reply.payload_bytes() == 0 {
            return self.remember(key, slots, reply, version);
        }
        self.remember_in_session(key, slots, reply, version);
        self.pin(key);
    }

    #[inline]
    fn remember_in_session(
        &mut self,
        key: &IdempotencyKey,
        slots: Slots,
        reply: &Reply,
        version: u64,
    ) {
        let (key, now) = (self.in_sessions(key), WriteStamp { version, age_ms: self.age_ms });
        self.of_mut(key.origin).remember(&key, slots, reply, now);
    }

    /// Remembers and pins the first reply to a node's pop that can be put back.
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
        self.pin(idempotency_key);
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
        let key = self.in_sessions(idempotency_key);
        self.of_mut(key.origin).remember_large(&key, slots, (large, bytes_max), now);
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

    fn pin(&mut self, idempotency_key: &IdempotencyKey) {
        let (key, age_ms) = (self.in_sessions(idempotency_key), self.age_ms);
        self.of_mut(key.origin).pin(&key, age_ms);
    }

    /// Keeps a pinned reply from becoming overdue for this much further age.
    pub fn extend_pin(&mut self, idempotency_key: &IdempotencyKey, hold_ms: u64) {
        let until_ms = self.age_ms.saturating_add(hold_ms);
        self.of_mut(idempotency_key.origin).extend_pin(idempotency_key, until_ms);
    }

    /// Frees the pinned replies of a request. Those of an `id_of_delivery` only become overdue.
    pub fn acknowledge(&mut self, origin: Origin, id: RequestId) {
        if self.has_caller_ids && origin == Origin::Caller && is_own_session(id.session) {
            return self.callers.end_pins(id.session, self.age_ms);
        }
        self.of_mut(origin).acknowledge(id);
        if origin == Origin::Caller {
            let session = own_session(id_hash(id));
            if let Some(sequence) = self.callers.first_sequence(session) {
                self.callers.acknowledge(RequestId { session, sequence });
            }
        }
    }

    /// Whether the pinned replies that are not overdue weigh at most `bytes_max`, together with `more` bytes.
    pub fn pins_fit(&self, origin: Origin, more: usize, bytes_max: usize) -> bool {
        bytes_max.checked_sub(more).is_some_and(|left| self.of(origin).pins_fit(left, self.age_ms))
    }

    /// Drops idle sessions and those past the bounds. Called after all writes of a log entry were looked up.
    pub fn trim(&mut self) {
        self.nodes.trim(self.age_ms);
        self.callers.trim(self.age_ms);
        if self.callers.forgotten_ms() > 0 {
            self.caller_ids.on_sessions_forgotten(IdTime::at_age(self.callers.forgotten_ms()));
        }
        self.caller_ids.trim(self.now());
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

    /// Logical bytes of all sessions and ids.
    pub fn bytes(&self) -> usize {
        self.nodes.bytes() + self.callers.bytes() + self.caller_ids.bytes()
    }

    /// Hash of all state that decides a later reply.
    pub fn digest(&self) -> u64 {
        let callers = self.callers.digest().wrapping_add(self.caller_ids.digest());
        fold(&[self.age_ms, self.nodes.digest(), callers])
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

    /// Merges the caller ids of slots that migrated here, from level 6 on. `records` are the bodies of the source's records.
    /// A source at level 5 sends none, and may have such ids among its sessions.
    pub fn merge_caller_ids(
        &mut self,
        [their_age_ms, _, callers_ms]: [u64; 3],
        records: Vec<Bytes>,
        has_caller_sessions: bool,
    ) {
        if records.is_empty() {
            let horizon_ms = their_age_ms.saturating_sub(callers_ms);
            let horizon_ms = if callers_ms == 0 { u64::MAX } else { horizon_ms };
            return self.adopt_sessions(horizon_ms, has_caller_sessions);
        }
        // `Stage` has refused malformed records.
        let sections = records.into_iter().flat_map(IdSection::decode_all).flatten();
        self.caller_ids.merge(sections, IdTime::at_age(their_age_ms), self.now());
    }

    /// For each session, the first sequence above all that it has used here. The least recently used come first.
    pub fn session_ends(&self) -> Vec<(Origin, RequestId)> {
        let mut ends = Vec::new();
        for origin in [Origin::Node, Origin::Caller] {
            // A hash stands for the id of an own session.
            for (session, known) in self.of(origin).iter().filter(|(id, _)| !is_own_session(*id)) {
                let last = known.replies().last().map(|last| last.sequence.saturating_add(1));
                let sequence = last.unwrap_or(known.forgotten_below);
                ends.extend((sequence > 0).then_some((origin, RequestId { session, sequence })));
            }
        }
        ends.reverse();
        ends
    }

    /// Refuses the lower sequences of a session as forgotten. No write has `version`.
    pub fn forget_below(&mut self, origin: Origin, end: RequestId, version: u64) {
        let (mut part, age_ms) = (Session::default(), self.age_ms);
        part.forgotten_below = end.sequence;
        self.of_mut(origin).merge(end.session, &part, (age_ms, age_ms), || version);
    }

    /// Adds a section of a snapshot.
    pub fn import_caller_ids(&mut self, section: &IdSection) {
        self.caller_ids.import(section, self.now());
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
