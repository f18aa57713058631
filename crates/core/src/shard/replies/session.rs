//! One session and its remembered replies.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;

use super::stored_reply::StoredReply;
use crate::shard::digest::fold;
use crate::types::limits::{
    MIGRATION_REPLY_BYTES_MAX, ORDINARY_ENTRY_STEPS_MAX, SESSION_REPLIES_MAX,
};
use crate::types::slot::slot_of;
use crate::types::slot_set::SlotSet;
use crate::types::{Command, Refusal, Reply, Slot};

/// Logical bytes of a session beside its replies: the struct, and its places in the order of use and in the table
/// of sessions.
pub const SESSION_BYTES: usize = 256;

/// The slots of a write below level 3: a transaction names at most two keys a step, and as many watches.
pub const LISTED_SLOTS_MAX: usize = 3 * ORDINARY_ENTRY_STEPS_MAX;

/// The slots that a write touches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Slots {
    /// All slots of the group.
    All,
    One(Slot),
    /// Invariant: ascending, at least two.
    Many(Box<[Slot]>),
}

impl Slots {
    pub fn of(command: &Command) -> Self {
        match command {
            Command::Transaction(transaction) => {
                Self::from_slots(transaction.keys().map(|key| slot_of(key)))
            }
            Command::ScriptResult(result) => Self::from_slots(result.slots.iter().copied()),
            other => match (other.key(), other.other_keys()) {
                (None, _) => Slots::All,
                (Some(key), []) => Slots::One(slot_of(key)),
                (Some(_), _) => Self::from_slots(other.keys().map(|key| slot_of(key))),
            },
        }
    }

    /// Whether one of the command's slots is in the set (see `are_in`). It stops at the first such key of a transaction.
    pub fn any_in(command: &Command, set: &SlotSet) -> bool {
        match command {
            Command::Transaction(steps) => steps.keys().any(|key| set.contains(slot_of(key))),
            other => Self::of(other).are_in(set),
        }
    }

    /// An empty iterator gives `All`.
    pub fn from_slots(unsorted: impl Iterator<Item = Slot>) -> Self {
        let mut slots = SmallVec::<Slot, 64>::new();
        unsorted.for_each(|slot| slots.push(slot));
        if slots.len() > LISTED_SLOTS_MAX {
            slots = distinct(&slots).into();
        }
        slots.sort_unstable();
        slots.dedup();
        match slots[..] {
            [] => Slots::All,
            [slot] => Slots::One(slot),
            _ => Slots::Many(slots[..].into()),
        }
    }

    /// Empty for `All`.
    pub fn as_slice(&self) -> &[Slot] {
        match self {
            Slots::All => &[],
            Slots::One(slot) => std::slice::from_ref(slot),
            Slots::Many(slots) => slots,
        }
    }

    /// Whether the two have a slot in common.
    pub fn intersects(&self, other: &Slots) -> bool {
        match (self, other) {
            (Slots::All, _) | (_, Slots::All) => true,
            (few, many) => {
                let many = many.as_slice();
                few.as_slice().iter().any(|slot| many.binary_search(slot).is_ok())
            }
        }
    }

    /// Whether one of the slots is in the set. False for `All`: a write to the whole group never migrates.
    pub fn are_in(&self, set: &SlotSet) -> bool {
        self.as_slice().iter().any(|slot| set.contains(*slot))
    }

    /// Heap bytes.
    fn boxed_bytes(&self) -> usize {
        match self {
            Slots::Many(slots) => size_of_val(&slots[..]),
            Slots::All | Slots::One(_) => 0,
        }
    }

    pub(super) fn digest(&self) -> u64 {
        match self {
            Slots::All => 0,
            Slots::One(slot) => 1 + u64::from(slot.0),
            Slots::Many(slots) => slots.iter().fold(1, |hash, slot| fold(&[hash, slot.0.into()])),
        }
    }
}

/// Sorts and deduplicates in linear time.
#[cold]
fn distinct(slots: &[Slot]) -> Vec<Slot> {
    slots.iter().copied().collect::<SlotSet>().iter().collect()
}

