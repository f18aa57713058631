//! Deadlines in order, so that expired entries are reaped in bounded steps without a scan.
//!
//! Ordered by deadline, slot and version. All three are replicated, so every replica reaps the same entries in the
//! same order. That matters because reaping frees bytes and so decides evictions. Slot and version identify an
//! entry: versions grow within a slot, whichever groups it belonged to.

use super::expiring_hashes::ExpiringHashes;
use super::expiring_messages::ExpiringMessages;
use super::keyspace::bucket_set::BucketSet;
use super::keyspace::{EntryId, EntryRef, Keyspace, NEVER};
use crate::collection::{Large, Relocator};
use crate::types::slot::{SLOTS, Slot, slot_of};

/// The low bits of a sort key hold the slot, the high bits the deadline.
const SLOT_BITS: u32 = SLOTS.trailing_zeros();
/// Later deadlines, 35,000 years on, sort as this one.
const DEADLINE_MS_MAX: u64 = u64::MAX >> SLOT_BITS;

/// Deadlines of the entries that have one.
#[derive(Debug, Default)]
pub struct Deadlines {
    values: BucketSet<Expiring>,
    /// Apart, so that eviction by deadline passes over no locks.
    locks: BucketSet<Expiring>,
    /// Invariant: the sum of all deadlines.
    sum_ms: u128,
    /// Apart, because the deadline of a field does not make its key volatile.
    hashes: ExpiringHashes,
    streams: ExpiringMessages,
}

/// Packed into 20 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(C, packed(4))]
struct Expiring {
    /// Deadline and slot.
    place: u64,
    version: u64,
    /// Never decides the order.
    id: EntryId,
}

impl Expiring {
    fn of(entry: &EntryRef<'_>, id: EntryId) -> Self {
        Expiring {
            place: place(entry.deadline_ms, slot_of(entry.key())),
            version: entry.version,
            id,
        }
    }

    fn deadline_ms(self) -> u64 {
        self.place >> SLOT_BITS
    }
}

fn place(deadline_ms: u64, slot: Slot) -> u64 {
    deadline_ms.min(DEADLINE_MS_MAX) << SLOT_BITS | u64::from(slot.0)
}

/// Only such a value has times within it.
#[inline(always)]
fn has_side(entry: &EntryRef<'_>) -> bool {
    entry.tree().is_some_and(Large::has_side)
}

impl Deadlines {
    /// The deadlines of a whole keyspace. One sort misses the processor's cache less often than an insert for each.
    pub fn of(keyspace: &Keyspace) -> Self {
        let (mut deadlines, mut values) = (Deadlines::default(), Vec::new());
        for (id, entry) in keyspace.entries() {
            if entry.deadline_ms == NEVER || entry.is_lock() {
                deadlines.insert(&entry, id);
                continue;
            }
            if has_side(&entry) {
                deadlines.insert_side(entry, id);
            }
            values.push(Expiring::of(&entry, id));
            deadlines.sum_ms += u128::from(entry.deadline_ms);
        }
        values.sort_unstable();
        Deadlines { values: BucketSet::from_sorted(&values), ..deadlines }
    }

    #[inline]
    fn set_of(&mut self, entry: &EntryRef<'_>) -> &mut BucketSet<Expiring> {
        if entry.is_lock() { &mut self.locks } else { &mut self.values }
    }

    #[inline]
    fn earliest(&self) -> Option<Expiring> {
        let value = self.values.first();
        if self.locks.is_empty() {
            value
        } else {
            value.into_iter().chain(self.locks.first()).min()
        }
    }

    /// The entries other than locks, the nearest deadline first.
    pub fn values(&self) -> impl Iterator<Item = EntryId> {
        self.values.iter_from(Expiring::default()).map(|next| next.id)
    }

    pub fn locks(&self) -> impl Iterator<Item = EntryId> {
        self.locks.iter_from(Expiring::default()).map(|next| next.id)
    }

    #[inline]
    pub(super) fn hashes(&self) -> &ExpiringHashes {
        &self.hashes
    }

    #[inline]
    pub(super) fn streams(&self) -> &ExpiringMessages {
        &self.streams
    }

    #[cold]
    fn insert_side(&mut self, entry: EntryRef<'_>, id: EntryId) {
        match entry.field_deadlines() {
            Some(_) => self.hashes.insert(entry, id),
            None => self.streams.insert(&entry, id),
        }
    }

    #[cold]
    fn remove_side(&mut self, entry: EntryRef<'_>, id: EntryId) {
        match entry.field_deadlines() {
            Some(_) => self.hashes.remove(entry, id),
            None => self.streams.remove(&entry, id),
        }
    }

    /// Moves the deadlines of values to new allocations. The cursor is (0, 0) at first, and `None` at the end.
    pub fn relocate(&mut self, from: (u64, u64), step: &mut Relocator) -> Option<(u64, u64)> {
        let next =
            self.values.relocate(Expiring { place: from.0, version: from.1, id: 0 }, step)?;
        Some((next.place, next.version))
    }

