//! Counts the results of an export, and names each loss on standard error.

use std::io;

use raftcache_core::rdb;
use serde::Serialize;

use crate::cluster_snapshot::SnapshotKey;
use crate::key_report::{name_failure, name_key, name_library};
use crate::render::count_lines;

/// The result for one key or library.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ExportResult {
    Exported,
    /// The server has it already, and keeps its own.
    Present,
    Failed(String),
}

impl From<rdb::Error> for ExportResult {
    fn from(error: rdb::Error) -> Self {
        ExportResult::Failed(error.to_string())
    }
}

#[derive(Debug, Default, Serialize)]
pub(super) struct ExportTotals {
    pub exported: u64,
    present: u64,
    failed: u64,
    locks: u64,
    /// Exported values that were to become stale before they expire.
    soft_ttls: u64,
    /// Values in the RDB file that a server loads only with their module.
    pub documents_in_file: u64,
    pub filters_in_file: u64,
    /// Exported keys, or the server's own.
    pub evicted: u64,
    /// Shards with an unacknowledged alarm of a lost majority.
    pub lost_shards: usize,
    libraries_exported: u64,
    libraries_failed: u64,
    /// The file of commands that completes the RDB file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub commands_file: Option<String>,
}

impl ExportTotals {
    pub fn record(&mut self, key: &SnapshotKey, result: ExportResult) -> io::Result<()> {
        match result {
            ExportResult::Exported => {
                self.exported += 1;
                let refill = key.entry.view().refill();
                self.soft_ttls +=
                    u64::from(refill.is_some_and(|refill| refill.soft_ms < key.entry.deadline_ms));
            }
            ExportResult::Present => self.present += 1,
            ExportResult::Failed(why) => {
                self.failed += 1;
                name_key(key.database(), key.name(), &why)?;
            }
        }
        Ok(())
    }

    pub fn record_lock(&mut self, lock: &SnapshotKey) -> io::Result<()> {
        self.locks += 1;
        let why = "Redis and Valkey have no locks with fencing tokens";
        name_failure(&format!("database {}, lock", lock.database()), lock.name(), why)
    }

    pub fn record_library(&mut self, name: &[u8], result: ExportResult) -> io::Result<()> {
        let why = match &result {
            ExportResult::Exported => {
                self.libraries_exported += 1;
                return Ok(());
            }
            ExportResult::Present => "the server has other code; --replace overwrites it",
            ExportResult::Failed(why) => why,
        };
        self.libraries_failed += 1;
        name_library(name, why)
    }

    /// A key that the server keeps may be older than ours, so it counts as a failure.
    pub fn is_complete(&self) -> bool {
        self.present + self.failed + self.locks + self.evicted + self.libraries_failed == 0
            && self.lost_shards == 0
    }

    pub fn text(&self) -> String {
        let others = [
            (self.soft_ttls, "of them had a soft TTL, and keep only their TTL"),
            (
                self.documents_in_file,
                "of them are JSON documents: a server needs RedisJSON or valkey-json to load the file",
            ),
            (
                self.filters_in_file,
                "of them are Bloom filters: a server needs RedisBloom to load the file",
            ),
            (self.present, "keys existed and were NOT REPLACED; --replace overwrites them"),
            (self.failed, "keys were NOT EXPORTED whole"),
            (self.locks, "locks were NOT EXPORTED; --skip-locks accepts that"),
            (self.evicted, "keys were EVICTED by the server meanwhile"),
            (
                self.lost_shards as u64,
                "shards LOST THEIR KEYS before the export; raftcache alarm ack accepts that",
            ),
            (self.libraries_exported, "function libraries were exported"),
            (self.libraries_failed, "function libraries were NOT EXPORTED"),
        ];
        let mut text = format!("exported {} keys\n", self.exported);
        text += &count_lines(&others);
        if let Some(path) = &self.commands_file {
            text += &format!(
                "after the server has loaded the file, add the rest: redis-cli --pipe < {path}\n"
            );
        }
        text
    }
}
