//! The keys of a shard in format 3, with its rules of expiry and eviction. Each detail matters: an entry that is reaped
//! earlier or later changes which key is evicted, and so the outcome of later conditions.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftcache_core::types::{SlotSet, Value};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::cluster_state::OldShard;
use super::request_memory::RequestMemory;

pub(super) const NEVER: u64 = u64::MAX;
/// Key and value above this size count as work in a transaction.
pub(super) const LARGE_BYTES: usize = 16 * 1024;
/// What a filled entry stores beside its value.
pub(super) const REFILL_BYTES: usize = 12;
pub(super) const REMOVAL_BUCKETS: usize = 16 * 1024;
/// Entries that one insert evicts beyond its need.
const EVICT_AHEAD_MAX: usize = 16;
const VERSION_POSITION_BITS: u32 = 10;
const GENERATION_VERSION_BITS: u32 = 50;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Plain,
    /// The value is the owner.
    Lock,
    Filled {
        soft_ms: u64,
        cost_ms: u32,
    },
}

#[derive(Clone)]
pub(super) struct OldEntry {
    pub(super) value: Value,
    /// In format 3, log time is milliseconds since 1970.
    pub(super) deadline_ms: u64,
    pub(super) version: u64,
    pub(super) role: Role,
}

impl OldEntry {
    pub(super) fn is_lock(&self) -> bool {
        self.role == Role::Lock
    }

    fn data_len(&self, key: &[u8]) -> usize {
        let refill = if matches!(self.role, Role::Filled { .. }) { REFILL_BYTES } else { 0 };
        key.len() + self.value.data.len() + refill
    }
}

pub(super) fn logical_bytes(data_len: usize) -> u64 {
    64 + (data_len as u64).next_multiple_of(16)
}

pub(super) struct ShardState {
    pub(super) owned: SlotSet,
    pub(super) hash_seed: u64,
    pub(super) bytes_max: u64,
    versions_from: u64,
    pub(super) last_index: u64,
    pub(super) log_time_ms: u64,
    /// The clock of `requests`.
    pub(super) age_ms: u64,
    /// The remembered requests: first those of nodes, then those of callers.
    pub(super) requests: [RequestMemory; 2],
    /// The version of the last removal in each bucket of the key hash, and then that of the last flush.
    pub(super) removals: Vec<u64>,
    /// The last mark in the eviction order.
    pub(super) tick: u64,
    pub(super) keys: KeyIndex,
}

#[derive(Default)]
pub(super) struct KeyIndex {
    /// Each entry with its mark. A lock has no mark.
    entries: BTreeMap<Bytes, (OldEntry, u64)>,
    by_mark: BTreeMap<u64, Bytes>,
    by_deadline_and_version: BTreeMap<(u64, u64), Bytes>,
    by_hash_and_version: BTreeMap<(u32, u64), Bytes>,
    pub(super) bytes: u64,
    pub(super) locks: u64,
    pub(super) lock_bytes: u64,
    pub(super) large: usize,
}

impl KeyIndex {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Also finds an entry that has expired and is not reaped yet.
    pub(super) fn get(&self, key: &[u8]) -> Option<&OldEntry> {
        self.entries.get(key).map(|(entry, _)| entry)
    }

    /// All entries, the next to be evicted first.
    pub(super) fn into_eviction_order(self) -> Vec<(Bytes, OldEntry)> {
        let mut entries: Vec<_> = self.entries.into_iter().collect();
        entries.sort_unstable_by_key(|(_, (_, mark))| *mark);
        entries.into_iter().map(|(key, (entry, _))| (key, entry)).collect()
    }
}

impl ShardState {
    pub(super) fn new(placed: &OldShard, owned: SlotSet) -> Self {
        let earlier_generations = u64::from(placed.generation.saturating_sub(1));
        ShardState {
            owned,
            hash_seed: placed.hash_seed,
            bytes_max: placed.bytes_max,
            versions_from: earlier_generations << GENERATION_VERSION_BITS,
            last_index: 0,
            log_time_ms: 0,
            age_ms: 0,
            requests: [RequestMemory::new(), RequestMemory::new()],
            removals: vec![0; REMOVAL_BUCKETS + 1],
            tick: 0,
            keys: KeyIndex::default(),
        }
    }

    /// The version of the first write of the log entry at `index`.
    pub(super) fn first_version(&self, index: u64) -> u64 {
        self.versions_from + (index << VERSION_POSITION_BITS)
    }

    fn hash_of(&self, key: &[u8]) -> u32 {
        xxh3_64_with_seed(key, self.hash_seed) as u32
    }