/// The slots of a remembered reply. As lists, those of two sessions could push all others out of their table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredSlots {
    Listed(Slots),
    /// Invariant: more than `LISTED_SLOTS_MAX`.
    Bitmap(SlotSet),
}

impl From<Slots> for StoredSlots {
    #[inline]
    fn from(slots: Slots) -> Self {
        match slots {
            Slots::Many(many) if many.len() > LISTED_SLOTS_MAX => Self::bitmap(&many),
            few => StoredSlots::Listed(few),
        }
    }
}

impl StoredSlots {
    #[cold]
    fn bitmap(slots: &[Slot]) -> Self {
        StoredSlots::Bitmap(slots.iter().copied().collect())
    }

    #[cold]
    fn to_slots(&self) -> Slots {
        match self {
            StoredSlots::Listed(slots) => slots.clone(),
            StoredSlots::Bitmap(set) => Slots::Many(set.iter().collect()),
        }
    }

    /// See `Slots::are_in`.
    pub fn are_in(&self, other: &SlotSet) -> bool {
        match self {
            StoredSlots::Listed(slots) => slots.are_in(other),
            StoredSlots::Bitmap(set) => set.intersects(other),
        }
    }

    #[inline]
    fn boxed_bytes(&self) -> usize {
        match self {
            StoredSlots::Listed(slots) => slots.boxed_bytes(),
            StoredSlots::Bitmap(_) => SlotSet::ENCODED_BYTES,
        }
    }

    #[inline]
    fn digest(&self) -> u64 {
        match self {
            StoredSlots::Listed(slots) => slots.digest(),
            StoredSlots::Bitmap(_) => self.to_slots().digest(),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RememberedReply {
    /// Number of the request within its session.
    pub sequence: u64,
    /// Which part of the request.
    pub part: u16,
    pub slots: StoredSlots,
    pub reply: StoredReply,
}

/// Logical bytes of a remembered reply beside the values in it.
pub const REPLY_BYTES: usize = 72;
const _: () = assert!(size_of::<RememberedReply>() <= REPLY_BYTES);

impl RememberedReply {
    /// Identifies the reply within its session, and orders the replies.
    pub fn name(&self) -> (u64, u16) {
        (self.sequence, self.part)
    }

    /// Digest of its name and slots, and `StoredReply::extra_digest`.
    pub fn digest(&self) -> u64 {
        fold(&[self.sequence, self.part.into(), self.slots.digest()])
            .wrapping_add(self.reply.extra_digest())
    }
}

/// The result of looking up a request id.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RetryStatus {
    /// Not applied before.
    New,
    /// Applied before, with this reply.
    Duplicate(Reply),
    /// It may have been applied: too old to know.
    Forgotten,
    /// Not applied before, and it must not run.
    Refused(Refusal),
}

/// The remembered replies of one session.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Session {
    /// Version of the write that used it last: its place in the order of use.
    pub used_version: u64,
    /// Age of the group at its last use, milliseconds.
    pub used_age_ms: u64,
    /// Every sequence below was forgotten if it was ever used.
    pub forgotten_below: u64,
    /// `Sessions::forgotten_ms` when the session began: it may continue a session that was dropped.
    pub forgotten_ms: u64,
    /// Invariant: ascending by sequence and part, at most `SESSION_REPLIES_MAX`, none below
    /// `forgotten_below`.
    replies: VecDeque<RememberedReply>,
    /// Invariant: exactly the names of the replies whose `weight` is not 0.
    heavy: BTreeMap<(u64, u16), Retention>,
    /// Invariant: the sum of `Slots::boxed_bytes` over the replies.
    boxed_bytes: usize,
    /// Only in a migration or a snapshot, and then the session has nothing else: a piece of the record of a session that
    /// is too large for one part or chunk.
    pub fragment: Bytes,
}

/// The place of a reply that carries values in the order of eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Retention {
    /// For the reply of a pop: the group's age up to which nothing displaces it.
    pub pinned_until_ms: Option<u64>,
    /// Version of the write behind it.
    pub version: u64,
}

