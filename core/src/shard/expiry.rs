//! Deadlines in order, so that expired entries are reaped in bounded steps without a scan.
//!
//! Ordered by deadline, slot and version. All three are replicated, so every replica reaps the same entries in the
//! same order. That matters because reaping frees bytes and so decides evictions. Slot and version identify an
//! entry: versions grow within a slot, whichever groups it belonged to.

use std::collections::BTreeMap;

use super::keyspace::{Entry, EntryId, NEVER};
use crate::types::slot::{SLOTS, Slot, slot_of};

/// The low bits of a sort key hold the slot, the high bits the deadline.
const SLOT_BITS: u32 = SLOTS.trailing_zeros();
/// Later deadlines, 35,000 years on, sort as this one.
const DEADLINE_MS_MAX: u64 = u64::MAX >> SLOT_BITS;

/// Deadlines of the entries that have one.
#[derive(Debug, Default)]
pub struct Deadlines {
    by_deadline: BTreeMap<(u64, u64), EntryId>,
    /// Invariant: the sum of all deadlines.
    sum_ms: u128,
}

fn place(deadline_ms: u64, slot: Slot) -> u64 {
    deadline_ms.min(DEADLINE_MS_MAX) << SLOT_BITS | u64::from(slot.0)
}

impl Deadlines {
    /// Does nothing if the entry never expires.
    pub fn insert(&mut self, entry: &Entry, id: EntryId) {
        if entry.deadline_ms != NEVER {
            let place = place(entry.deadline_ms, slot_of(entry.key()));
            let old = self.by_deadline.insert((place, entry.version), id);
            assert!(old.is_none(), "a version names one entry of a slot");
            self.sum_ms += u128::from(entry.deadline_ms);
        }
    }

    /// Does nothing if the entry never expires.
    pub fn remove(&mut self, entry: &Entry) {
        if entry.deadline_ms != NEVER {
            let place = place(entry.deadline_ms, slot_of(entry.key()));
            let old = self.by_deadline.remove(&(place, entry.version));
            assert!(old.is_some(), "every deadline is kept here");
            self.sum_ms -= u128::from(entry.deadline_ms);
        }
    }

    /// The entry with the earliest deadline, if it has expired at this log time.
    pub fn first_due(&self, log_time_ms: u64) -> Option<EntryId> {
        let (&(place, _), &id) = self.by_deadline.first_key_value()?;
        (place >> SLOT_BITS <= log_time_ms).then_some(id)
    }

    /// The earliest deadline, whether or not it has passed.
    pub fn first(&self) -> Option<u64> {
        self.by_deadline.first_key_value().map(|(key, _)| key.0 >> SLOT_BITS)
    }

    /// The earliest deadline after this log time.
    pub fn first_after(&self, log_time_ms: u64) -> Option<u64> {
        let after = (place(log_time_ms.checked_add(1)?, Slot(0)), 0);
        self.by_deadline.range(after..).next().map(|(key, _)| key.0 >> SLOT_BITS)
    }

    /// The entries that have expired at this log time.
    pub fn due(&self, log_time_ms: u64) -> impl Iterator<Item = EntryId> {
        self.by_deadline
            .range(..=(place(log_time_ms, Slot(SLOTS - 1)), u64::MAX))
            .map(|(_, id)| *id)
    }

    /// 0 if no entry has a deadline.
    pub fn average_ttl_ms(&self, log_time_ms: u64) -> u64 {
        let average = self.sum_ms.checked_div(self.len() as u128).unwrap_or_default();
        u64::try_from(average).unwrap_or(u64::MAX).saturating_sub(log_time_ms)
    }

    pub fn len(&self) -> usize {
        self.by_deadline.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_deadline.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keyspace::{EntryParts, Keyspace};
    use crate::types::ValueKind;

    fn entry(deadline_ms: u64, version: u64) -> Entry {
        let (key, value, kind) = (&b"k"[..], &b""[..], ValueKind::Bytes);
        Keyspace::new(0).make(EntryParts { key, value, kind, deadline_ms, version })
    }

    #[test]
    fn the_average_is_of_those_that_end() {
        let mut deadlines = Deadlines::default();
        assert_eq!(deadlines.average_ttl_ms(5), 0);
        for (deadline_ms, version) in [(1_000, 1), (4_000, 2), (NEVER, 3), (10_000, 4)] {
            deadlines.insert(&entry(deadline_ms, version), 0);
        }
        assert_eq!(deadlines.average_ttl_ms(2_000), 3_000);
        deadlines.remove(&entry(10_000, 4));
        assert_eq!(deadlines.average_ttl_ms(2_000), 500);
        assert_eq!(deadlines.average_ttl_ms(9_000), 0, "due, and not yet reaped");
    }
}
