//! Entry ids by the 4-byte hash of their keys.
//!
//! A hash table that grows reads the key of every element. So a table of the largest size splits in two instead, and
//! the work of one insert does not depend on the number of keys (extendible hashing: Fagin and others 1979).
//!
//! Tables with equal shares of the hashes would all split at about the same size of the shard, which doubles the index
//! at once. So the shares differ (`skew`), and the index grows in step with the keys.

use hashbrown::HashTable;

use super::slab::EntryId;
use crate::collection::Relocator;

const BUCKETS_MAX: usize = if cfg!(test) { 64 } else { 4096 };
/// What `hashbrown` fills of these buckets.
const TABLE_IDS_MAX: usize = BUCKETS_MAX / 8 * 7;
/// A table whose hashes share this many bits grows instead: the other bits are needed to choose a bucket.
const SHARED_BITS_MAX: u32 = 20;
/// A table shrinks when it has this many buckets for each element.
const SPARSE_TABLE: usize = 8;
/// The keys of a table lie all over the slab. A split loads so many at a time, so that their cache misses overlap.
const PREFETCHED_IDS: usize = 64;

#[derive(Debug, Default)]
struct IndexTable {
    ids: HashTable<EntryId>,
    /// How many of the highest bits its skewed hashes have in common.
    shared_bits: u32,
}

/// `hash_of`, where a method takes it, gives the hash of an id in the index.
#[derive(Debug)]
pub struct KeyIndex {
    /// Numbers of tables, by the highest bits of a skewed hash. Invariant: its length is a power of two.
    directory: Vec<u32>,
    tables: Vec<IndexTable>,
}

/// Spreads a hash over the 64 bits that a table uses (it takes the highest 7 and the lowest).
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Maps the fraction x to x(2 + x)/3, which is close to 2^x - 1: the lowest results are twice as dense as the highest.
#[inline(always)]
fn skew(hash: u32) -> u64 {
    let hash = u64::from(hash);
    (2 * hash + ((hash * hash) >> 32)) / 3
}

impl Default for KeyIndex {
    fn default() -> Self {
        KeyIndex { directory: vec![0], tables: vec![IndexTable::default()] }
    }
}

impl KeyIndex {
    /// Builds the tables one after another, and reads no key. `hashed` ascends, and has hashes in the higher halves and
    /// ids in the lower.
    pub fn from_sorted(hashed: &[u64]) -> Self {
        let hash_of = |item: &u64| (item >> 32) as u32;
        let (mut tables, mut parts) = (Vec::new(), vec![(hashed, 0_u32)]);
        while let Some((part, shared_bits)) = parts.pop() {
            if part.len() > TABLE_IDS_MAX && shared_bits < SHARED_BITS_MAX {
                // `skew` keeps the order of the hashes.
                let is_lower = |item: &u64| skew(hash_of(item)) & (1 << (31 - shared_bits)) == 0;
                let (lower, upper) = part.split_at(part.partition_point(is_lower));
                parts.extend([(upper, shared_bits + 1), (lower, shared_bits + 1)]);
                continue;
            }
            let mut ids = HashTable::with_capacity(part.len());
            for item in part {
                let never_grows = |_: &EntryId| -> u64 { unreachable!("the table has room") };
                ids.insert_unique(spread(hash_of(item)), *item as EntryId, never_grows);
            }
            tables.push(IndexTable { ids, shared_bits });
        }
        let bits = tables.iter().map(|table| table.shared_bits).max().unwrap_or(0);
        let mut directory = Vec::with_capacity(1 << bits);
        for (table, number) in tables.iter().zip(0..) {
            directory.extend(std::iter::repeat_n(number, 1 << (bits - table.shared_bits)));
        }
        KeyIndex { directory, tables }
    }

    #[inline(always)]
    fn place(&self, hash: u32) -> usize {
        ((skew(hash) * self.directory.len() as u64) >> 32) as usize
    }

    #[inline(always)]
    fn table(&self, hash: u32) -> &IndexTable {
        &self.tables[self.directory[self.place(hash)] as usize]
    }

    fn table_mut(&mut self, hash: u32) -> &mut IndexTable {
        let number = self.directory[self.place(hash)];
        &mut self.tables[number as usize]
    }

    /// The first of `candidates` that is wanted.
    #[inline(always)]
    pub fn find(&self, hash: u32, is_wanted: impl FnMut(&EntryId) -> bool) -> Option<EntryId> {
        self.table(hash).ids.find(spread(hash), is_wanted).copied()
    }

    /// All ids with this hash, and maybe others.
    pub fn candidates(&self, hash: u32) -> impl Iterator<Item = EntryId> {
        self.table(hash).ids.iter_hash(spread(hash)).copied()
    }

    /// `prefetch` loads what `hash_of` will read into the processor's cache.
    pub fn insert(
        &mut self,
        hash: u32,
        id: EntryId,
        hash_of: impl Fn(EntryId) -> u32,
        prefetch: impl Fn(EntryId),
    ) {
        let IndexTable { ids, shared_bits } = self.table(hash);
        // Removals use up capacity too. Below half, a table wins that back without growing.
        let would_grow = ids.len() == ids.capacity() && ids.len() >= TABLE_IDS_MAX / 2;
        if would_grow && ids.num_buckets() >= BUCKETS_MAX && *shared_bits < SHARED_BITS_MAX {
            self.split(hash, &hash_of, &prefetch);
        }
        self.table_mut(hash).ids.insert_unique(spread(hash), id, |id| spread(hash_of(*id)));
    }