impl From<u64> for Retention {
    fn from(version: u64) -> Self {
        Retention { pinned_until_ms: None, version }
    }
}

impl Session {
    pub fn new(forgotten_ms: u64) -> Self {
        Session { forgotten_ms, ..Session::default() }
    }

    /// Looks up a part of a request. `born_ms` is the group's age before which the request was surely not sent;
    /// `None` if it is sent for the first time.
    ///
    /// Slots migrate together, but a retried request may be split in another way. A part that shares a slot with a
    /// remembered part was applied at least in that slot.
    pub fn lookup(
        &self,
        sequence: u64,
        part: u16,
        slots: &Slots,
        born_ms: Option<u64>,
    ) -> RetryStatus {
        let first = self.place((sequence, 0));
        let mut overlaps = false;
        for remembered in self.replies.range(first..).take_while(|reply| reply.sequence == sequence)
        {
            let known = remembered.slots.to_slots();
            if remembered.part == part && known == *slots {
                return RetryStatus::Duplicate(remembered.reply.to_reply().into_owned());
            }
            overlaps |= remembered.part == part || known.intersects(slots);
        }
        let before = born_ms.is_some_and(|born_ms| born_ms < self.forgotten_ms);
        if overlaps || before || sequence < self.forgotten_below {
            RetryStatus::Forgotten
        } else {
            RetryStatus::New
        }
    }

    /// The replies, in order.
    pub fn replies(&self) -> impl ExactSizeIterator<Item = &RememberedReply> {
        self.replies.iter()
    }

    /// `None` unless the reply carries values.
    pub fn retention(&self, name: (u64, u16)) -> Option<Retention> {
        self.heavy.get(&name).copied()
    }

    /// Pins a reply that carries values; returns its retention before.
    pub fn pin(&mut self, name: (u64, u16), until_ms: u64) -> Option<Retention> {
        let retention = self.heavy.get_mut(&name)?;
        let pinned = Retention { pinned_until_ms: Some(until_ms), ..*retention };
        Some(std::mem::replace(retention, pinned))
    }

    /// The first pinned reply among the parts of a request.
    pub fn pinned_part(&self, sequence: u64) -> Option<Retention> {
        let parts = self.heavy.range((sequence, 0)..=(sequence, u16::MAX));
        parts.map(|(_, retention)| *retention).find(|one| one.pinned_until_ms.is_some())
    }

    /// The weight of all replies.
    pub fn weight(&self) -> usize {
        self.replies().map(|remembered| remembered.reply.weight()).sum()
    }

    /// The weight of the pinned replies.
    pub fn pinned_bytes(&self) -> usize {
        let pinned = self.heavy.iter().filter(|(_, one)| one.pinned_until_ms.is_some());
        pinned.filter_map(|(name, _)| self.reply(*name)).map(|one| one.reply.weight()).sum()
    }

    /// The replies for these slots, for the target of a migration. Unless `migrates` accepts a reply with values, it is
    /// replaced by the refusal that a retry then gets. Many replies are split over several sessions.
    pub fn of_slots(
        &self,
        slots: &SlotSet,
        migrates: impl Fn(&StoredReply, Retention) -> bool,
    ) -> Vec<Session> {
        let new = || Session { forgotten_below: self.forgotten_below, ..Session::default() };
        let (mut parts, mut bytes) = (vec![new()], 0);
        for remembered in self.replies.iter().filter(|remembered| remembered.slots.are_in(slots)) {
            let mut remembered = remembered.clone();
            let mut retention = self.retention(remembered.name());
            if retention.is_some_and(|retention| !migrates(&remembered.reply, retention)) {
                (remembered.reply, retention) =
                    (StoredReply::Whole(Reply::Refused(Refusal::SessionExpired)), None);
            }
            if bytes > MIGRATION_REPLY_BYTES_MAX {
                parts.push(new());
                bytes = 0;
            }
            bytes += remembered.reply.weight() + remembered.slots.boxed_bytes();
            let valid = parts.last_mut().is_some_and(|part| part.import(remembered, retention));
            debug_assert!(valid, "replies are in their order");
        }
        parts
    }

