//! The cache entries of a group: packed records in a slab, and two indexes of their ids (docs/adr/0008).
//!
//! Ids are local to a replica: nothing that is replicated depends on them. The first index hashes by the 4-byte key
//! hash that touches carry, so a touch finds its keys by one probe.
//!
//! The second has the keys in an order that is the same on every replica (`places.rs`).
//!
//! A cache entry (`cache_entry.rs`, `shape.rs`, `edited.rs`) is packed (`packed.rs`) into a cell of the slab (`slab.rs`).
//! `entry_data.rs` has the data that lies outside the cells. `key_index.rs` is the first index, and `bucket_set.rs` is
//! a compact ordered set. `totals.rs` counts the entries, `entry_sizes.rs` tracks the largest one, and `idle_clock.rs` the
//! last uses.

pub(super) mod bucket_set;
pub(super) mod bulk_load;
mod cache_entry;
pub(super) mod edited;
mod entry_data;
pub(super) mod entry_sizes;
mod idle_clock;
mod key_index;
pub(super) mod packed;
mod places;
pub(super) mod relocate;
pub mod shape;
pub(super) mod slab;
mod totals;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

pub use self::cache_entry::{Entry, EntryParts, EntryRef, NEVER, hash_key};
pub use self::entry_data::ValueBytes;
use self::entry_data::{EntryData, SplitData};
use self::key_index::KeyIndex;
use self::places::Places;
pub(super) use self::places::position;
pub use self::places::{position_of, slot_of_position, slot_position, slot_position_last};
pub use self::shape::{Refill, Shape};
pub use self::slab::EntryId;
use self::slab::{CellClass, Slab};
use self::totals::KeyspaceTotals;
pub use self::totals::{DatabaseTotals, KeptTotals};
use super::eviction::{Link, Links};
use super::snapshot::record::EntryRecord;
use super::tiered::{TierLink, TierUsage, WeakValue};
use crate::collection::Large;
use crate::types::Database;
pub use crate::types::limits::{ENTRY_OVERHEAD_BYTES, logical_bytes};
use crate::types::slot::slot_of;

/// Bytes of key and value above which the work of changing an entry is counted.
pub const LARGE_BYTES: usize = 16 * 1024;

/// Most slab ids that one call of `verify` looks at.
const VERIFIED_MAX: EntryId = 4096;

/// Where a check of the memory continues.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VerifyCursor {
    pub entry: EntryId,
    /// The place in that entry's large collection.
    within: u64,
}

impl From<EntryId> for VerifyCursor {
    fn from(entry: EntryId) -> Self {
        VerifyCursor { entry, within: 0 }
    }
}

/// The cache entries of a group.
#[derive(Debug)]
pub struct Keyspace {
    seed: u64,
    slab: Slab,
    index: KeyIndex,
    places: Places,
    totals: KeyspaceTotals,
    /// Cells freed since `take_freed`.
    freed: usize,
    tier: Option<Box<TierLink>>,
}

#[inline(always)]
fn entry_at(slab: &Slab, seed: u64, id: EntryId) -> EntryRef<'_> {
    packed::read(slab.peek(id).expect("ids of held entries only"), seed)
}

impl Keyspace {
    /// An empty keyspace whose key hash has this seed.
    pub fn new(seed: u64) -> Self {
        Keyspace {
            seed,
            slab: Slab::default(),
            index: KeyIndex::default(),
            places: Places::default(),
            totals: KeyspaceTotals::default(),
            freed: 0,
            tier: None,
        }
    }

    /// Makes the spillable values that are stored from now on tiered.
    pub fn set_tier(&mut self, usage: Arc<TierUsage>) {
        self.tier = Some(Box::new(TierLink::new(usage)));
    }

    #[inline]
    pub(super) fn tier(&self) -> Option<&TierLink> {
        self.tier.as_deref()
    }

