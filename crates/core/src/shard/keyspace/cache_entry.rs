//! A cache entry, owned (`Entry`) and borrowed (`EntryRef`), and its hashes.
//!
//! A value has stored bytes, which may be compressed, and plain bytes, which clients see. Lengths, hashes and
//! `stored_value` never read the disk tier. The other accessors block on it, unless the value is pinned and loaded.

use std::sync::Arc;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::entry_data::{EntryData, SplitData, ValueBytes};
use super::shape::{Refill, Shape};
use crate::collection::{CollectionRef, FieldDeadlines, Large, PagedString, StringValue};
use crate::shard::tiered::{SPILLED_BYTES_MIN, StoredValue, TierLink, TieredValue, ValueSource};
use crate::types::database::{client_key, split_stored_key};
use crate::types::limits::logical_bytes;
use crate::types::{Database, ValueKind, compression};

/// Deadline of an entry that never expires.
pub const NEVER: u64 = u64::MAX;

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
    /// See `EntryRef::is_kept_string`.
    pub is_kept: bool,
}

impl<'a> EntryParts<'a> {
    pub fn not_kept(
        key: &'a [u8],
        value: &'a [u8],
        kind: ValueKind,
        deadline_ms: u64,
        version: u64,
    ) -> Self {
        EntryParts { key, value, kind, deadline_ms, version, is_kept: false }
    }
}

/// A cache entry outside a keyspace.
#[derive(Clone, Debug)]
pub struct Entry {
    data: EntryData,
    /// When it expires, log time in milliseconds; `NEVER` if it does not.
    pub deadline_ms: u64,
    /// Version of the last write.
    pub version: u64,
    hashes: Hashes,
    key_len: u16,
    pub kind: ValueKind,
    shape: Shape,
    is_kept_string: bool,
}

impl Entry {
    /// Copies key, value and `rest`, so that the entry does not keep the batch's buffer alive.
    pub(in crate::shard) fn new(seed: u64, parts: EntryParts<'_>, rest: &[&[u8]]) -> Self {
        let rest_len: usize = rest.iter().map(|piece| piece.len()).sum();
        let mut data = Vec::with_capacity(parts.key.len() + parts.value.len() + rest_len);
        data.extend_from_slice(parts.key);
        data.extend_from_slice(parts.value);
        rest.iter().for_each(|piece| data.extend_from_slice(piece));
        let EntryRef { deadline_ms, version, hashes, key_len, kind, shape, is_kept_string, .. } =
            EntryRef::new(seed, hash_key(parts.key, seed), parts, &data);
        let data = EntryData::Flat(data.into());
        Entry { data, deadline_ms, version, hashes, key_len, kind, shape, is_kept_string }
    }

    /// An entry that holds a large collection or a paged string.
    pub fn of_tree(seed: u64, key: &[u8], tree: Large, deadline_ms: u64, version: u64) -> Self {
        Self::of_shared_key(seed, key.into(), tree, deadline_ms, version)
    }

    pub(super) fn of_shared_key(
        seed: u64,
        key: Arc<[u8]>,
        tree: Large,
        deadline_ms: u64,
        version: u64,
    ) -> Self {
        let of_key = hash_data(&key, key.len(), seed);
        Entry {
            deadline_ms,
            version,
            hashes: Hashes::Known { key: of_key as u32, data: of_key ^ tree.digest() },
            key_len: u16::try_from(key.len()).expect("key length was checked at the front end"),
            kind: tree.value_kind(),
            shape: Shape::Tree,
            is_kept_string: false,
            data: EntryData::Split(SplitData::Tree { key, tree }),
        }
    }

    pub fn into_tree(self) -> Option<Large> {
        match self.data {
            EntryData::Split(SplitData::Tree { tree, .. }) => Some(tree),
            _ => None,
        }
    }

