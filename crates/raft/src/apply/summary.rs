//! The figures of a machine that stay readable while a long entry holds its lock.

use raftcache_core::shard::machine::{DatabaseStats, MachineStats};
use raftcache_core::types::Level;

/// During a long entry, it shows the state just before that entry. The controller's machine leaves most fields empty.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    pub digest: u64,
    pub live_bytes: u64,
    pub log_time_ms: u64,
    pub wall_offset_ms: Option<i64>,
    pub is_recording: bool,
    pub level: Level,
    pub hash_seed: u64,
    pub stats: MachineStats,
    /// Keys that are no locks.
    pub values: u64,
    pub databases: Vec<DatabaseStats>,
    pub unspillable_bytes: u64,
    pub copying_slots: usize,
    pub halted_slots: usize,
}