    #[cold]
    fn split(&mut self, hash: u32, hash_of: &impl Fn(EntryId) -> u32, prefetch: &impl Fn(EntryId)) {
        let shared_bits = self.table(hash).shared_bits + 1;
        if self.directory.len() < 1 << shared_bits {
            self.directory = self.directory.iter().flat_map(|number| [*number; 2]).collect();
        }
        let empty = || IndexTable { ids: HashTable::with_capacity(TABLE_IDS_MAX), shared_bits };
        let full = std::mem::replace(self.table_mut(hash), empty());
        let places = self.directory.len() >> shared_bits;
        let first = self.place(hash) / places * places;
        self.directory[first..first + places].fill(self.tables.len() as u32);
        self.tables.push(empty());
        for group in Vec::from_iter(full.ids).chunks(PREFETCHED_IDS) {
            group.iter().for_each(|id| prefetch(*id));
            for &id in group {
                let hash = hash_of(id);
                self.table_mut(hash).ids.insert_unique(spread(hash), id, |id| spread(hash_of(*id)));
            }
        }
    }

    pub fn remove(&mut self, hash: u32, id: EntryId, hash_of: impl Fn(EntryId) -> u32) {
        let ids = &mut self.table_mut(hash).ids;
        let found = ids.find_entry(spread(hash), |other| *other == id);
        found.expect("held entries are indexed").remove();
        if ids.num_buckets() > SPARSE_TABLE * (ids.len() + 1) {
            ids.shrink_to(ids.len() + ids.len() / 2, |id| spread(hash_of(*id)));
        }
    }

    /// Moves the tables from `first` on to new allocations. Returns the one to continue with.
    pub fn relocate(&mut self, first: usize, step: &mut Relocator) -> Option<usize> {
        for (number, table) in self.tables.iter_mut().enumerate().skip(first) {
            if step.is_spent() {
                return Some(number);
            }
            if step.admits(table.ids.allocation_size(), true) {
                table.ids = table.ids.clone();
            }
        }
        None
    }

    pub fn replace(&mut self, hash: u32, from: EntryId, to: EntryId) {
        let found = self.table_mut(hash).ids.find_mut(spread(hash), |id| *id == from);
        *found.expect("held entries are indexed") = to;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::shard::digest::mix;

    #[test]
    fn no_change_reads_more_keys_than_one_table_holds() {
        let (mut index, read) = (KeyIndex::default(), Cell::new(0));
        let hash = |id: EntryId| mix(id.into()) as u32;
        let counted = |id| {
            read.set(read.get() + 1);
            hash(id)
        };
        // It grows, is replaced twice, and shrinks.
        for step in 0..80_000_u32 {
            if step < 60_000 {
                index.insert(hash(step), step, counted, drop);
                assert!(read.take() <= TABLE_IDS_MAX);
            }
            if let Some(old) = step.checked_sub(20_000) {
                assert_eq!(index.find(hash(old), |id| *id == old), Some(old));
                index.remove(hash(old), old, counted);
                assert!(read.take() <= TABLE_IDS_MAX);
            }
        }
        assert!(index.tables.iter().all(|table| table.ids.num_buckets() <= SPARSE_TABLE));
    }

    #[test]
    fn the_index_is_more_than_half_full_at_every_size() {
        let (mut index, hash) = (KeyIndex::default(), |id: EntryId| mix(id.into()) as u32);
        for id in 0..80_000 {
            index.insert(hash(id), id, hash, drop);
            let percent = 100 * id as usize / (index.tables.len() * BUCKETS_MAX);
            assert!(id < 20_000 || percent >= 56, "{percent} % at {id} keys");
        }
    }

    #[test]
    fn an_index_from_a_sorted_list_is_no_larger_and_keeps_splitting() {
        let hash = |id: EntryId| mix(id.into()) as u32;
        let buckets = |index: &KeyIndex| -> usize {
            index.tables.iter().map(|table| table.ids.num_buckets()).sum()
        };
        for count in [0, 56, 57, 10_000] {
            let mut hashed =
                Vec::from_iter((0..count).map(|id| u64::from(hash(id)) << 32 | u64::from(id)));
            hashed.sort_unstable();
            let (mut index, mut grown) = (KeyIndex::from_sorted(&hashed), KeyIndex::default());
            (0..count).for_each(|id| grown.insert(hash(id), id, hash, drop));
            assert!(buckets(&index) <= buckets(&grown), "{count} keys");
            (count..3 * count).for_each(|id| index.insert(hash(id), id, hash, drop));
            assert!((0..3 * count).all(|id| index.find(hash(id), |it| *it == id).is_some()));
            assert!(index.tables.iter().all(|table| table.ids.num_buckets() <= BUCKETS_MAX));
        }
    }

    #[test]
    fn equal_hashes_are_all_kept() {
        let mut index = KeyIndex::default();
        (0..1_000).for_each(|id| index.insert(7, id, |_| 7, drop));
        assert_eq!(index.candidates(7).count(), 1_000);
        let index = KeyIndex::from_sorted(&Vec::from_iter((0..1_000).map(|id| 7 << 32 | id)));
        assert_eq!(index.candidates(7).count(), 1_000);
    }
}
