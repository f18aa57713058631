//! The result of a change of the limits, with a forecast of its evictions.

use std::sync::Arc;

use raftcache_admin_model::{PlannedLimits, ShardUsage};
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::cluster::table::RoutingTable;

/// Answer of `Configure::change_eviction`.
#[derive(Debug)]
pub struct EvictionChanged {
    pub table: Arc<RoutingTable>,
    /// See `PlannedLimits::warning`.
    pub warning: Option<String>,
}

impl EvictionChanged {
    /// Also logs the warning, because the reply of `CONFIG SET` has no place for it.
    pub(crate) fn logged(table: Arc<RoutingTable>, before: &ShardUsage) -> Self {
        let staying = table.shards.values().filter(|of| !of.leaves).count();
        let limits = PlannedLimits {
            policy: table.eviction.policy,
            bytes: CacheLimit::Size.of_cache(&table, staying),
            entries: CacheLimit::Entries.of_cache(&table, staying),
            unspillable_bytes: CacheLimit::ShardMemory.of_cache(&table, staying),
        };
        let warning = limits.warning(before, table.shards.len());
        if let Some(effect) = &warning {
            tracing::warn!(effect, "the keys do not fit the new limits");
        }
        EvictionChanged { table, warning }
    }
}
