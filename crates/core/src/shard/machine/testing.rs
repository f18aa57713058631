//! Reads that only tests and benchmarks make. Those that return values block on cold ones.

use super::{Due, Machine, Refillable};
use crate::feed::{FeedReply, FeedRequest};
use crate::shard::keyspace::EntryId;
use crate::shard::snapshot::SnapshotWalk;
use crate::shard::unfilled::Unfilled;
use crate::types::{Answer, Found, MigrationId, Part, Query};

/// The result of looking up a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Lookup {
    Found(Found),
    /// There is no such key, or its deadline is not after log time.
    Absent,
    /// See `Due`.
    DueAt(u64),
}

impl Machine {
    /// Looks a key up. `leader_now_ms` as in `read`.
    pub fn get(&self, key: &[u8], leader_now_ms: u64) -> Lookup {
        match self.lookup(key, leader_now_ms) {
            Err(Due(deadline_ms)) => Lookup::DueAt(deadline_ms),
            Ok(None) => Lookup::Absent,
            Ok(Some(entry)) => Lookup::Found(self.to_found(&entry, entry.value(), leader_now_ms)),
        }
    }

    /// Answers each query (see `read_all_lazily`), and blocks on cold values.
    ///
    /// # Errors
    /// `Due` if a deadline that decides an answer lies between log time and the leader's clock.
    pub fn read_all(
        &self,
        queries: &[Query],
        leader_now_ms: u64,
        touch: impl FnMut(&[(u32, &[u8])]),
    ) -> Result<Vec<Answer>, Due> {
        let mut late = Vec::new();
        let mut answers = self.read_all_lazily(queries, leader_now_ms, true, touch, &mut late)?;
        late.into_iter().for_each(|late| late.finish(&mut answers));
        Ok(answers)
    }

    /// Looks a key up for a caller that may fill it. `leader_now_ms` as in `read`.
    ///
    /// # Errors
    /// Fails as `read` does.
    pub fn refillable(&self, key: &[u8], leader_now_ms: u64) -> Result<Refillable, Due> {
        self.refillable_with(key, leader_now_ms, |entry| entry.value())
    }

    /// Answers a feed request (see `read_feed_where`), and blocks on cold values.
    pub fn read_feed(&self, request: &FeedRequest) -> FeedReply {
        self.read_feed_where(request, &mut |_| true).fill_blocking()
    }

    /// Reads the next parts of a migration (see `next_parts_lazily`), and blocks on cold values.
    pub fn next_parts(&mut self, migration: MigrationId, number: u32) -> Option<Vec<Part>> {
        let parts = self.next_parts_lazily(migration, number)?;
        Some(parts.into_iter().map(Unfilled::fill_blocking).collect())
    }

    /// The slab ids from the oldest tick on: under LRU, the next victim first. Locks are not included.
    pub fn ids_in_eviction_order(&self) -> Vec<EntryId> {
        let mut places: Vec<EntryId> = self.order.by_recency(&self.keyspace).collect();
        places.reverse();
        places
    }

    /// Keys from the most to the least recent, those not yet reaped included.
    pub fn keys_by_recency(&self) -> impl Iterator<Item = &[u8]> {
        self.order.by_recency(&self.keyspace).map(|id| self.keyspace.get(id).key())
    }

    /// Hash of the recency order alone.
    pub fn recency_digest(&self) -> u64 {
        self.order_digest
    }

    /// Pre-images waiting to be written; 0 if no walk is under way.
    pub fn snapshot_preimages(&self) -> usize {
        self.walk.as_ref().map_or(0, SnapshotWalk::preimages)
    }
}