    /// Logical bytes: the size of the buffers, computed from the number of replies alone, so that every replica
    /// counts the same.
    pub fn bytes(&self) -> usize {
        let places =
            if self.replies.is_empty() { 0 } else { self.replies.len().next_power_of_two() };
        SESSION_BYTES + places * REPLY_BYTES + self.boxed_bytes
    }

    /// Evicts a reply that must go before one of this sequence can be remembered. Returns it, with its retention if
    /// it carries values.
    pub fn evict_for(&mut self, sequence: u64) -> Option<(RememberedReply, Option<Retention>)> {
        let lowest = self.replies.front()?.sequence;
        let full = self.replies.len() >= SESSION_REPLIES_MAX && sequence >= lowest;
        // All parts of a request are forgotten together.
        if !full && lowest >= self.forgotten_below {
            return None;
        }
        self.forgotten_below = self.forgotten_below.max(lowest.saturating_add(1));
        let dropped = self.replies.pop_front()?;
        self.boxed_bytes -= dropped.slots.boxed_bytes();
        let retention = self.heavy.remove(&dropped.name());
        Some((dropped, retention))
    }

    /// Remembers a reply, after `evict_for`; false if the reply is itself the one to forget.
    pub fn remember(&mut self, new: RememberedReply, retention: impl Into<Retention>) -> bool {
        let full = self.replies.len() >= SESSION_REPLIES_MAX;
        if full || new.sequence < self.forgotten_below {
            self.forgotten_below = self.forgotten_below.max(new.sequence.saturating_add(1));
            return false;
        }
        let at = self.place(new.name());
        if self.replies.len() == self.replies.capacity() {
            // Allocates no more than `bytes` counts, also after a clone, which has no spare capacity.
            let places = (self.replies.len() + 1).next_power_of_two();
            self.replies.reserve_exact(places - self.replies.len());
        }
        self.boxed_bytes += new.slots.boxed_bytes();
        if new.reply.weight() > 0 {
            self.heavy.insert(new.name(), retention.into());
        }
        match at == self.replies.len() {
            true => self.replies.push_back(new),
            false => self.replies.insert(at, new),
        }
        true
    }

    /// Removes a reply without marking it as forgotten. Returns it, with its retention if it carries values.
    pub fn remove(&mut self, name: (u64, u16)) -> Option<(RememberedReply, Option<Retention>)> {
        let at = self.replies.binary_search_by_key(&name, RememberedReply::name).ok()?;
        let removed = self.replies.remove(at)?;
        self.replies.shrink_to(self.replies.len().next_power_of_two());
        self.boxed_bytes -= removed.slots.boxed_bytes();
        Some((removed, self.heavy.remove(&name)))
    }

    /// Replaces a reply that carries values; returns the old one.
    pub fn replace_heavy(&mut self, name: (u64, u16), reply: Reply) -> Option<RememberedReply> {
        let at = self.replies.binary_search_by_key(&name, RememberedReply::name).ok()?;
        let old = self.replies[at].clone();
        self.replies[at].reply = StoredReply::Whole(reply);
        self.heavy.remove(&name);
        Some(old)
    }

    pub fn reply(&self, name: (u64, u16)) -> Option<&RememberedReply> {
        self.replies.get(self.place(name)).filter(|remembered| remembered.name() == name)
    }

    /// How many replies come before this name. Nearly always it is the newest, and a search would miss the cache at
    /// every step.
    fn place(&self, name: (u64, u16)) -> usize {
        match self.replies.back().map(RememberedReply::name) {
            Some(last) if last < name => self.replies.len(),
            Some(last) if last == name => self.replies.len() - 1,
            _ => self.replies.partition_point(|remembered| remembered.name() < name),
        }
    }

