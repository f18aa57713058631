//! The set of keys that an overlay has loaded. Each command of a script looks up its keys here.

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(super) struct LoadedKeys {
    /// In the order of insertion, so that nothing iterates over the hash table.
    keys: Vec<Bytes>,
    /// Indexes into `keys`.
    index: HashTable<usize>,
    seed: u64,
}

impl LoadedKeys {
    pub(super) fn new(seed: u64) -> Self {
        LoadedKeys { keys: Vec::new(), index: HashTable::new(), seed }
    }

    pub(super) fn contains(&self, key: &Bytes) -> bool {
        self.index.find(xxh3_64_with_seed(key, self.seed), |&at| self.keys[at] == *key).is_some()
    }

    /// Adds a key that the set does not contain.
    pub(super) fn insert(&mut self, key: Bytes) {
        let at = self.keys.len();
        self.keys.push(key);
        let hash_at = |at: &usize| xxh3_64_with_seed(&self.keys[*at], self.seed);
        self.index.insert_unique(hash_at(&at), at, hash_at);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.keys.iter()
    }
}
