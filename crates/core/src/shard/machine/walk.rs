//! Snapshots of the machine: `shard::snapshot` has the walk, `shard::snapshot::restore` the restore.

use std::sync::Arc;

use bytes::Bytes;

use super::{Machine, MachineConfig};
use crate::shard::snapshot::SnapshotWalk;
use crate::shard::snapshot::record::Header;
use crate::shard::unfilled::Unfilled;
use crate::types::slot_set::SlotSet;

impl Machine {
    /// Begins a walk of the present state; a walk under way is abandoned.
    pub fn snapshot_begin(&mut self) {
        self.snapshot_end();
        let header = Header {
            level: self.level,
            log_time_ms: self.log_time_ms,
            wall_offset_ms: self.wall_offset_ms,
            script_time_us: self.script_clock.0,
            bytes_max: self.bytes_max,
            hash_seed: self.keyspace.seed(),
            tick: self.order.tick(),
            keys: self.keyspace.len() as u64,
            bytes: self.keyspace.bytes(),
            sessions: self.retries.len() as u64,
            ages: self.retries.ages(),
            digest: self.digest(),
            version: self.version,
            stagings: self.stagings.len() as u64,
            first_bytes_max: self.first_bytes_max,
            ownership: self.ownership.clone(),
        };
        let stagings = self.stagings.iter().map(|(id, staging)| (*id, Arc::clone(staging)));
        let (sessions, removals) = (self.retries.export(), self.removals.clone());
        let walk = self.walk.insert(SnapshotWalk::new(
            header,
            &self.keyspace,
            (sessions, removals),
            stagings.collect(),
            &self.uploads,
            self.order.export(),
        ));
        walk.feed_lease = self.feed.lease.to_record();
        walk.popped = self.popped.iter().cloned().collect();
        walk.unconfirmed = self.popped.unconfirmed.iter().cloned().collect();
        walk.caller_ids = self.retries.caller_ids.export();
        walk.removed_keys = self.removed_keys.export();
        walk.parts = self.assembly.export();
        walk.batch_pieces = self.batches.export();
        walk.follower = self.copy.export().collect();
    }

    /// Next chunk of about `bytes_max` bytes (more by one entry or page at most); `None` when the walk is complete
    /// or none is under way.
    pub fn snapshot_chunk_lazily(&mut self, bytes_max: usize) -> Option<Unfilled<Bytes>> {
        let walk = self.walk.as_mut()?;
        let chunk = walk.chunk(&self.keyspace, bytes_max);
        self.garbage.trees.extend(walk.take_written());
        chunk
    }

    /// The next snapshot chunk of about `bytes_max` bytes (see `snapshot_chunk_lazily`). Blocks on cold values.
    pub fn snapshot_chunk(&mut self, bytes_max: usize) -> Option<Bytes> {
        self.snapshot_chunk_lazily(bytes_max).map(Unfilled::fill_blocking)
    }

    /// An empty machine to stand in for this one while a snapshot is loaded. It owns no slot, so it refuses every key.
    pub fn vacant(&self) -> Machine {
        let mut vacant = Machine::new(MachineConfig {
            bytes_max: self.bytes_max,
            hash_seed: self.keyspace.seed(),
            owned: SlotSet::empty(),
            versions_from: self.version,
            migrations_after: Default::default(),
            level: self.level,
        });
        (vacant.log_time_ms, vacant.wall_offset_ms) = (self.log_time_ms, self.wall_offset_ms);
        vacant
    }

    /// Makes new keys cheaper until `build_places`. It changes no result.
    pub fn defer_places(&mut self) {
        self.keyspace.defer_places();
    }

    pub fn has_deferred_places(&self) -> bool {
        self.keyspace.has_deferred_places()
    }

    /// Sorts the keys into the order of scans, if that is deferred. Otherwise the next scan would wait for it.
    pub fn build_places(&self) {
        self.keyspace.build_places();
    }
}
