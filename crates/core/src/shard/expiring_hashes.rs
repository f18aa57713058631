//! The hashes whose fields have deadlines, in an order that is the same on every replica (INV-3).

use std::collections::{BTreeMap, BTreeSet};

use super::keyspace::{EntryId, EntryRef, NEVER};
use crate::collection::FieldDeadlines;

/// An entry in the order of a time within its value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct ExpiryPlace {
    pub(super) at_ms: u64,
    version: u64,
    /// Keys that came from other shards or clusters can share a version.
    data_hash: u64,
    /// Never decides the order.
    pub(super) id: EntryId,
}

impl ExpiryPlace {
    pub(super) fn new(at_ms: u64, entry: &EntryRef<'_>, id: EntryId) -> Self {
        ExpiryPlace { at_ms, version: entry.version, data_hash: entry.data_hash(), id }
    }
}

/// An entry's places in `by_first` and `by_last`.
fn places(entry: &EntryRef<'_>, id: EntryId) -> [Option<ExpiryPlace>; 2] {
    let first_ms = entry.field_deadlines().and_then(FieldDeadlines::first);
    let last_ms = Some(entry.expires_ms()).filter(|at_ms| *at_ms < entry.deadline_ms);
    [first_ms, last_ms].map(|at_ms| Some(ExpiryPlace::new(at_ms?, entry, id)))
}

#[derive(Debug, Default)]
pub struct ExpiringHashes {
    /// By the deadline of their first field.
    by_first: BTreeSet<ExpiryPlace>,
    /// The hashes whose last field expires before their key, by that time. The value is the key's deadline.
    by_last: BTreeMap<ExpiryPlace, u64>,
}

impl ExpiringHashes {
    #[cold]
    pub(super) fn insert(&mut self, entry: EntryRef<'_>, id: EntryId) {
        let [first, last] = places(&entry, id);
        self.by_first.extend(first);
        self.by_last.extend(last.map(|last| (last, entry.deadline_ms)));
    }

    #[cold]
    pub(super) fn remove(&mut self, entry: EntryRef<'_>, id: EntryId) {
        let [first, last] = places(&entry, id);
        let was_kept = first.is_none_or(|first| self.by_first.remove(&first))
            && last.is_none_or(|last| self.by_last.remove(&last).is_some());
        assert!(was_kept, "every hash with a deadline is kept here");
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_first.is_empty()
    }

    /// The earliest deadline of a field, whether or not it has passed; `NEVER` without one.
    pub fn first_ms(&self) -> u64 {
        self.by_first.first().map_or(NEVER, |first| first.at_ms)
    }

    /// The hashes that store an expired field.
    pub fn with_expired(&self, log_time_ms: u64) -> impl Iterator<Item = EntryId> {
        self.by_first.iter().take_while(move |next| next.at_ms <= log_time_ms).map(|due| due.id)
    }

    /// The hashes whose fields have all expired, while their key's deadline has not passed.
    pub(super) fn emptied(&self, log_time_ms: u64) -> impl Iterator<Item = EntryId> {
        let due = self.by_last.iter().take_while(move |(next, _)| next.at_ms <= log_time_ms);
        due.filter(move |(_, key_ms)| **key_ms > log_time_ms).map(|(due, _)| due.id)
    }

    /// The first log time from `at_ms` on at which a hash loses its last field.
    pub(super) fn next_emptied_ms(&self, at_ms: u64) -> Option<u64> {
        let mut later = self.by_last.range(ExpiryPlace { at_ms, ..ExpiryPlace::default() }..);
        later.next().map(|(next, _)| next.at_ms)
    }
}
