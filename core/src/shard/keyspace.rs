//! The cache entries of a group: a slab of entries in chunks, and an index from key to slab id.
//!
//! Slab ids are local to a replica: nothing that is replicated depends on them. The index hashes by
//! the 4-byte key hash that touches carry, so a touch finds its keys by one probe.
//!
//! A second index has the keys in an order that is the same on every replica: by slot, then by the
//! highest bits of the hash. Scans walk it, and slots find their keys (docs/adr/0008).

use std::collections::BTreeSet;

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use super::shape::{Refill, Shape};
use super::snapshot_record::EntryRecord;
use crate::types::database::{DATABASES, client_key, split_stored_key};
pub use crate::types::limits::{ENTRY_OVERHEAD_BYTES, logical_bytes};
use crate::types::slot::slot_of;
use crate::types::{Database, Slot, ValueKind};

/// Index of a cache entry in this replica's slab.
pub type EntryId = u32;

/// Deadline of an entry that never expires.
pub const NEVER: u64 = u64::MAX;

/// Bytes of key and value above which the work of changing an entry is counted.
pub const LARGE_BYTES: usize = 16 * 1024;

/// Most slab ids that one call of `verify` looks at.
const VERIFIED_MAX: EntryId = 1024;

/// Entries in one chunk of the slab: growing never moves entries.
const CHUNK: usize = 4096;

/// Hash tables of the index. A table that grows moves all its elements. Many small tables grow one at a time, so no
/// single insert takes milliseconds.
const TABLES: usize = 64;

/// A cache entry.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Key and value, copied out of the batch into one allocation of their own.
    pub data: Bytes,
    /// When it expires, log time in milliseconds; `NEVER` if it does not.
    pub deadline_ms: u64,
    /// Version of the last write.
    pub version: u64,
    /// Hash of `data` when the entry was created. It goes into the digest, and detects corrupted memory.
    data_hash: u64,
    hash: u32,
    key_len: u16,
    pub kind: ValueKind,
    shape: Shape,
}

impl Entry {
    pub fn shape(&self) -> Shape {
        self.shape
    }

    pub fn is_lock(&self) -> bool {
        self.shape == Shape::Lock
    }

    /// The hash of its key.
    pub fn hash(&self) -> u32 {
        self.hash
    }

    /// The hash of key and value when the entry was created.
    pub fn data_hash(&self) -> u64 {
        self.data_hash
    }

    /// The data of a `Shape::Filled` entry must end with a `Refill`.
    pub fn with_shape(self, shape: Shape) -> Self {
        Entry { shape, ..self }
    }

    pub fn with_deadline(self, deadline_ms: u64) -> Self {
        Entry { deadline_ms, ..self }
    }

    /// The fill metadata, if the entry was written by a fill.
    pub fn refill(&self) -> Option<Refill> {
        let end = self.value_end();
        if self.shape == Shape::Filled { Refill::from_bytes(&self.data[end..]) } else { None }
    }

    fn value_end(&self) -> usize {
        match self.shape {
            Shape::Plain | Shape::Lock => self.data.len(),
            Shape::Filled => self.data.len() - Refill::BYTES,
        }
    }

    /// The stored key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        &self.data[..usize::from(self.key_len)]
    }

    #[inline]
    pub fn database(&self) -> Database {
        Database::of(self.key())
    }

    /// The value: a cheap handle on the entry's allocation, which lives as long as the handle.
    pub fn value(&self) -> Bytes {
        self.data.slice(usize::from(self.key_len)..self.value_end())
    }

    /// The value, borrowed.
    pub fn value_bytes(&self) -> &[u8] {
        &self.data[usize::from(self.key_len)..self.value_end()]
    }

    pub fn value_len(&self) -> usize {
        self.value_end() - usize::from(self.key_len)
    }

    /// Logical bytes, as the shard's limit counts them.
    #[inline]
    pub fn bytes(&self) -> u64 {
        logical_bytes(self.client_bytes())
    }

    /// Bytes of `data` without the prefix of the stored key.
    #[inline]
    fn client_bytes(&self) -> usize {
        self.data.len() - usize::from(self.key_len) + client_key(self.key()).len()
    }

    /// Whether it is alive at this log time (INV-4: at its deadline it is gone).
    pub fn is_alive(&self, log_time_ms: u64) -> bool {
        self.deadline_ms > log_time_ms
    }
}