    /// The tiered values that were created since the last call.
    pub fn take_new_values(&mut self) -> Vec<WeakValue> {
        self.tier().map_or_else(Vec::new, TierLink::take_new_values)
    }

    /// Moves all entries out. The seed, the tier and the idle clock stay.
    pub fn take_entries(&mut self) -> Keyspace {
        let mut empty = Keyspace { tier: self.tier.take(), ..Keyspace::new(self.seed) };
        empty.slab.clock = std::mem::take(&mut self.slab.clock);
        std::mem::replace(self, empty)
    }

    /// Inserts an entry of the result of `take_entries` again, with its idle time. Its link is the default.
    pub fn take_back(&mut self, taken: &Keyspace, id: EntryId) -> EntryId {
        let to = self.insert(&taken.get(id));
        self.slab.stamp(to).store(taken.slab.stamp(id).load(Relaxed), Relaxed);
        to
    }

    /// The bytes that compression saves.
    pub fn saved_bytes(&self) -> u64 {
        self.totals.saved_bytes
    }

    /// Seed of the key hash.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub fn len(&self) -> usize {
        self.places.len()
    }

    pub fn is_empty(&self) -> bool {
        self.places.len() == 0
    }

    /// Logical bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.totals.bytes
    }

    /// The number of locks, and their logical bytes.
    pub fn locks(&self) -> (usize, u64) {
        self.totals.locks
    }

    /// Makes a copy of some keys of `whole` count all of its locks, so that both refuse the same new one.
    pub fn count_locks_of(&mut self, whole: &Keyspace) {
        self.totals.locks = whole.totals.locks;
    }

    /// Logical bytes that a volatile policy may evict.
    pub fn volatile_bytes(&self) -> u64 {
        self.totals.volatile_bytes
    }

    /// The sum of `EntryRef::unspillable_bytes`.
    #[inline]
    pub fn unspillable_bytes(&self) -> u64 {
        self.totals.bytes - self.totals.spillable_bytes
    }

    /// The sum of `EntryRef::unspillable_bytes` over the entries that a volatile policy may evict.
    pub fn volatile_unspillable_bytes(&self) -> u64 {
        self.totals.volatile_bytes - self.totals.volatile_spillable_bytes
    }

    #[inline]
    pub fn kept(&self) -> KeptTotals {
        self.totals.kept
    }

    /// Logical bytes of the largest entry that is not kept; 0 if all are small.
    pub fn largest_unkept_bytes(&self) -> u64 {
        self.totals.unkept_sizes.largest()
    }

    /// Entries of more than `LARGE_BYTES`.
    pub fn large(&self) -> usize {
        self.totals.large
    }

    /// Logical bytes of the largest entry; 0 if all are small.
    pub fn largest_bytes(&self) -> u64 {
        self.totals.sizes.largest()
    }

    pub fn totals(&self, database: Database) -> &DatabaseTotals {
        &self.totals.databases[usize::from(database.number())]
    }

    /// Whether no other database has an entry.
    pub fn holds_only(&self, database: Database) -> bool {
        self.totals(database).keys == self.places.len()
    }

    /// Bytes of the slab's pages, without the data of large entries.
    #[cfg(test)]
    pub fn slab_bytes(&self) -> usize {
        self.slab.bytes()
    }

    /// The 4-byte seeded hash of a key, as touches carry it.
    #[inline]
    pub fn hash_of(&self, key: &[u8]) -> u32 {
        hash_key(key, self.seed)
    }

    /// Finds a key, whose hash must be `hash_of(key)`.
    #[inline]
    pub fn find(&self, hash: u32, key: &[u8]) -> Option<EntryId> {
        let same = |id: &EntryId| self.slab.peek(*id).is_some_and(|cell| packed::key(cell) == key);
        self.index.find(hash, same)
    }

    /// Loads an entry's cell into the processor's cache.
    #[inline]
    pub fn prefetch(&self, id: EntryId) {
        self.slab.prefetch(id);
    }

    /// The first entry that `find` would compare with a key of this hash. Reads the index alone.
    #[inline]
    pub fn candidate(&self, hash: u32) -> Option<EntryId> {
        self.index.find(hash, |_| true)
    }

    /// Collects the entries whose key has this hash, oldest version first: the index's own order
    /// is not the same on every replica.
    pub fn find_hash(&self, hash: u32, found: &mut Vec<EntryId>) {
        found.clear();
        let has = |id: &EntryId| self.get(*id).hash() == hash;
        found.extend(self.index.candidates(hash).filter(has));
        if found.len() > 1 {
            // Within a slot no two entries have one version, unless a follower's source is faulty.
            found.sort_unstable_by_key(|id| {
                let entry = self.get(*id);
                (entry.version, slot_of(entry.key()), entry.key())
            });
        }
    }

    /// Ends an entry's idle time. A new entry needs no mark.
    #[inline(always)]
    pub fn mark_used(&self, id: EntryId) {
        self.slab.clock.mark(self.slab.stamp(id));
    }

    pub fn mark_all_used(&self) {
        self.slab.clock.mark_all();
    }

    /// A lower bound of the seconds since an entry's last mark.
    pub fn idle_s(&self, id: EntryId) -> u32 {
        self.slab.clock.idle_s(self.slab.stamp(id))
    }

    pub fn tick_idle_clock(&self) {
        self.slab.tick();
    }

    /// Panics if the id is free.
    #[inline(always)]
    pub fn get(&self, id: EntryId) -> EntryRef<'_> {
        entry_at(&self.slab, self.seed, id)
    }

    /// `EntryRef::is_kept`. For a flat string it reads one byte.
    #[inline(always)]
    pub fn is_kept(&self, id: EntryId) -> bool {
        let (cell, _) = self.slab.peek(id).expect("ids of held entries only");
        packed::is_kept(cell).unwrap_or_else(|| self.get(id).is_kept())
    }

    #[inline]
    pub fn peek(&self, id: EntryId) -> Option<EntryRef<'_>> {
        self.slab.peek(id).map(|cell| packed::read(cell, self.seed))
    }

    /// Every entry's id is below this one. Many ids below it are free.
    pub fn ids_end(&self) -> EntryId {
        self.slab.ids_end()
    }

    /// All entries, in an order that differs between replicas.
    pub fn entries(&self) -> impl Iterator<Item = (EntryId, EntryRef<'_>)> {
        (0..self.ids_end()).filter_map(|id| Some((id, self.peek(id)?)))
    }

    /// Entries at positions from `first` to `last`, in order. The order within a position differs between replicas.
    pub fn walk(&self, first: u32, last: u32) -> impl Iterator<Item = (u32, EntryRef<'_>)> {
        self.walk_in(|_| true, first, last)
    }

    /// Entry ids at positions from `first` to `last`, in order. The order within a position differs between replicas.
    pub fn places(&self, first: u32, last: u32) -> impl Iterator<Item = (u32, EntryId)> {
        self.places_in(|_| true, first, last)
    }

    /// The `places` of the databases that `is_wanted` accepts. The keys of the others cost nothing.
    pub fn places_in(
        &self,
        is_wanted: impl Fn(Database) -> bool,
        first: u32,
        last: u32,
    ) -> impl Iterator<Item = (u32, EntryId)> {
        self.build_places();
        self.places.range(is_wanted, first, last)
    }

    /// The `walk` of the databases that `is_wanted` accepts.
    pub fn walk_in(
        &self,
        is_wanted: impl Fn(Database) -> bool,
        first: u32,
        last: u32,
    ) -> impl Iterator<Item = (u32, EntryRef<'_>)> {
        self.places_in(is_wanted, first, last).map(|(position, id)| (position, self.get(id)))
    }

    /// Creates an entry from a snapshot record.
    pub fn make_from_record(&self, record: &EntryRecord) -> Entry {
        let refill = record.refill.map(|refill| refill.to_bytes());
        let rest = refill.as_ref().map_or(&[][..], |refill| &refill[..]);
        let entry = Entry::of_stored(self.seed, record.parts(), rest, record.shape);
        self.tier().and_then(|tier| entry.view().to_tiered(tier)).unwrap_or(entry)
    }

    /// Copies key and value into an entry that does not keep the batch's buffer alive.
    pub fn make(&self, parts: EntryParts<'_>) -> Entry {
        self.make_joined(parts, &[])
    }

    /// Clones an entry with another deadline and version.
    pub fn clone_with_deadline(&self, id: EntryId, deadline_ms: u64, version: u64) -> Entry {
        EntryRef { deadline_ms, version, ..self.get(id) }.to_entry()
    }

    /// Copies key and value, with `rest` appended to the value, into an entry that does not keep the batch's buffer alive.
    pub fn make_joined(&self, parts: EntryParts<'_>, rest: &[&[u8]]) -> Entry {
        Entry::new(self.seed, parts, rest)
    }

    /// Detects corrupted memory: checks the hashes of entries from a cursor on, up to `bytes_max` bytes or
    /// `VERIFIED_MAX` ids. Returns the cursor to continue with, `None` after the last.
    ///
    /// # Errors
    /// The first corrupted entry.
    pub fn verify(
        &self,
        from: VerifyCursor,
        bytes_max: usize,
    ) -> Result<Option<VerifyCursor>, EntryId> {
        let (first, end, mut bytes) = (from.entry, self.ids_end(), 0);
        for id in first..end {
            if bytes >= bytes_max || id - first >= VERIFIED_MAX {
                return Ok(Some(id.into()));
            }
            let Some(entry) = self.peek(id) else { continue };
            if !entry.is_intact(self.seed) {
                return Err(id);
            }
            if let Some(tree) = entry.tree() {
                let within = if id == first { from.within } else { 0 };
                if let Some(within) = tree.verify(within, bytes_max - bytes).map_err(|_| id)? {
                    return Ok(Some(VerifyCursor { entry: id, within }));
                }
            }
            bytes += entry.resident_bytes();
        }
        Ok(None)
    }

    /// For tests: flips bits of an entry's last byte, as faulty memory does.
    #[cfg(any(test, feature = "testing"))]
    pub fn damage(&mut self, id: EntryId, bits: u8) {
        let entry = self.get(id).to_entry();
        let mut data = entry.view().joined(&entry.view().stored_bytes(), None);
        if let Some(last) = data.last_mut() {
            *last ^= bits;
        }
        packed::write(
            self.slab.cell_mut(id),
            &EntryRef { data: &data, shared: None, ..entry.view() },
        );
    }

    #[inline]
    fn class_for(&self, entry: &EntryRef<'_>) -> CellClass {
        // Cells with a handle are small, so they use nearly all ids of a page.
        if self.slab.is_short_of_ids() { packed::WITH_HANDLE } else { packed::class_for(entry) }
    }

    #[inline(always)]
    fn write_cell(&mut self, id: EntryId, entry: &EntryRef<'_>) {
        packed::write(self.slab.cell_mut(id), entry);
        if self.tier.is_some() && entry.is_spillable() {
            self.make_tiered(id);
        }
    }

    #[inline(never)]
    fn make_tiered(&mut self, id: EntryId) {
        if let Some(entry) = self.tier().and_then(|tier| self.get(id).to_tiered(tier)) {
            packed::write(self.slab.cell_mut(id), &entry.view());
        }
    }

    /// The key must be absent. The entry's link is the default.
    pub fn insert(&mut self, entry: &EntryRef<'_>) -> EntryId {
        let hash = entry.hash();
        debug_assert!(self.find(hash, entry.key()).is_none(), "key is held already");
        let id = self.store(entry, hash);
        let hash_of = |id| entry_at(&self.slab, self.seed, id).hash();
        self.index.insert(hash, id, hash_of, |id| self.slab.prefetch(id));
        id
    }

    /// Replaces an entry with another of the same key, which takes over its link. Returns its id: an entry of another
    /// size gets a new one.
    #[must_use]
    pub fn replace(&mut self, id: EntryId, entry: &EntryRef<'_>) -> EntryId {
        let old = entry_at(&self.slab, self.seed, id);
        let counted = |entry: &EntryRef<'_>| {
            (entry.data.len(), entry.deadline_ms, entry.shape(), entry.is_kept_string)
        };
        if counted(&old) != counted(entry) || !old.is_plain_inline() || !entry.is_plain_inline() {
            self.totals.count(&old, -1);
            self.totals.count(entry, 1);
        }
        let class = self.class_for(entry);
        if packed::fits(class, self.slab.class_of(id)) {
            self.write_cell(id, entry);
            return id;
        }
        let (to, old_link) = (self.slab.allocate(class), self.link(id));
        self.write_cell(to, entry);
        self.update_link(to, |link| *link = old_link);
        self.slab.free(id);
        self.freed += 1;
        self.index_again(id, to);
        to
    }

    /// Passes an entry's large collection through `change`, which also returns the new version. The keyspace keeps no
    /// clone meanwhile, so no page is copied for its sake. `is_kept` is the new flag of a paged string.
    pub fn change_tree(
        &mut self,
        id: EntryId,
        is_kept: bool,
        change: impl FnOnce(Large) -> (Large, u64),
    ) -> Entry {
        let old = entry_at(&self.slab, self.seed, id);
        let deadline_ms = old.deadline_ms;
        self.totals.count(&old, -1);
        let Some(EntryData::Split(SplitData::Tree { key, tree })) =
            self.slab.cell_mut(id).1.map(std::mem::take)
        else {
            unreachable!("the caller found a tree")
        };
        let (tree, version) = change(tree);
        let entry =
            Entry::of_shared_key(self.seed, key, tree, deadline_ms, version).with_kept(is_kept);
        self.totals.count(&entry.view(), 1);
        packed::write(self.slab.cell_mut(id), &entry.view());
        entry
    }

    pub fn remove(&mut self, id: EntryId) {
        let old = entry_at(&self.slab, self.seed, id);
        let hash = old.hash();
        self.totals.count(&old, -1);
        self.places.remove(old.key(), hash, id);
        self.index.remove(hash, id, |id| entry_at(&self.slab, self.seed, id).hash());
        self.slab.free(id);
        self.freed += 1;
    }

    /// The number of holes that changes have left since the last call.
    pub fn take_freed(&mut self) -> usize {
        std::mem::take(&mut self.freed)
    }

    /// An entry to pass to `move_entry`, while there are many holes.
    pub fn next_move(&mut self) -> Option<EntryId> {
        self.slab.next_move()
    }

    /// Moves an entry with its link into a hole, and returns its new id.
    pub fn move_entry(&mut self, id: EntryId) -> EntryId {
        let to = self.slab.move_cell(id);
        self.index_again(id, to);
        to
    }

    fn index_again(&mut self, from: EntryId, to: EntryId) {
        let entry = entry_at(&self.slab, self.seed, to);
        let hash = entry.hash();
        self.index.replace(hash, from, to);
        self.places.remove(entry.key(), hash, from);
        self.places.insert(entry.key(), hash, to);
    }
}

impl Links for Keyspace {
    #[inline(always)]
    fn link(&self, id: EntryId) -> Link {
        packed::link(self.slab.peek(id).expect("ids of held entries only").0)
    }

    #[inline(always)]
    fn update_link(&mut self, id: EntryId, change: impl FnOnce(&mut Link)) {
        let (cell, _) = self.slab.cell_mut(id);
        let mut link = packed::link(cell);
        change(&mut link);
        packed::set_link(cell, link);
    }
}