    #[inline]
    pub fn view(&self) -> EntryRef<'_> {
        let Entry { ref data, deadline_ms, version, hashes, key_len, kind, shape, is_kept_string } =
            *self;
        let (data, shared) = (data.bytes(), Some(data));
        EntryRef {
            data,
            shared,
            deadline_ms,
            version,
            hashes,
            key_len,
            kind,
            shape,
            is_kept_string,
        }
    }

    /// The data of a `Shape::Filled` entry must end with a `Refill`.
    pub fn with_shape(self, shape: Shape) -> Self {
        Entry { shape, ..self }
    }

    /// Sets the flag of a string. Other entries have none.
    pub fn with_kept(self, is_kept: bool) -> Self {
        Entry { is_kept_string: is_kept && self.view().is_string(), ..self }
    }

    pub fn with_deadline(self, deadline_ms: u64) -> Self {
        Entry { deadline_ms, ..self }
    }

    /// A filled entry with another `Refill::soft_ms`. `data_hash` must be its `hash_with_soft_ms`.
    pub(in crate::shard) fn with_soft_ms(self, soft_ms: u64, data_hash: u64) -> Self {
        let view = self.view();
        let data = match view.tiered() {
            Some(value) => EntryData::Split(SplitData::Tiered { value: value.clone(), soft_ms }),
            None => EntryData::Flat(view.joined(view.inline_value(), Some(soft_ms)).into()),
        };
        Entry { data, hashes: Hashes::Known { key: view.hash(), data: data_hash }, ..self }
    }
}

/// The hash of an entry's key, and that of its key and value when it was created.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) enum Hashes {
    Known {
        key: u32,
        data: u64,
    },
    /// A small record keeps only the low half of the data hash. The rest is computed on demand.
    Packed {
        seed: u64,
        data_low: u32,
    },
}

/// A view of a cache entry.
#[derive(Clone, Copy, Debug)]
pub struct EntryRef<'a> {
    /// The stored key, the value unless it is tiered, and the `Refill` of a filled entry.
    pub(in crate::shard) data: &'a [u8],
    /// A handle on `data`, if that has an allocation of its own.
    pub(in crate::shard) shared: Option<&'a EntryData>,
    /// When it expires, log time in milliseconds; `NEVER` if it does not.
    pub deadline_ms: u64,
    /// Version of the last write.
    pub version: u64,
    pub(in crate::shard) hashes: Hashes,
    pub(in crate::shard) key_len: u16,
    pub kind: ValueKind,
    pub(in crate::shard) shape: Shape,
    /// The replicated flag of a string that is no cache entry (`types::Keep`). Invariant: false below level 6.
    pub is_kept_string: bool,
}

impl<'a> EntryRef<'a> {
    /// A plain entry whose `data` begins with `parts.key`, which has the hash `key_hash`.
    #[inline]
    pub(in crate::shard) fn new(
        seed: u64,
        key_hash: u32,
        parts: EntryParts<'_>,
        data: &'a [u8],
    ) -> Self {
        let EntryParts { key, kind, deadline_ms, version, is_kept, .. } = parts;
        EntryRef {
            data,
            shared: None,
            deadline_ms,
            version,
            hashes: Hashes::Known { key: key_hash, data: hash_data(data, key.len(), seed) },
            key_len: u16::try_from(key.len()).expect("key length was checked at the front end"),
            kind,
            shape: Shape::Plain,
            is_kept_string: is_kept,
        }
    }

    /// Copies a small entry, and shares the data of a large one.
    pub fn to_entry(self) -> Entry {
        let EntryRef { deadline_ms, version, key_len, kind, shape, is_kept_string, .. } = self;
        let hashes = Hashes::Known { key: self.hash(), data: self.data_hash() };
        let data = self.data_handle();
        Entry { data, deadline_ms, version, hashes, key_len, kind, shape, is_kept_string }
    }

    /// Its value and deadline under another key, without a `Refill`. Copies a flat value, and shares the pages of a tree.
    pub(in crate::shard) fn renamed(self, seed: u64, key: &[u8], version: u64) -> Entry {
        let EntryRef { kind, deadline_ms, is_kept_string: is_kept, .. } = self;
        if let Some(tree) = self.tree() {
            let tree = tree.clone().with_refill(None);
            return Entry::of_tree(seed, key, tree, deadline_ms, version).with_kept(is_kept);
        }
        if self.is_edited() {
            return self.edited_as(seed, key, version, self.string_value());
        }
        let (stored, shape) = (
            self.stored_bytes(),
            if self.shape == Shape::Filled { Shape::Plain } else { self.shape },
        );
        let parts = EntryParts { key, value: &stored, kind, deadline_ms, version, is_kept };
        Entry::new(seed, parts, &[]).with_shape(shape)
    }

    pub(super) fn data_handle(&self) -> EntryData {
        self.shared.cloned().unwrap_or_else(|| EntryData::Flat(Bytes::copy_from_slice(self.data)))
    }

    #[inline]
    pub fn shape(&self) -> Shape {
        self.shape
    }

    #[inline]
    pub fn is_lock(&self) -> bool {
        self.shape == Shape::Lock
    }

    #[inline]
    pub fn is_string(&self) -> bool {
        matches!(self.shape, Shape::Plain | Shape::Filled | Shape::Edited) || self.is_paged()
    }

