//! Keeps the entries that a backup has yet to store (docs/adr/0027-backups.md).
//!
//! They raise the log's budget, and with it the bound at which writes wait. So no write waits for a backup.

use std::sync::Arc;

use raftcache_base::log_backup::{BackupReaders, UNSTORED_BYTES_MAX};
use raftcache_core::types::ShardId;

use crate::log::store::LogStore;

#[derive(Clone)]
pub struct BackupRetention {
    pub(crate) readers: Arc<BackupReaders>,
    /// `None` for the controller.
    pub(crate) shard: Option<ShardId>,
}

impl BackupRetention {
    /// The highest index that no backup needs. A log that is short of room keeps nothing for them.
    pub(super) fn stored_index(&self, log: &LogStore) -> u64 {
        self.shard
            .filter(|_| !log.is_short_of_room())
            .and_then(|shard| self.readers.stored_index(shard))
            .unwrap_or(u64::MAX)
    }

    /// Tells the node, whose logs share one limit. Call it at least each second.
    pub(super) fn count_unstored(&self, log: &LogStore) {
        if let Some(shard) = self.shard.filter(|_| self.readers.is_followed()) {
            self.readers.on_unstored(shard, log.bytes_after(self.stored_index(log)));
        }
    }

    /// The budget whose kept half has the unstored entries.
    pub(super) fn wanted_budget(&self, log: &LogStore) -> u64 {
        2 * log.bytes_after(self.stored_index(log)).min(UNSTORED_BYTES_MAX)
    }

    /// The highest index that a log above its budget may purge. A backup that needs more than `bytes_max` loses entries.
    pub(super) fn purge_limit(&self, log: &LogStore, bytes_max: u64) -> u64 {
        let index = self.stored_index(log);
        if log.bytes_after(index) < bytes_max { index } else { u64::MAX }
    }
}
