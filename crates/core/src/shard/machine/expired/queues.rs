//! When lists and sorted sets have expired, so that a blocked client learns that it has missed their elements
//! (docs/adr/0023-blocking.md). Each replica keeps its own record, and apply never reads it.
//!
//! Lock libraries signal a release through a list with a short TTL, and an outage can outlast it. Their waits must end.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::shard::keyspace::EntryId;
use crate::shard::machine::Machine;
use crate::types::CollectionType;
use crate::types::waiting::Awaited;

/// At least so many of the latest expiries are known, and at most twice as many.
const GENERATION_KEYS: usize = 8 * 1024;

/// Deadlines in log time, by the hash of key and type.
#[derive(Debug, Default)]
pub(in crate::shard::machine) struct ExpiredQueues {
    newer: BTreeMap<u64, u64>,
    older: BTreeMap<u64, u64>,
}

impl ExpiredQueues {
    fn insert(&mut self, hash: u64, deadline_ms: u64) {
        if self.newer.len() == GENERATION_KEYS {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(hash, deadline_ms);
    }

    fn get(&self, hash: u64) -> Option<u64> {
        self.newer.get(&hash).or_else(|| self.older.get(&hash)).copied()
    }
}

impl Machine {
    pub(in crate::shard::machine) fn note_expired_queue(&mut self, id: EntryId) {
        let entry = self.keyspace.get(id);
        let awaited = match entry.collection().map(|collection| collection.collection_type()) {
            Some(CollectionType::List) => Awaited::List,
            Some(CollectionType::SortedSet) => Awaited::SortedSet,
            _ => return,
        };
        let hash = self.queue_hash(entry.key(), awaited);
        self.expired_queues.insert(hash, entry.deadline_ms);
    }

    /// The log time at which the key last expired with the awaited type, if this replica still knows it.
    pub fn queue_expired_at_ms(&self, key: &[u8], awaited: Awaited) -> Option<u64> {
        self.expired_queues.get(self.queue_hash(key, awaited))
    }

    fn queue_hash(&self, key: &[u8], awaited: Awaited) -> u64 {
        xxh3_64_with_seed(key, self.keyspace.seed()) ^ awaited as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-8.
    #[test]
    fn the_oldest_expiries_are_forgotten() {
        let (mut queues, count) = (ExpiredQueues::default(), GENERATION_KEYS as u64);
        (0..2 * count).for_each(|hash| queues.insert(hash, 1));
        assert_eq!(queues.get(0), Some(1));
        queues.insert(count, 2);
        assert_eq!([0, count, count + 1].map(|hash| queues.get(hash)), [None, Some(2), Some(1)]);
    }
}