    /// Whether `volatile-cache-lru` never evicts it.
    #[inline]
    pub fn is_kept(&self) -> bool {
        self.is_kept_string || !self.is_string()
    }

    /// Whether it holds a string as a tree.
    #[inline]
    pub fn is_paged(&self) -> bool {
        self.tree().is_some_and(Large::is_string)
    }

    /// The chunks of its string. Replicas with a tier differ in whether an edited string has them.
    #[inline]
    pub fn paged(&self) -> Option<PagedString> {
        match self.shared? {
            EntryData::Split(SplitData::Tree { tree, .. }) => tree.clone().into_string(),
            EntryData::Split(SplitData::Tiered { value, .. }) if self.is_edited() => value.paged(),
            _ => None,
        }
    }

    /// The plain value, without joining the chunks of a paged string.
    pub fn string_value(&self) -> StringValue {
        self.paged().map_or_else(|| StringValue::Flat(self.value()), StringValue::Paged)
    }

    #[inline]
    pub fn is_collection(&self) -> bool {
        matches!(self.shape, Shape::Collection | Shape::Tree) && !self.is_paged()
    }

    /// Its collection, in either form.
    #[inline]
    pub fn collection(&self) -> Option<CollectionRef<'a>> {
        match self.shape {
            Shape::Collection => Some(CollectionRef::Small(self.inline_value())),
            Shape::Tree => self.tree().filter(|tree| !tree.is_string()).map(CollectionRef::Large),
            Shape::Plain | Shape::Lock | Shape::Filled | Shape::Edited => None,
        }
    }

    /// Its large collection, or its paged string.
    #[inline]
    pub fn tree(&self) -> Option<&'a Large> {
        match self.shared? {
            EntryData::Split(SplitData::Tree { tree, .. }) if !self.is_edited() => Some(tree),
            _ => None,
        }
    }

    #[inline]
    pub fn tiered(&self) -> Option<&'a TieredValue> {
        match self.shared? {
            EntryData::Split(SplitData::Tiered { value, .. }) => Some(value),
            _ => None,
        }
    }

    #[inline]
    pub fn is_compressed(&self) -> bool {
        self.kind.is_compressed()
    }

    /// Whether a replica with a tier may move the value there. The same on every replica.
    #[inline]
    pub fn is_spillable(&self) -> bool {
        self.stored_len() >= SPILLED_BYTES_MIN && self.is_string()
    }

    /// Whether `data` holds the plain value.
    #[inline]
    pub(super) fn is_plain_inline(&self) -> bool {
        !self.kind.is_compressed() && !matches!(self.shared, Some(EntryData::Split(_)))
    }

    /// The entry with a tiered value, which shares its bytes. `None` if it has one, or cannot spill.
    pub(super) fn to_tiered(self, tier: &TierLink) -> Option<Entry> {
        if self.shared.is_none() || self.tiered().is_some() || !self.is_spillable() {
            return None;
        }
        // A slice would keep a second copy of the key, which no budget counts.
        let flat = || StringValue::Flat(Bytes::copy_from_slice(self.inline_value()));
        let stored = self.paged().map_or_else(flat, StringValue::Paged);
        let value = tier.create(self.joined(&[], None).into(), stored, self.value_len());
        let soft_ms = self.refill().map_or(NEVER, |refill| refill.soft_ms);
        let data = EntryData::Split(SplitData::Tiered { value, soft_ms });
        Some(Entry { data, ..self.to_entry() })
    }

    /// The key, `stored`, and the `Refill` of a filled entry, optionally with another `soft_ms`.
    pub(in crate::shard) fn joined(&self, stored: &[u8], soft_ms: Option<u64>) -> Vec<u8> {
        let Some(refill) = self.refill() else { return [self.key(), stored].concat() };
        let refill = Refill { soft_ms: soft_ms.unwrap_or(refill.soft_ms), ..refill };
        [self.key(), stored, &refill.to_bytes()].concat()
    }

    /// The data hash that a filled entry has with another `Refill::soft_ms`.
    pub(in crate::shard) fn hash_with_soft_ms(&self, soft_ms: u64, seed: u64) -> u64 {
        hash_data(&self.joined(&self.stored_bytes(), Some(soft_ms)), self.key_len.into(), seed)
    }

    /// Logical bytes of its large collection or paged string; 0 for any other entry.
    #[inline]
    pub(in crate::shard) fn tree_bytes(&self) -> usize {
        self.tree().map_or(0, |tree| tree.logical_bytes() as usize)
    }

    /// The hash of its key.
    #[inline]
    pub fn hash(&self) -> u32 {
        match self.hashes {
            Hashes::Known { key, .. } => key,
            Hashes::Packed { seed, .. } => hash_key(self.key(), seed),
        }
    }

    /// The hash of key and value at the entry's creation. So the digest of a corrupted entry never matches that of a
    /// copy of it.
    #[inline]
    pub fn data_hash(&self) -> u64 {
        match self.hashes {
            Hashes::Known { data, .. } => data,
            Hashes::Packed { seed, data_low } => {
                let now = hash_data(self.data, self.key_len.into(), seed);
                if now as u32 == data_low { now } else { self.hash_before_damage(seed, data_low) }
            }
        }
    }

    /// Finds the hash that a small entry had before one bit of its value flipped. So the removal of the entry takes
    /// out of the shard's digest what its creation put in, and the replica is equal to the others again.
    ///
    /// # Panics
    /// On other damage. A leader that went on with a wrong digest would stop its intact followers.
    #[cold]
    fn hash_before_damage(self, seed: u64, data_low: u32) -> u64 {
        let (mut data, key_len) = (self.data.to_vec(), usize::from(self.key_len));
        let mut hashes = (8 * key_len..8 * data.len()).map(|bit| {
            data[bit / 8] ^= 1 << (bit % 8);
            let hash = hash_data(&data, key_len, seed);
            data[bit / 8] ^= 1 << (bit % 8);
            hash
        });
        hashes.find(|hash| *hash as u32 == data_low).expect("memory holds what was written to it")
    }

    /// Whether key and value are still those that were written. The pages of a tree and the records of the tier have
    /// their own checks.
    pub(in crate::shard) fn is_intact(&self, seed: u64) -> bool {
        let now = match self.tiered().map(TieredValue::resident_value) {
            None if self.is_edited() => return self.is_intact_with(seed, self.string_value()),
            None => hash_data(self.data, self.key_len.into(), seed),
            Some(Some(stored)) if self.is_edited() => return self.is_intact_with(seed, stored),
            Some(Some(stored)) => {
                hash_data(&self.joined(&stored.into_bytes(), None), self.key_len.into(), seed)
            }
            Some(None) => {
                return !self.tiered().is_some_and(TieredValue::is_record_damaged)
                    && hash_key(self.key(), seed) == self.hash();
            }
        };
        match self.hashes {
            Hashes::Known { data, .. } => now ^ self.tree().map_or(0, Large::digest) == data,
            Hashes::Packed { data_low, .. } => now as u32 == data_low,
        }
    }

    /// The fill metadata, if the entry was written by a fill.
    pub fn refill(&self) -> Option<Refill> {
        if let Some(tree) = self.tree() {
            return Refill::from_bytes(&tree.refill()?);
        }
        let refill = Refill::from_bytes(&self.data[self.value_end()..])?;
        Some(match self.shared {
            Some(&EntryData::Split(SplitData::Tiered { soft_ms, .. })) => {
                Refill { soft_ms, ..refill }
            }
            _ => refill,
        })
    }

    #[inline]
    fn value_end(&self) -> usize {
        match self.shape {
            Shape::Filled => self.data.len() - Refill::BYTES,
            _ => self.data.len(),
        }
    }

    /// The stored key.
    #[inline]
    pub fn key(&self) -> &'a [u8] {
        &self.data[..usize::from(self.key_len)]
    }

    #[inline]
    pub fn database(&self) -> Database {
        Database::of(self.key())
    }

    /// The stored bytes within `data`: none of a tree, an edited string or a tiered value.
    #[inline]
    pub(in crate::shard) fn inline_value(&self) -> &'a [u8] {
        &self.data[usize::from(self.key_len)..self.value_end()]
    }

    /// A copy of a small value, or a handle on a large one.
    #[inline]
    pub fn stored_value(&self) -> StoredValue {
        let source = match self.shared {
            Some(EntryData::Flat(data)) => {
                ValueSource::Memory(data.slice(usize::from(self.key_len)..self.value_end()))
            }
            Some(EntryData::Split(SplitData::Tiered { value, .. })) => value.source(),
            Some(EntryData::Split(SplitData::Tree { .. })) => {
                self.paged().map_or(ValueSource::Memory(Bytes::new()), ValueSource::Paged)
            }
            None => ValueSource::Memory(Bytes::copy_from_slice(self.inline_value())),
        };
        StoredValue { source, kind: self.kind }
    }

    /// A copy of a small value, or a handle on a large one, for a client's read, which counts towards promotion.
    #[inline]
    pub(in crate::shard) fn read_value(&self) -> StoredValue {
        if let Some(value) = self.tiered() {
            value.note_read();
        }
        self.stored_value()
    }

    #[inline]
    pub fn stored_bytes(&self) -> ValueBytes<'a> {
        match self.tiered() {
            Some(value) => ValueBytes::Shared(value.stored()),
            None if self.is_edited() => ValueBytes::Shared(self.value()),
            None => ValueBytes::Borrowed(self.inline_value()),
        }
    }

    #[inline]
    pub fn stored_len(&self) -> usize {
        self.value_end() - usize::from(self.key_len) + self.split_len()
    }

    /// The stored bytes outside `data`.
    #[inline]
    fn split_len(&self) -> usize {
        match self.shared {
            Some(EntryData::Split(SplitData::Tiered { value, .. })) => value.stored_len(),
            Some(EntryData::Split(SplitData::Tree { tree, .. })) if self.is_edited() => {
                tree.logical_bytes() as usize
            }
            _ => 0,
        }
    }

    /// Bytes of its key and value that are in memory.
    pub(super) fn resident_bytes(&self) -> usize {
        let is_cold = self.tiered().is_some_and(|value| value.resident_value().is_none());
        self.data.len() + self.tree_bytes() + if is_cold { 0 } else { self.split_len() }
    }

    /// The plain bytes: a copy of a small or paged value, or a handle on a large one.
    #[inline]
    pub fn value(&self) -> Bytes {
        self.stored_value().into_plain()
    }

    /// The plain bytes, borrowed if possible.
    #[inline]
    pub fn value_bytes(&self) -> ValueBytes<'a> {
        match self.is_plain_inline() {
            true => ValueBytes::Borrowed(self.inline_value()),
            false => ValueBytes::Shared(self.value()),
        }
    }

    /// The length of the plain bytes.
    #[inline]
    pub fn value_len(&self) -> usize {
        match self.tiered() {
            Some(value) => value.plain_len(),
            None if self.is_paged() => self.tree_bytes(),
            None if self.is_edited() => self.stored_len(),
            None => compression::plain_len(self.kind, self.inline_value()),
        }
    }

    /// How much shorter the stored value is than the plain one.
    #[inline]
    pub fn saved_bytes(&self) -> usize {
        if self.kind.is_compressed() { self.value_len() - self.stored_len() } else { 0 }
    }

    /// Logical bytes, as the shard's limit counts them.
    #[inline]
    pub fn bytes(&self) -> u64 {
        logical_bytes(self.client_bytes() + self.tree_bytes())
    }

    /// Bytes of key, stored value and `Refill`, without the prefix of the stored key.
    #[inline]
    pub(super) fn client_bytes(&self) -> usize {
        self.data.len() + self.split_len() - usize::from(self.key_len)
            + client_key(self.key()).len()
    }

    /// `None` unless it is a hash in which a field has a deadline.
    #[inline(always)]
    pub fn field_deadlines(&self) -> Option<FieldDeadlines<'a>> {
        self.tree()?.view().field_deadlines()
    }

    /// Whether it stores a hash field that has expired, a change that its version does not show yet.
    pub fn has_expired_field(&self, log_time_ms: u64) -> bool {
        self.field_deadlines().is_some_and(|all| all.expired_len(log_time_ms) > 0)
    }

    /// Its deadline, or the earlier log time at which the last field of its hash expires.
    #[inline(always)]
    pub fn expires_ms(&self) -> u64 {
        let emptied_ms = self.field_deadlines().and_then(FieldDeadlines::emptied_at_ms);
        emptied_ms.map_or(self.deadline_ms, |at_ms| at_ms.min(self.deadline_ms))
    }

    /// Whether it is alive at this log time (INV-4: at its deadline it is gone).
    #[inline]
    pub fn is_alive(&self, log_time_ms: u64) -> bool {
        self.expires_ms() > log_time_ms
    }
}

/// The 4-byte hash of a stored key, as touches carry it.
#[inline]
pub fn hash_key(key: &[u8], seed: u64) -> u32 {
    hash_data(key, key.len(), seed) as u32
}

/// Hashes data that begins with a stored key of `key_len` bytes. The database changes the seed, and the prefix is left
/// out.
#[inline]
fn hash_data(data: &[u8], key_len: usize, seed: u64) -> u64 {
    let (database, key) = split_stored_key(&data[..key_len]);
    xxh3_64_with_seed(&data[key_len - key.len()..], seed.wrapping_add(database.number().into()))
}
