//! The keys in an order that is the same on every replica: by slot, then by the highest bits of the hash. Scans walk
//! it, and slots find their keys (docs/adr/0008-scan.md).
//!
//! Each database has its own set, so a walk of a small database does not pass over the keys of a large one.

use super::bucket_set::BucketSet;
use super::{EntryId, EntryRef};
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

#[derive(Debug, Default)]
pub(super) struct Places {
    /// By the number of the database, up to the highest that had a key. Invariant: `placed` of every entry.
    sets: Vec<BucketSet<u64>>,
    len: usize,
}

impl Places {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn insert(&mut self, key: &[u8], hash: u32, id: EntryId) {
        let number = usize::from(Database::of(key).number());
        if self.sets.len() <= number {
            self.sets.resize_with(number + 1, BucketSet::default);
        }
        self.sets[number].insert(placed(position(key, hash), id));
        self.len += 1;
    }

    #[inline]
    pub(super) fn remove(&mut self, key: &[u8], hash: u32, id: EntryId) {
        let set = &mut self.sets[usize::from(Database::of(key).number())];
        assert!(set.remove(placed(position(key, hash), id)), "held entries have a place");
        self.len -= 1;
    }

    /// Moves the sets to new allocations, from a database and a place on. Returns where to continue.
    pub(super) fn relocate(
        &mut self,
        (number, first): (usize, u64),
        step: &mut Relocator,
    ) -> Option<(usize, u64)> {
        let next = self.sets.get_mut(number)?.relocate(first, step);
        Some(next.map_or((number + 1, 0), |next| (number, next)))
    }

    /// The positions from `first` to `last` and their ids, merged over the databases that `is_wanted` accepts.
    pub(super) fn range(
        &self,
        is_wanted: impl Fn(Database) -> bool,
        first: u32,
        last: u32,
    ) -> impl Iterator<Item = (u32, EntryId)> {
        let sets = self.sets.iter().zip(Database::all());
        let sets = sets.filter(|(set, database)| !set.is_empty() && is_wanted(*database));
        let mut rests =
            Vec::from_iter(sets.map(|(set, _)| set.iter_from(placed(first, 0)).peekable()));
        std::iter::from_fn(move || {
            let heads = rests.iter_mut().filter_map(|rest| Some((*rest.peek()?, rest)));
            heads.min_by_key(|(place, _)| *place)?.1.next()
        })
        .map(|place| ((place >> 32) as u32, place as EntryId))
        .take_while(move |(position, _)| *position <= last)
    }
}
