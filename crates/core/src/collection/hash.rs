//! Hashes: fields with values, and with optional deadlines. A `HashRef` includes expired fields that are not reaped yet.

use super::element::Element;
use super::field_deadlines::DEADLINE_BYTES;
use super::forms::{Collection, CollectionRef, ElementIter, typed_access};
use super::large::EMPTY_BYTES;
use super::side_tree::SIDE_TREE_BYTES;
use super::summary::logical_bytes;
use crate::types::CollectionType;

typed_access!(Hash, hash -> HashRef, hash_mut -> HashMut, read -> (&'a [u8], &'a [u8]));

fn read(element: Element<'_>) -> (&[u8], &[u8]) {
    (element.key, element.value)
}

/// The elements and bytes that deadlines add for so many fields, whose names have `bytes` together.
pub fn deadlines_size(fields: usize, bytes: usize) -> (usize, usize) {
    (2 * fields, 2 * bytes + DEADLINE_BYTES * fields)
}

impl<'a> HashRef<'a> {
    #[inline]
    pub fn live_at(self, log_time_ms: u64) -> LiveHash<'a> {
        LiveHash { stored: self, log_time_ms }
    }

    /// An upper bound of the logical bytes that new fields with deadlines add, the change of form included.
    pub fn growth_with_deadlines(self, fields: usize, bytes: usize) -> u64 {
        let size = |len: usize, bytes: usize| {
            logical_bytes(CollectionType::Hash, len as u64, bytes as u64)
        };
        let (side_len, side_bytes) = deadlines_size(fields, bytes);
        let conversion = match self.0 {
            CollectionRef::Small(packed) => EMPTY_BYTES + size(self.len(), packed.len()),
            CollectionRef::Large(_) => 0,
        };
        conversion + SIDE_TREE_BYTES + size(fields + side_len, bytes + side_bytes)
    }

    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        self.0.get(field).map(|element| element.value)
    }

    /// The next cursor, or 0 at the end, and about `count` fields. A field that exists during the whole scan comes
    /// once. The small form gives all fields in one step.
    pub fn scan(self, cursor: u64, count: usize) -> (u64, impl ElementIter<(&'a [u8], &'a [u8])>) {
        let (next, elements) = self.0.scan(cursor, count);
        (next, elements.map(read))
    }
}

/// The fields of a hash that are alive at one log time (INV-4).
#[derive(Clone, Copy, Debug)]
pub struct LiveHash<'a> {
    stored: HashRef<'a>,
    log_time_ms: u64,
}

impl<'a> LiveHash<'a> {
    /// With the expired fields.
    pub fn stored(self) -> HashRef<'a> {
        self.stored
    }

    pub fn has_deadlines(self) -> bool {
        self.stored.0.field_deadlines().is_some()
    }

    #[inline]
    pub fn is_expired(self, field: &[u8]) -> bool {
        let has_passed = |at_ms: Option<u64>| at_ms.is_some_and(|at_ms| at_ms <= self.log_time_ms);
        self.stored
            .0
            .field_deadlines()
            .is_some_and(|all| has_passed(all.first()) && has_passed(all.of(field)))
    }

    #[inline]
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        self.stored.get(field).filter(|_| !self.is_expired(field))
    }

    /// Above 0. `None` if the field is absent or has no deadline.
    pub fn ttl_ms(self, field: &[u8]) -> Option<u64> {
        let deadline_ms = self.stored.0.field_deadlines()?.of(field)?;
        deadline_ms.checked_sub(self.log_time_ms).filter(|ttl_ms| *ttl_ms > 0)
    }

    /// The number of hidden fields. `iter` and `by_rank` look each of them up.
    pub fn expired_len(self) -> usize {
        self.stored.0.field_deadlines().map_or(0, |all| all.expired_len(self.log_time_ms))
    }

    pub fn len(self) -> usize {
        self.stored.len().saturating_sub(self.expired_len())
    }

    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// For each expired field in order, the number of live ones before it.
    fn gaps(self) -> Vec<usize> {
        let Some(deadlines) = self.stored.0.field_deadlines() else { return Vec::new() };
        let ranks = deadlines.expired_ranks(self.log_time_ms).into_iter().enumerate();
        ranks.map(|(earlier, rank)| rank.saturating_sub(earlier)).collect()
    }

    pub fn iter(self) -> impl ExactSizeIterator<Item = (&'a [u8], &'a [u8])> {
        let (gaps, mut passed, mut stored) = (self.gaps(), 0, self.stored.iter());
        (0..self.len()).map(move |rank| {
            while gaps.get(passed) == Some(&rank) {
                stored.next();
                passed += 1;
            }
            stored.next().unwrap_or_default()
        })
    }

    /// Returns a function that finds a field by its rank among the live ones, for about so many reads.
    pub fn by_rank(self, reads: usize) -> impl Fn(usize) -> Option<(&'a [u8], &'a [u8])> {
        let gaps = self.gaps();
        let stored_at = self.stored.by_rank(reads);
        move |rank| stored_at(rank + gaps.partition_point(|gap| *gap <= rank))
    }
}

impl HashMut<'_> {
    /// Sets a field without a deadline. Returns whether it was not stored.
    pub fn insert(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.persist(field);
        self.0.put(field, value)
    }

    /// Sets a field, and returns whether it was absent at this log time. Only a live field can keep its deadline.
    #[inline]
    pub fn insert_at(
        &mut self,
        field: &[u8],
        value: &[u8],
        log_time_ms: u64,
        keeps_deadline: bool,
    ) -> bool {
        let was_expired = self.view().live_at(log_time_ms).is_expired(field);
        if was_expired || !keeps_deadline {
            self.persist(field);
        }
        self.0.put(field, value) || was_expired
    }

    /// Sets the deadline of a field, which must exist.
    pub fn expire_after(&mut self, field: &[u8], log_time_ms: u64, ttl_ms: u64) {
        debug_assert!(self.view().get(field).is_some(), "only a stored field has a deadline");
        self.0.set_field_deadline(field, log_time_ms, ttl_ms);
    }

    /// Removes a field's deadline, and returns whether it had one.
    #[inline]
    pub fn persist(&mut self, field: &[u8]) -> bool {
        self.0.view().field_deadlines().is_some() && self.0.clear_field_deadline(field)
    }

    /// Returns whether the field existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        self.persist(field);
        self.0.remove(field)
    }
}
