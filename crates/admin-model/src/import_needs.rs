//! The room that a restore or a recovery needs, in the unit of each limit.

use bytes::Bytes;
use raftcache_core::shard::keyspace::EntryRef;
use raftcache_core::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, SLOTS, SlotSet};

/// Bytes of keys in one request, so that a low `clients.message_max` lets it pass.
const KEYS_BYTES_MAX: usize = 32 * 1024;

/// Each vector has one amount for each slot.
#[derive(Clone, Debug)]
pub struct ImportNeeds {
    /// Logical bytes.
    pub bytes: Vec<u64>,
    pub keys: Vec<u64>,
    /// The part of `bytes` that cannot spill to a disk tier.
    pub unspillable: Vec<u64>,
}

impl Default for ImportNeeds {
    fn default() -> Self {
        let none = || vec![0; usize::from(SLOTS)];
        ImportNeeds { bytes: none(), keys: none(), unspillable: none() }
    }
}

/// A stored key that an import writes, with its bytes and its unspillable bytes.
type NeededKey<'a> = (&'a [u8], [u64; 2]);

fn imported<'a>(
    entries: impl Iterator<Item = EntryRef<'a>>,
    slots: &SlotSet,
    log_time_ms: u64,
) -> Vec<NeededKey<'a>> {
    let is_imported = |entry: &EntryRef<'_>| {
        !entry.is_lock() && entry.is_alive(log_time_ms) && slots.contains(slot_of(entry.key()))
    };
    let entries = entries.filter(is_imported);
    entries.map(|entry| (entry.key(), [entry.bytes(), entry.unspillable_bytes()])).collect()
}

impl ImportNeeds {
    pub fn add(&mut self, &(key, [bytes, unspillable]): &NeededKey<'_>) {
        let slot = usize::from(slot_of(key).0);
        self.bytes[slot] += bytes;
        self.keys[slot] += 1;
        self.unspillable[slot] += unspillable;
    }

    /// Adds the keys of `slots` that are alive at `log_time_ms`, without locks.
    pub fn add_all<'a>(
        &mut self,
        entries: impl Iterator<Item = EntryRef<'a>>,
        slots: &SlotSet,
        log_time_ms: u64,
    ) {
        imported(entries, slots, log_time_ms).iter().for_each(|entry| self.add(entry));
    }

    /// Adds the keys of `slots` that are alive at `log_time_ms`, without locks and without the keys that exist: an import
    /// skips those. Each call of `exist` gets one or more stored keys of one database.
    ///
    /// # Errors
    /// Fails as `exist` does.
    pub async fn add_absent<'a, E, F: Future<Output = Result<Vec<bool>, E>>>(
        &mut self,
        entries: impl Iterator<Item = EntryRef<'a>>,
        slots: &SlotSet,
        log_time_ms: u64,
        exist: impl Fn(Vec<Bytes>) -> F,
    ) -> Result<(), E> {
        self.add_absent_keys(imported(entries, slots, log_time_ms), exist).await
    }

    /// As `add_absent`, for keys that the caller has chosen.
    ///
    /// # Errors
    /// Fails as `exist` does.
    pub async fn add_absent_keys<E, F: Future<Output = Result<Vec<bool>, E>>>(
        &mut self,
        mut all: Vec<NeededKey<'_>>,
        exist: impl Fn(Vec<Bytes>) -> F,
    ) -> Result<(), E> {
        all.sort_by_key(|(key, _)| Database::of(key));
        let mut left = &all[..];
        while let Some((first, _)) = left.first() {
            let (mut keys, mut bytes) = (Vec::new(), 0);
            for (key, _) in left.iter().take(ORDINARY_ENTRY_STEPS_MAX) {
                bytes += key.len();
                if Database::of(key) != Database::of(first)
                    || (bytes > KEYS_BYTES_MAX && !keys.is_empty())
                {
                    break;
                }
                keys.push(Bytes::copy_from_slice(key));
            }
            let (batch, rest) = left.split_at(keys.len());
            let found = exist(keys).await?;
            batch
                .iter()
                .zip(found)
                .filter(|(_, exists)| !exists)
                .for_each(|(entry, _)| self.add(entry));
            left = rest;
        }
        Ok(())
    }
}