    /// Adds a reply of a snapshot; false if it is out of order or one too many.
    pub fn import(&mut self, reply: RememberedReply, retention: Option<Retention>) -> bool {
        let ascending = self.replies.back().is_none_or(|last| last.name() < reply.name());
        let heavy = (reply.reply.weight() > 0) == retention.is_some();
        let valid = ascending
            && heavy
            && reply.sequence >= self.forgotten_below
            && self.replies.len() < SESSION_REPLIES_MAX;
        valid && self.remember(reply, retention.unwrap_or(Retention::from(0)))
    }

    /// The pieces of its large replies, which precede the sessions of a snapshot.
    pub fn large_pieces(&self) -> impl Iterator<Item = Bytes> {
        let pinned = self.heavy.iter().filter(|(_, one)| one.pinned_until_ms.is_some());
        pinned.filter_map(|(name, _)| self.reply(*name)?.reply.large()).flat_map(|one| one.pieces())
    }

    /// Takes those pieces off the front of `pieces`; false if they are too few.
    pub fn fill_large(&mut self, pieces: &mut BytesMut) -> bool {
        self.replies.iter_mut().all(|remembered| match &mut remembered.reply {
            StoredReply::Large(large) => large.fill(pieces),
            _ => true,
        })
    }

    /// Gives its large replies the bytes that a migration has sent ahead. `encoded` has them by the version of their write.
    pub fn fill_migrated(&mut self, mut encoded: impl FnMut(u64) -> Bytes) {
        for remembered in &mut self.replies {
            if let Some(retention) = self.heavy.get(&remembered.name())
                && let StoredReply::Large(large) = &mut remembered.reply
            {
                large.set_encoded(encoded(retention.version));
            }
        }
    }

