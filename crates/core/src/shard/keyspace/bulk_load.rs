//! Fills an empty keyspace, and builds its key index once, from a sorted list.
//!
//! One insert after another would visit the index at random, and read every key again when its table splits. Those
//! are cache misses, so each key of a large shard would cost more than one of a small shard.

use super::key_index::KeyIndex;
use super::{EntryId, EntryRef, Keyspace};
use crate::shard::eviction::{Link, Links as _};
use crate::types::wire::Error;

/// The entries that are stored and not indexed yet. Until `finish`, the keyspace finds none of them.
#[derive(Debug)]
pub struct BulkLoad {
    /// The key hash in the higher half, the id in the lower.
    hashed: Vec<u64>,
}

impl BulkLoad {
    /// Also defers the places of the keyspace.
    pub fn begin(keyspace: &mut Keyspace) -> Self {
        assert!(keyspace.is_empty(), "the index will have the added entries alone");
        keyspace.defer_places();
        BulkLoad { hashed: Vec::new() }
    }

    /// The entry's link is the default.
    pub fn add(&mut self, keyspace: &mut Keyspace, entry: &EntryRef<'_>) -> EntryId {
        let hash = entry.hash();
        let id = keyspace.store(entry, hash);
        self.hashed.push(u64::from(hash) << 32 | u64::from(id));
        id
    }

    /// # Errors
    /// If two entries have the same key.
    pub fn finish(self, keyspace: &mut Keyspace) -> Result<(), Error> {
        let BulkLoad { mut hashed } = self;
        hashed.sort_unstable();
        for same in hashed.chunk_by(|a, b| a >> 32 == b >> 32).filter(|same| same.len() > 1) {
            let mut keys = Vec::from_iter(same.iter().map(|it| keyspace.get(*it as EntryId).key()));
            keys.sort_unstable();
            if keys.windows(2).any(|pair| pair[0] == pair[1]) {
                return Err(Error::Malformed { what: "snapshot entry" });
            }
        }
        keyspace.index = KeyIndex::from_sorted(&hashed);
        Ok(())
    }
}

impl Keyspace {
    /// Counts and places an entry, and writes its cell. The caller adds it to the key index.
    #[inline(always)]
    pub(super) fn store(&mut self, entry: &EntryRef<'_>, hash: u32) -> EntryId {
        self.totals.count(entry, 1);
        let id = self.slab.allocate(self.class_for(entry));
        self.write_cell(id, entry);
        self.update_link(id, |link| *link = Link::default());
        self.places.insert(entry.key(), hash, id);
        id
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::shard::keyspace::{Entry, EntryParts, NEVER, hash_key};
    use crate::types::ValueKind;

    const SEED: u64 = 7;

    fn entry(key: &[u8]) -> Entry {
        let parts = EntryParts {
            key,
            value: b"v",
            kind: ValueKind::Bytes,
            deadline_ms: NEVER,
            version: 1,
            is_kept: false,
        };
        Keyspace::new(SEED).make(parts)
    }

    fn load(keys: &[[u8; 4]]) -> Result<Keyspace, Error> {
        let mut keyspace = Keyspace::new(SEED);
        let mut load = BulkLoad::begin(&mut keyspace);
        for key in keys {
            load.add(&mut keyspace, &entry(key).view());
        }
        load.finish(&mut keyspace).map(|()| keyspace)
    }

    #[test]
    fn a_loaded_keyspace_equals_one_of_single_inserts() {
        for count in [0, 1, 3_000_u32] {
            let keys = Vec::from_iter((0..count).map(u32::to_be_bytes));
            let (loaded, mut inserted) = (load(&keys).unwrap(), Keyspace::new(SEED));
            for key in &keys {
                let id = inserted.insert(&entry(key).view());
                assert_eq!(loaded.find(loaded.hash_of(key), key), Some(id));
            }
            assert_eq!((loaded.len(), loaded.bytes()), (inserted.len(), inserted.bytes()));
            assert!(loaded.places(0, u32::MAX).eq(inserted.places(0, u32::MAX)));
        }
    }

    #[test]
    fn a_repeated_key_is_refused_and_a_repeated_hash_is_not() {
        let mut seen = BTreeMap::new();
        let mut keys = (0..u32::MAX).map(u32::to_be_bytes);
        let (a, b) =
            keys.find_map(|key| Some((seen.insert(hash_key(&key, SEED), key)?, key))).unwrap();
        assert_eq!(load(&[a, b]).unwrap().len(), 2);
        assert_eq!(load(&[a, b, a]).unwrap_err(), Error::Malformed { what: "snapshot entry" });
    }
}
