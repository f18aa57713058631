//! The keys in an order that is the same on every replica: by slot, then by the highest bits of the hash. Scans walk
//! it, and slots find their keys (docs/adr/0010-listings.md).
//!
//! Each database has its own set, so a walk of a small database does not pass over the keys of a large one.
//!
//! An insert misses the processor's cache the more often, the more keys there are. So a replica that loads or catches up
//! *defers* the places, and sorts them once at the end. That changes no result: a walk builds them if it has to.

use std::sync::OnceLock;

use super::bucket_set::BucketSet;
use super::{EntryId, EntryRef, Keyspace};
use crate::collection::Relocator;
use crate::types::slot::slot_of;
use crate::types::{Database, Slot};

/// Bits of a position below the slot.
const POSITION_HASH_BITS: u32 = 18;

/// First position of a slot. Those of the next one follow its last.
pub fn slot_position(slot: Slot) -> u32 {
    u32::from(slot.0) << POSITION_HASH_BITS
}

/// Last position of a slot.
pub fn slot_position_last(slot: Slot) -> u32 {
    slot_position(slot) | ((1 << POSITION_HASH_BITS) - 1)
}

/// Slot of a position.
pub fn slot_of_position(position: u32) -> Slot {
    Slot((position >> POSITION_HASH_BITS) as u16)
}

/// A position orders keys in the same way on every replica: by slot, then by the highest bits of the key hash.
pub fn position_of(entry: &EntryRef<'_>) -> u32 {
    position(entry.key(), entry.hash())
}

pub(in crate::shard) fn position(key: &[u8], hash: u32) -> u32 {
    slot_position(slot_of(key)) | (hash >> (32 - POSITION_HASH_BITS))
}

/// Position in the higher half, id in the lower. Only the higher half is the same on every replica, so entries that
/// share a position are always returned together.
fn placed(position: u32, id: EntryId) -> u64 {
    u64::from(position) << 32 | u64::from(id)
}

/// The item of the key's database, in a list that ends at the highest database so far.
#[inline]
fn of_database<'a, T: Default>(items: &'a mut Vec<T>, key: &[u8]) -> &'a mut T {
    let number = usize::from(Database::of(key).number());
    if items.len() <= number {
        items.resize_with(number + 1, T::default);
    }
    &mut items[number]
}

#[derive(Debug)]
pub(super) struct Places {
    /// By the number of the database; unset while deferred. Invariant: `placed` of every entry.
    sets: OnceLock<Vec<BucketSet<u64>>>,
    len: usize,
}

impl Default for Places {
    fn default() -> Self {
        Places { sets: OnceLock::from(Vec::new()), len: 0 }
    }
}

impl Keyspace {
    /// Keeps no places until `build_places`, or until the next walk.
    pub fn defer_places(&mut self) {
        self.places.sets = OnceLock::new();
    }

    pub fn has_deferred_places(&self) -> bool {
        self.places.sets.get().is_none()
    }

    /// Takes time for each key if the places are deferred.
    pub fn build_places(&self) {
        self.places.sets.get_or_init(|| {
            let mut lists: Vec<Vec<u64>> = Vec::new();
            for (id, entry) in self.entries() {
                of_database(&mut lists, entry.key()).push(placed(position_of(&entry), id));
            }
            lists.iter_mut().for_each(|list| list.sort_unstable());
            lists.iter().map(|list| BucketSet::from_sorted(list)).collect()
        });
    }
}

impl Places {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn insert(&mut self, key: &[u8], hash: u32, id: EntryId) {
        if let Some(sets) = self.sets.get_mut() {
            of_database(sets, key).insert(placed(position(key, hash), id));
        }
        self.len += 1;
    }

    #[inline]
    pub(super) fn remove(&mut self, key: &[u8], hash: u32, id: EntryId) {
        if let Some(sets) = self.sets.get_mut() {
            let was_placed = of_database(sets, key).remove(placed(position(key, hash), id));
            assert!(was_placed, "held entries have a place");
        }
        self.len -= 1;
    }

    /// Moves the sets to new allocations, from a database and a place on. Returns where to continue.
    pub(super) fn relocate(
        &mut self,
        (number, first): (usize, u64),
        step: &mut Relocator,
    ) -> Option<(usize, u64)> {
        let next = self.sets.get_mut()?.get_mut(number)?.relocate(first, step);
        Some(next.map_or((number + 1, 0), |next| (number, next)))
    }

    /// The positions from `first` to `last` and their ids, merged over the databases that `is_wanted` accepts.
    pub(super) fn range(
        &self,
        is_wanted: impl Fn(Database) -> bool,
        first: u32,
        last: u32,
    ) -> impl Iterator<Item = (u32, EntryId)> {
        let sets = self.sets.get().expect("the caller has built them").iter().zip(Database::all());
        let sets = sets.filter(|(set, database)| !set.is_empty() && is_wanted(*database));
        let mut rests = sets.map(|(set, _)| set.iter_from(placed(first, 0)).peekable());
        // Apart, so that a walk of one database allocates nothing.
        let mut lowest = rests.next();
        let mut others = Vec::from_iter(rests);
        std::iter::from_fn(move || {
            let rests = lowest.iter_mut().chain(&mut others);
            let heads = rests.filter_map(|rest| Some((*rest.peek()?, rest)));
            heads.min_by_key(|(place, _)| *place)?.1.next()
        })
        .map(|place| ((place >> 32) as u32, place as EntryId))
        .take_while(move |(position, _)| *position <= last)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;

    use super::*;
    use crate::shard::keyspace::{EntryParts, NEVER};
    use crate::types::ValueKind;

    /// Sets the key to a value of this length, which may move it to another cell. A length of 0 deletes it.
    fn change(keyspace: &mut Keyspace, (database, name, len): (u8, u8, usize)) {
        let database = Database::all().nth(database.into()).unwrap();
        let (key, value) = (database.stored_key(vec![b'k', name].into()), vec![0; len]);
        let parts = EntryParts {
            key: &key,
            value: &value,
            kind: ValueKind::Bytes,
            deadline_ms: NEVER,
            version: 1,
            is_kept: false,
        };
        let entry = keyspace.make(parts);
        match (keyspace.find(keyspace.hash_of(&key), &key), len) {
            (None, 0) => {}
            (None, _) => _ = keyspace.insert(&entry.view()),
            (Some(id), 0) => keyspace.remove(id),
            (Some(id), _) => _ = keyspace.replace(id, &entry.view()),
        }
    }

    proptest::proptest! {
        #[test]
        fn deferred_places_equal_those_that_were_kept(
            phases in vec(vec((0..3_u8, 0..40_u8, 0..4_usize), 0..100), 1..5),
        ) {
            let (mut deferring, mut keeping) = (Keyspace::new(1), Keyspace::new(1));
            for (phase, changes) in phases.into_iter().enumerate() {
                if phase % 2 == 0 {
                    deferring.defer_places();
                }
                for (database, name, size) in changes {
                    change(&mut deferring, (database, name, 50 * size));
                    change(&mut keeping, (database, name, 50 * size));
                }
                assert_eq!((deferring.has_deferred_places(), deferring.len()), (phase % 2 == 0, keeping.len()));
                assert!(deferring.places(0, u32::MAX).eq(keeping.places(0, u32::MAX)));
            }
        }
    }
}