    /// Digest of all but the replies.
    pub fn digest(&self, id: u128) -> u64 {
        fold(&[
            id as u64,
            (id >> 64) as u64,
            self.used_version,
            self.used_age_ms,
            self.forgotten_below,
            self.forgotten_ms,
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::TransactionStep;
    use crate::types::{Condition, CopyKey, Delete, Flush, Transaction, Version, Watch};

    fn slots(of: &[u16]) -> Slots {
        Slots::from_slots(of.iter().map(|slot| Slot(*slot)))
    }

    fn reply(sequence: u64, part: u16, of: &[u16]) -> RememberedReply {
        let version = Version(sequence * 100 + u64::from(part));
        let reply = StoredReply::of(&Reply::Set { version, created: false });
        RememberedReply { sequence, part, slots: slots(of).into(), reply }
    }

    #[test]
    fn slots_are_those_of_all_keys() {
        let delete = |key: &'static str| {
            Command::Delete(Delete { key: key.into(), condition: Condition::Always })
        };
        assert_eq!(Slots::of(&delete("a")), Slots::One(slot_of(b"a")));
        assert_eq!(Slots::of(&Command::Flush(Flush::all())), Slots::All);
        let names = CopyKey { key: "a".into(), to: "b".into(), condition: Condition::Always };
        let both = Slots::from_slots([slot_of(b"a"), slot_of(b"b")].into_iter());
        assert_eq!(Slots::of(&Command::Copy(names.clone())), both);
        let watches = vec![Watch::of("w".into(), None)];
        let steps = vec![
            TransactionStep::Write(Command::Rename(names)),
            TransactionStep::Write(delete("a")),
        ];
        let all = [slot_of(b"a"), slot_of(b"b"), slot_of(b"w")];
        let of = Slots::of(&Command::Transaction(Transaction::new(watches, steps)));
        assert_eq!(of, Slots::from_slots(all.into_iter()));
        assert!(
            slots(&[1, 5]).intersects(&slots(&[5, 9]))
                && !slots(&[1, 5]).intersects(&slots(&[2, 9]))
        );
        assert!(Slots::All.intersects(&slots(&[1])) && slots(&[1]).intersects(&Slots::All));
    }

    /// Parts of one request that went to two groups and met in one since: each gets its own reply,
    /// and what is parted in another way is not applied again.
    #[test]
    fn parts_of_one_request_are_told_apart() {
        let mut session = Session::default();
        let parts: [(u16, &[u16]); 2] = [(0, &[1, 2]), (3, &[7])];
        for (part, of) in parts {
            assert_eq!(session.lookup(5, part, &slots(of), None), RetryStatus::New);
            assert!(session.remember(reply(5, part, of), 0));
        }
        assert_eq!(
            session.lookup(5, 0, &slots(&[1, 2]), None),
            RetryStatus::Duplicate(reply(5, 0, &[]).reply.to_reply().into_owned())
        );
        assert_eq!(
            session.lookup(5, 3, &slots(&[7]), None),
            RetryStatus::Duplicate(reply(5, 3, &[]).reply.to_reply().into_owned())
        );
        assert_eq!(
            session.lookup(5, 4, &slots(&[8]), None),
            RetryStatus::New,
            "the part of a third group"
        );
        let parted_anew: [(u16, &[u16]); 4] = [(1, &[2]), (0, &[1]), (0, &[1, 2, 7]), (2, &[7, 8])];
        for (part, of) in parted_anew {
            assert_eq!(
                session.lookup(5, part, &slots(of), None),
                RetryStatus::Forgotten,
                "{part} {of:?}"
            );
        }
        assert_eq!(session.lookup(6, 0, &slots(&[1, 2]), None), RetryStatus::New);
    }

    #[test]
    fn the_lowest_go_first_with_all_their_parts_and_buffers_do_not_double() {
        let mut session = Session::default();
        let count = SESSION_REPLIES_MAX as u64 - 1;
        assert!(session.remember(reply(1, 0, &[1]), 0) && session.remember(reply(1, 4, &[2]), 0));
        // From the highest down: the order of arrival does not matter.
        for sequence in (2..=count).rev() {
            assert!(session.evict_for(sequence).is_none());
            assert!(session.remember(reply(sequence, 0, &[3, 4]), 0));
            let places = (session.bytes() - SESSION_BYTES - session.boxed_bytes) / REPLY_BYTES;
            assert!(session.replies.capacity() <= places);
        }
        assert_eq!(session.replies.len(), SESSION_REPLIES_MAX);
        assert!(session.evict_for(0).is_none(), "it would be the lowest itself");
        assert!(!session.remember(reply(0, 0, &[1]), 0));
        assert_eq!(session.lookup(0, 0, &slots(&[1]), None), RetryStatus::Forgotten);
        for part in [0, 4] {
            let (dropped, version) = session.evict_for(count + 1).expect("it is full");
            assert_eq!((dropped.name(), version), ((1, part), None));
        }
        assert!(session.evict_for(count + 1).is_none());
        assert!(session.remember(reply(count + 1, 0, &[1]), 0));
        assert_eq!(session.lookup(1, 4, &slots(&[2]), None), RetryStatus::Forgotten);
        assert_eq!(session.replies.capacity(), SESSION_REPLIES_MAX);
        // A copy has no room to spare, and gets no more than it needs.
        let mut copy = session.clone();
        for sequence in count + 2..count + 5 {
            while copy.evict_for(sequence).is_some() {}
            assert!(copy.remember(reply(sequence, 0, &[1]), 0));
        }
        assert_eq!(copy.replies.len(), SESSION_REPLIES_MAX);
        assert_eq!(copy.replies.capacity(), SESSION_REPLIES_MAX);
    }

    #[test]
    fn a_session_that_began_anew_does_not_know_what_it_was() {
        let session = Session::new(501);
        assert_eq!(session.lookup(1, 0, &slots(&[1]), None), RetryStatus::New, "the first time");
        assert_eq!(session.lookup(1, 0, &slots(&[1]), Some(500)), RetryStatus::Forgotten);
        assert_eq!(session.lookup(1, 0, &slots(&[1]), Some(501)), RetryStatus::New);
    }
}
