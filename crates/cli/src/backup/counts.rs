//! Counts the keys of a backup. A snapshot also has entries that do not count: expired keys that are not reaped
//! yet, keys of slots that have moved away, and keys of slots that another part covers.

use bytes::Bytes;
use raftcache_core::shard::keyspace::{Refill, Shape, logical_bytes};
use raftcache_core::shard::snapshot::record::{PageRecord, Record, get_record};
use raftcache_core::types::database::client_key;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{SlotSet, wire};

/// The entries of a part's slots that were alive when it was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyCounts {
    /// Keys with a value.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// Locks, which are not restored.
    pub locks: u64,
}

impl KeyCounts {
    pub(super) fn add(&mut self, shape: Shape, bytes: u64) {
        if shape == Shape::Lock {
            self.locks += 1;
        } else {
            self.keys += 1;
            self.bytes += bytes;
        }
    }

    /// Counts the entries among the records of a chunk that are in `slots` and alive at `log_time_ms`.
    /// Returns the chunk's first `Record::Follower`.
    pub(super) fn add_records(
        &mut self,
        mut records: Bytes,
        slots: &SlotSet,
        log_time_ms: u64,
    ) -> Result<Option<Bytes>, wire::Error> {
        let mut follower = None;
        while !records.is_empty() {
            let (record, tree_bytes) = match get_record(&mut records)? {
                Record::Entry(record) => (record, None),
                Record::Page(PageRecord { entry, completed_bytes: bytes @ Some(_) }) => {
                    (entry, bytes)
                }
                Record::Follower(item) => {
                    follower.get_or_insert(item);
                    continue;
                }
                _ => continue,
            };
            let entry = record.parts();
            if entry.deadline_ms > log_time_ms && slots.contains(slot_of(entry.key)) {
                let refill = record.refill.map_or(0, |_| Refill::BYTES);
                let bytes = client_key(entry.key).len() + entry.value.len() + refill;
                self.add(record.shape, tree_bytes.unwrap_or(logical_bytes(bytes)));
            }
        }
        Ok(follower)
    }
}