    pub fn values_len(&self) -> usize {
        self.values.len()
    }

    /// Does nothing if neither the entry nor a field of it expires.
    #[inline]
    pub fn insert(&mut self, entry: &EntryRef<'_>, id: EntryId) {
        if has_side(entry) {
            self.insert_side(*entry, id);
        }
        if entry.deadline_ms != NEVER {
            let new = Expiring::of(entry, id);
            debug_assert!(
                (self.set_of(entry).iter_from(Expiring { id: 0, ..new }).next())
                    .is_none_or(|next| Expiring { id, ..next } != new),
                "a version names one entry of a slot"
            );
            self.set_of(entry).insert(new);
            self.sum_ms += u128::from(entry.deadline_ms);
        }
    }

    /// Does nothing if neither the entry nor a field of it expires.
    #[inline]
    pub fn remove(&mut self, entry: &EntryRef<'_>, id: EntryId) {
        if has_side(entry) {
            self.remove_side(*entry, id);
        }
        if entry.deadline_ms != NEVER {
            let was_kept = self.set_of(entry).remove(Expiring::of(entry, id));
            assert!(was_kept, "every deadline is kept here");
            self.sum_ms -= u128::from(entry.deadline_ms);
        }
    }

    /// The entry other than a lock that has this very place in the order.
    pub fn find(&self, deadline_ms: u64, slot: Slot, version: u64) -> Option<EntryId> {
        let wanted = Expiring { place: place(deadline_ms, slot), version, id: 0 };
        let next = (deadline_ms != NEVER).then(|| self.values.iter_from(wanted).next())??;
        (Expiring { id: 0, ..next } == wanted).then_some(next.id)
    }

    /// An entry that has expired at this log time: that with the earliest deadline, or else a hash without live fields.
    pub fn first_due(&self, log_time_ms: u64) -> Option<EntryId> {
        match self.earliest() {
            Some(first) if first.deadline_ms() <= log_time_ms => Some(first.id),
            _ if self.hashes.is_empty() => None,
            _ => self.hashes.emptied(log_time_ms).next(),
        }
    }

    /// The earliest deadline of an entry or a field, whether or not it has passed.
    pub fn first(&self) -> Option<u64> {
        let first_ms =
            self.earliest().map_or(NEVER, Expiring::deadline_ms).min(self.hashes.first_ms());
        (first_ms != NEVER).then_some(first_ms)
    }

    /// The earliest time after this log time at which an entry expires.
    pub fn first_after(&self, log_time_ms: u64) -> Option<u64> {
        let after =
            Expiring { place: place(log_time_ms.checked_add(1)?, Slot(0)), version: 0, id: 0 };
        [&self.values, &self.locks]
            .into_iter()
            .filter_map(|set| set.iter_from(after).next())
            .map(Expiring::deadline_ms)
            .chain(self.hashes.next_emptied_ms(log_time_ms + 1))
            .min()
    }

    /// The entries that have expired at this log time.
    pub fn due(&self, log_time_ms: u64) -> impl Iterator<Item = EntryId> {
        let by_deadline = [&self.values, &self.locks].into_iter().flat_map(move |set| {
            let all = set.iter_from(Expiring::default());
            all.take_while(move |next| next.deadline_ms() <= log_time_ms).map(|due| due.id)
        });
        by_deadline.chain(self.hashes.emptied(log_time_ms))
    }

    /// 0 if no entry has a deadline.
    pub fn average_ttl_ms(&self, log_time_ms: u64) -> u64 {
        let average = self.sum_ms.checked_div(self.len() as u128).unwrap_or_default();
        u64::try_from(average).unwrap_or(u64::MAX).saturating_sub(log_time_ms)
    }

    pub fn len(&self) -> usize {
        self.values.len() + self.locks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::keyspace::{Entry, EntryParts};
    use crate::types::ValueKind;

    fn entry(deadline_ms: u64, version: u64) -> Entry {
        let (key, value, kind) = (&b"k"[..], &b""[..], ValueKind::Bytes);
        Keyspace::new(0).make(EntryParts { key, value, kind, deadline_ms, version, is_kept: false })
    }

    #[test]
    fn the_average_is_of_those_that_end() {
        let mut deadlines = Deadlines::default();
        assert_eq!(deadlines.average_ttl_ms(5), 0);
        for (deadline_ms, version) in [(1_000, 1), (4_000, 2), (NEVER, 3), (10_000, 4)] {
            deadlines.insert(&entry(deadline_ms, version).view(), 0);
        }
        assert_eq!(deadlines.average_ttl_ms(2_000), 3_000);
        deadlines.remove(&entry(10_000, 4).view(), 0);
        assert_eq!(deadlines.average_ttl_ms(2_000), 500);
        assert_eq!(deadlines.average_ttl_ms(9_000), 0, "due, and not yet reaped");
    }
}