/// The input for creating an entry.
#[derive(Clone, Copy, Debug)]
pub struct EntryParts<'a> {
    /// The key, at most `u16::MAX` bytes.
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub kind: ValueKind,
    /// When it expires, log time in milliseconds.
    pub deadline_ms: u64,
    /// Version of the write.
    pub version: u64,
}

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
pub fn position_of(entry: &Entry) -> u32 {
    slot_position(slot_of(entry.key())) | (entry.hash >> (32 - POSITION_HASH_BITS))
}

/// Position in the higher half, slab id in the lower. Only the higher half is the same on every replica, so entries
/// that share a position are always returned together.
fn placed(entry: &Entry, id: EntryId) -> u64 {
    u64::from(position_of(entry)) << 32 | u64::from(id)
}

#[inline]
fn is_large(entry: &Entry) -> bool {
    entry.data.len() > LARGE_BYTES && entry.client_bytes() > LARGE_BYTES
}

/// Hashes data that begins with a stored key of `key_len` bytes. The database changes the seed, and the prefix is left
/// out.
#[inline]
fn hash_data(data: &[u8], key_len: usize, seed: u64) -> u64 {
    let (database, key) = split_stored_key(&data[..key_len]);
    xxh3_64_with_seed(&data[key_len - key.len()..], seed_of(database, seed))
}

#[inline]
fn seed_of(database: Database, seed: u64) -> u64 {
    seed.wrapping_add(database.number().into())
}

/// Totals over the entries of one database, expired ones included.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DatabaseTotals {
    pub keys: usize,
    pub keys_with_deadline: usize,
    /// The sum of these deadlines, log time.
    pub deadlines_ms: u128,
}

impl DatabaseTotals {
    fn add(&mut self, deadline_ms: u64) {
        self.keys += 1;
        if deadline_ms != NEVER {
            self.keys_with_deadline += 1;
            self.deadlines_ms += u128::from(deadline_ms);
        }
    }

    fn remove(&mut self, deadline_ms: u64) {
        self.keys -= 1;
        if deadline_ms != NEVER {
            self.keys_with_deadline -= 1;
            self.deadlines_ms -= u128::from(deadline_ms);
        }
    }
}

/// The cache entries of a group.
#[derive(Debug)]
pub struct Keyspace {
    seed: u64,
    chunks: Vec<Vec<Option<Entry>>>,
    free: Vec<EntryId>,
    /// By the highest bits of the key hash.
    index: [HashTable<EntryId>; TABLES],
    /// Invariant: `placed` of every entry.
    places: BTreeSet<u64>,
    len: usize,
    /// Invariant: the sum of `Entry::bytes` over all entries.
    bytes: u64,
    /// Invariant: how many entries are locks, and the sum of their bytes.
    locks: (usize, u64),
    /// Invariant: how many entries have more than `LARGE_BYTES` of key and value.
    large: usize,
    /// Invariant: the totals of each database, by its number.
    databases: Box<[DatabaseTotals; DATABASES]>,
}

