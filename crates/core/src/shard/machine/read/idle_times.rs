//! The time since a key's last use (docs/adr/0007-eviction-and-expiry.md). It is not replicated, so apply never reads it (INV-3).
//!
//! All idle times of a shard restart if one cross-shard request, or one report of a follower, names 32,768 of its keys.
//! `OBJECT ENCODING`, `SWAPDB` and the `EXEC` of a watched key count as uses.
//!
//! Only the leader answers. In a transaction, the command runs on an overlay, whose reply is logged. A cross-shard
//! batch that asks a follower is retried on the leader's overlay. A read at a follower counts up to a second late, or
//! later while that follower is cut off.

use crate::shard::keyspace::EntryId;
use crate::shard::machine::Machine;
use crate::types::commands::MarkUsed;
use crate::types::{Answer, PackedResp, RespValue};

/// Redis's text.
const NO_IDLE_TIME: &str = "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when \
    switching between policies at runtime LRU and LFU data will take some time to adjust.";

impl Machine {
    /// Adds a second to all idle times. Calls must be at least a second apart.
    pub fn tick_idle_clock(&self) {
        self.keyspace.tick_idle_clock();
    }

    /// Ends the idle time of a key, if it exists.
    pub fn mark_used(&self, key: &[u8]) {
        if let Some(id) = self.id_of(key) {
            self.keyspace.mark_used(id);
        }
    }

    /// Call it for the first log entry of each term: only the previous leader knew the reads.
    pub fn mark_all_used(&self) {
        self.keyspace.mark_all_used();
    }

    /// Ends the idle times of the keys that a cross-shard batch has used, and returns the touches to log.
    pub fn touches_of_batch(&self, mut hashes: Vec<u32>) -> Vec<u32> {
        if hashes.len() >= MarkUsed::HASHES_MAX {
            self.mark_all_used();
        }
        let mut ids = Vec::new();
        hashes.retain(|hash| {
            self.keyspace.find_hash(*hash, &mut ids);
            ids.iter().for_each(|id| self.keyspace.mark_used(*id));
            ids.iter().any(|id| self.entry_wants_touch(*id))
        });
        hashes
    }

    #[inline]
    pub(in crate::shard::machine) fn id_of(&self, key: &[u8]) -> Option<EntryId> {
        self.keyspace.find(self.keyspace.hash_of(key), key)
    }

    #[cold]
    pub(super) fn mark_reported(&self, report: &MarkUsed) -> Answer {
        if report.is_all {
            self.mark_all_used();
        }
        let mut ids = Vec::new();
        for hash in &report.hashes {
            self.keyspace.find_hash(*hash, &mut ids);
            ids.iter().for_each(|id| self.keyspace.mark_used(*id));
        }
        Answer::Size(0)
    }

    /// The answer to `Query::IdleTime` for a key that exists. Without an `id`, the key has just been written.
    #[cold]
    pub(in crate::shard::machine) fn idle_time(&self, id: Option<EntryId>) -> Answer {
        match self.eviction().policy.is_lfu() {
            true => Answer::Resp(PackedResp::new(&RespValue::error(NO_IDLE_TIME)), false),
            false => Answer::Size(id.map_or(0, |id| self.keyspace.idle_s(id)).into()),
        }
    }
}