    /// Adds an absent key to all indexes.
    pub(super) fn link(&mut self, key: &[u8], mut entry: OldEntry, mark: u64) {
        // Copies, so that no entry keeps a whole log entry or chunk in memory.
        let key = Bytes::copy_from_slice(key);
        entry.value.data = Bytes::copy_from_slice(&entry.value.data);
        let (hash, data_len) = (self.hash_of(&key), entry.data_len(&key));
        let keys = &mut self.keys;
        keys.bytes += logical_bytes(data_len);
        keys.large += usize::from(data_len > LARGE_BYTES);
        if entry.is_lock() {
            keys.locks += 1;
            keys.lock_bytes += logical_bytes(data_len);
        } else {
            keys.by_mark.insert(mark, key.clone());
        }
        if entry.deadline_ms != NEVER {
            keys.by_deadline_and_version.insert((entry.deadline_ms, entry.version), key.clone());
        }
        keys.by_hash_and_version.insert((hash, entry.version), key.clone());
        keys.entries.insert(key, (entry, mark));
    }

    fn unlink(&mut self, key: &[u8]) -> Option<OldEntry> {
        let hash = self.hash_of(key);
        let keys = &mut self.keys;
        let (entry, mark) = keys.entries.remove(key)?;
        let data_len = entry.data_len(key);
        keys.bytes -= logical_bytes(data_len);
        keys.large -= usize::from(data_len > LARGE_BYTES);
        if entry.is_lock() {
            keys.locks -= 1;
            keys.lock_bytes -= logical_bytes(data_len);
        } else {
            keys.by_mark.remove(&mark);
        }
        keys.by_deadline_and_version.remove(&(entry.deadline_ms, entry.version));
        keys.by_hash_and_version.remove(&(hash, entry.version));
        Some(entry)
    }

    /// A new key evicts before it is stored, and an existing key after.
    pub(super) fn put(&mut self, key: &[u8], entry: OldEntry) {
        let (replaces, is_lock) = (self.unlink(key).is_some(), entry.is_lock());
        if !replaces {
            self.make_room(logical_bytes(entry.data_len(key)));
        }
        self.tick += u64::from(!is_lock);
        self.link(key, entry, if is_lock { 0 } else { self.tick });
        if replaces && !is_lock {
            self.make_room(0);
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if let Some(entry) = self.unlink(key) {
            self.note_removal(key, entry.version);
        }
    }

    /// Removes a key for the write with this version, whether it is present or not.
    pub(super) fn delete(&mut self, key: &[u8], version: u64) {
        self.remove(key);
        self.note_removal(key, version);
    }

    fn note_removal(&mut self, key: &[u8], version: u64) {
        let bucket = self.hash_of(key) as usize % REMOVAL_BUCKETS;
        self.removals[bucket] = self.removals[bucket].max(version);
    }

    pub(super) fn last_removal(&self, key: &[u8]) -> u64 {
        let bucket = self.hash_of(key) as usize % REMOVAL_BUCKETS;
        self.removals[bucket].max(self.removals[REMOVAL_BUCKETS])
    }

    pub(super) fn flush(&mut self, version: u64) {
        self.removals[REMOVAL_BUCKETS] = version;
        self.keys = KeyIndex::default();
    }

    pub(super) fn peek_alive(&self, key: &[u8]) -> Option<&OldEntry> {
        self.keys.get(key).filter(|entry| entry.deadline_ms > self.log_time_ms)
    }

    /// Reaps the key if it has expired.
    pub(super) fn find_alive(&mut self, key: &[u8]) -> Option<OldEntry> {
        let found = self.peek_alive(key).cloned();
        if found.is_none() {
            self.remove(key);
        }
        found
    }

    /// Makes a key the last to be evicted.
    pub(super) fn promote(&mut self, key: &Bytes) {
        let Some((_, mark)) = self.keys.entries.get_mut(key) else { return };
        if let Some(key) = self.keys.by_mark.remove(mark) {
            self.tick += 1;
            *mark = self.tick;
            self.keys.by_mark.insert(self.tick, key);
        }
    }

    pub(super) fn touch(&mut self, hash: u32) {
        let range = self.keys.by_hash_and_version.range((hash, 0)..=(hash, u64::MAX));
        let mut keys: Vec<Bytes> = range.map(|(_, key)| key.clone()).collect();
        keys.retain(|key| self.peek_alive(key).is_some());
        keys.iter().for_each(|key| self.promote(key));
    }

    fn first_due(&self) -> Option<Bytes> {
        let ((deadline_ms, _), key) = self.keys.by_deadline_and_version.first_key_value()?;
        (*deadline_ms <= self.log_time_ms).then(|| key.clone())
    }

    pub(super) fn reap(&mut self, count_max: usize) {
        for _ in 0..count_max {
            let Some(key) = self.first_due() else { break };
            self.remove(&key);
        }
    }

    /// Removes an expired entry, or else the least recently used. False if only locks are left.
    pub(super) fn evict_one(&mut self) -> bool {
        let victim = self.first_due().or_else(|| self.keys.by_mark.values().next().cloned());
        victim.inspect(|key| self.remove(key)).is_some()
    }

    fn make_room(&mut self, added: u64) {
        if self.keys.bytes + added <= self.bytes_max {
            return;
        }
        let (target, mut ahead) = (self.bytes_max - self.bytes_max / 200, 0);
        while self.keys.bytes + added > target && ahead < EVICT_AHEAD_MAX {
            ahead += usize::from(self.keys.bytes + added <= self.bytes_max);
            if !self.evict_one() {
                break;
            }
        }
    }
}