/// Spreads a 4-byte key hash over the 64 bits the index uses (it takes the highest 7 and the lowest).
fn spread(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

fn table(hash: u32) -> usize {
    hash as usize >> (32 - TABLES.ilog2())
}

#[inline]
fn slot(chunks: &[Vec<Option<Entry>>], id: EntryId) -> Option<&Entry> {
    chunks.get(id as usize / CHUNK)?.get(id as usize % CHUNK)?.as_ref()
}

impl Keyspace {
    /// An empty keyspace whose key hash has this seed.
    pub fn new(seed: u64) -> Self {
        Keyspace {
            seed,
            chunks: Vec::new(),
            free: Vec::new(),
            index: std::array::from_fn(|_| HashTable::new()),
            places: BTreeSet::new(),
            len: 0,
            bytes: 0,
            locks: (0, 0),
            large: 0,
            databases: Box::default(),
        }
    }

    /// Seed of the key hash.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Logical bytes of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of locks, and their logical bytes.
    pub fn locks(&self) -> (usize, u64) {
        self.locks
    }

    /// Entries of more than `LARGE_BYTES`.
    pub fn large(&self) -> usize {
        self.large
    }

    pub fn totals(&self, database: Database) -> &DatabaseTotals {
        &self.databases[usize::from(database.number())]
    }

    /// Whether no other database has an entry.
    pub fn holds_only(&self, database: Database) -> bool {
        self.totals(database).keys == self.len
    }

    fn totals_of(&mut self, entry: &Entry) -> &mut DatabaseTotals {
        &mut self.databases[usize::from(entry.database().number())]
    }

    #[inline]
    fn on_insert(&mut self, entry: &Entry) {
        if entry.is_lock() {
            self.locks = (self.locks.0 + 1, self.locks.1 + entry.bytes());
        }
        self.large += usize::from(is_large(entry));
    }

    #[inline]
    fn on_remove(&mut self, entry: &Entry) {
        if entry.is_lock() {
            self.locks = (self.locks.0 - 1, self.locks.1 - entry.bytes());
        }
        self.large -= usize::from(is_large(entry));
    }

    /// The 4-byte seeded hash of a key, as touches carry it.
    pub fn hash_of(&self, key: &[u8]) -> u32 {
        let (database, key) = split_stored_key(key);
        xxh3_64_with_seed(key, seed_of(database, self.seed)) as u32
    }

    /// Finds a key, whose hash must be `hash_of(key)`.
    pub fn find(&self, hash: u32, key: &[u8]) -> Option<EntryId> {
        let same = |id: &EntryId| self.peek(*id).is_some_and(|e| e.hash == hash && e.key() == key);
        self.index[table(hash)].find(spread(hash), same).copied()
    }

    /// The first entry that `find` would compare with a key of this hash. Reads the index alone.
    #[inline]
    pub fn candidate(&self, hash: u32) -> Option<EntryId> {
        self.index[table(hash)].find(spread(hash), |_| true).copied()
    }

    /// Collects the entries whose key has this hash, oldest version first: the index's own order
    /// is not the same on every replica.
    pub fn find_hash(&self, hash: u32, found: &mut Vec<EntryId>) {
        found.clear();
        let has = |id: &EntryId| self.get(*id).hash == hash;
        found.extend(self.index[table(hash)].iter_hash(spread(hash)).copied().filter(has));
        if found.len() > 1 {
            // Within a slot no two entries have one version.
            found.sort_unstable_by_key(|id| (self.get(*id).version, slot_of(self.get(*id).key())));
        }
    }

    /// Panics if the id is free.
    #[inline]
    pub fn get(&self, id: EntryId) -> &Entry {
        self.peek(id).expect("ids of held entries only")
    }

    #[inline]
    pub fn peek(&self, id: EntryId) -> Option<&Entry> {
        slot(&self.chunks, id)
    }

    /// First id that was never used: every entry's id is below.
    pub fn ids_end(&self) -> EntryId {
        match self.chunks.last() {
            Some(last) => ((self.chunks.len() - 1) * CHUNK + last.len()) as EntryId,
            None => 0,
        }
    }

    /// The id that the next `insert` will use.
    pub fn next_id(&self) -> EntryId {
        self.free.last().copied().unwrap_or_else(|| self.ids_end())
    }

    /// Entries at positions from `first` to `last`, in order. The order within a position differs between replicas.
    pub fn walk(&self, first: u32, last: u32) -> impl Iterator<Item = (u32, &Entry)> {
        self.places(first, last).map(|(position, id)| (position, self.get(id)))
    }

    /// As `walk`, with slab ids in place of entries.
    pub fn places(&self, first: u32, last: u32) -> impl Iterator<Item = (u32, EntryId)> {
        let range = u64::from(first) << 32..=u64::from(last) << 32 | u64::from(u32::MAX);
        // An empty range must not panic.
        let range = if first <= last { Some(self.places.range(range)) } else { None };
        range.into_iter().flatten().map(|place| ((place >> 32) as u32, *place as EntryId))
    }

    /// Creates an entry from a snapshot record.
    pub fn make_from_record(&self, record: &EntryRecord) -> Entry {
        let refill = record.refill.map(|refill| refill.to_bytes());
        let rest = refill.as_ref().map_or(&[][..], |refill| &refill[..]);
        self.make_joined(record.parts(), &[rest]).with_shape(record.shape)
    }

    /// Copies key and value into an entry that does not keep the batch's buffer alive.
    pub fn make(&self, parts: EntryParts<'_>) -> Entry {
        self.make_joined(parts, &[])
    }

    /// Clones an entry with another deadline and version. Key and value are shared.
    pub fn clone_with_deadline(&self, id: EntryId, deadline_ms: u64, version: u64) -> Entry {
        Entry { deadline_ms, version, ..self.get(id).clone() }
    }

    /// As `make`, with `rest` appended to the value.
    pub fn make_joined(&self, parts: EntryParts<'_>, rest: &[&[u8]]) -> Entry {
        self.make_hashed(self.hash_of(parts.key), parts, rest)
    }

    /// As `make_joined`, for a caller that has `hash_of(parts.key)` already.
    pub fn make_hashed(&self, hash: u32, parts: EntryParts<'_>, rest: &[&[u8]]) -> Entry {
        let key_len =
            u16::try_from(parts.key.len()).expect("key length was checked at the front end");
        let rest_len: usize = rest.iter().map(|piece| piece.len()).sum();
        let mut data = Vec::with_capacity(parts.key.len() + parts.value.len() + rest_len);
        data.extend_from_slice(parts.key);
        data.extend_from_slice(parts.value);
        rest.iter().for_each(|piece| data.extend_from_slice(piece));
        Entry {
            data_hash: hash_data(&data, parts.key.len(), self.seed),
            data: data.into(),
            deadline_ms: parts.deadline_ms,
            version: parts.version,
            hash,
            key_len,
            kind: parts.kind,
            shape: Shape::Plain,
        }
    }

    /// Detects corrupted memory: checks the hashes of entries from `first` on, up to `bytes_max` bytes or
    /// `VERIFIED_MAX` ids. Returns the id to continue with, `None` after the last.
    ///
    /// # Errors
    /// The first corrupted entry.
    pub fn verify(&self, first: EntryId, bytes_max: usize) -> Result<Option<EntryId>, EntryId> {
        let (end, mut bytes) = (self.ids_end(), 0);
        for id in first..end {
            if bytes >= bytes_max || id - first >= VERIFIED_MAX {
                return Ok(Some(id));
            }
            let Some(entry) = self.peek(id) else { continue };
            if hash_data(&entry.data, entry.key_len.into(), self.seed) != entry.data_hash {
                return Err(id);
            }
            bytes += entry.data.len();
        }
        Ok(None)
    }

    /// For tests: flips a bit of an entry, as faulty memory does.
    #[cfg(feature = "testing")]
    pub fn damage(&mut self, id: EntryId) {
        let place = self.chunks[id as usize / CHUNK][id as usize % CHUNK].as_mut();
        let entry = place.expect("ids of held entries only");
        let mut data = entry.data.to_vec();
        if let Some(last) = data.last_mut() {
            *last ^= 1;
        }
        entry.data = data.into();
    }

    /// The key must be absent.
    pub fn insert(&mut self, entry: Entry) -> EntryId {
        debug_assert!(self.find(entry.hash, entry.key()).is_none(), "key is held already");
        self.bytes += entry.bytes();
        self.len += 1;
        self.totals_of(&entry).add(entry.deadline_ms);
        self.on_insert(&entry);
        let hash = entry.hash;
        self.places.insert(placed(&entry, self.next_id()));
        let id = match self.free.pop() {
            Some(id) => {
                self.chunks[id as usize / CHUNK][id as usize % CHUNK] = Some(entry);
                id
            }
            None => self.append(entry),
        };
        let chunks = &self.chunks;
        let rehash = |id: &EntryId| spread(slot(chunks, *id).expect("indexed ids are held").hash);
        self.index[table(hash)].insert_unique(spread(hash), id, rehash);
        id
    }

    fn append(&mut self, entry: Entry) -> EntryId {
        let id = self.ids_end();
        assert!(id < EntryId::MAX, "the byte limit keeps entries below 2^32");
        if self.chunks.last().is_none_or(|last| last.len() == CHUNK) {
            self.chunks.push(Vec::with_capacity(CHUNK));
        }
        self.chunks.last_mut().expect("pushed above").push(Some(entry));
        id
    }

    /// Replaces an entry with another of the same key, and returns the old one.
    pub fn replace(&mut self, id: EntryId, entry: Entry) -> Entry {
        let (added, deadline_ms) = (entry.bytes(), entry.deadline_ms);
        self.on_insert(&entry);
        let place = self.chunks[id as usize / CHUNK][id as usize % CHUNK].as_mut();
        let old = std::mem::replace(place.expect("ids of held entries only"), entry);
        self.bytes = self.bytes - old.bytes() + added;
        if deadline_ms != old.deadline_ms {
            let totals = self.totals_of(&old);
            totals.remove(old.deadline_ms);
            totals.add(deadline_ms);
        }
        self.on_remove(&old);
        old
    }

    pub fn remove(&mut self, id: EntryId) -> Entry {
        let place = &mut self.chunks[id as usize / CHUNK][id as usize % CHUNK];
        let old = place.take().expect("ids of held entries only");
        self.index[table(old.hash)]
            .find_entry(spread(old.hash), |other| *other == id)
            .expect("held entries are indexed")
            .remove();
        let indexed = self.places.remove(&placed(&old, id));
        debug_assert!(indexed, "held entries have a place");
        self.free.push(id);
        self.len -= 1;
        self.totals_of(&old).remove(old.deadline_ms);
        self.bytes -= old.bytes();
        self.on_remove(&old);
        old
    }
}
