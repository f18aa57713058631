//! Warns of shards that migrations have left above their quotas (docs/adr/0020-quotas.md), and of quotas that
//! this node cannot hold.

use raftcache_core::cluster::capacity::{memory_shortage, tier_shortage};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::text::units::size::print_rounded;
use raftcache_core::types::{GroupId, NodeId};
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::Registry;

/// A warning for each local shard that is more than one quota step above its quota.
pub(crate) fn warnings(table: &RoutingTable, registry: &Registry<ShardGroup>) -> Vec<String> {
    // While slots move, or a shard asks for memory, quotas still change.
    if !table.target.is_empty() || table.wants_memory() {
        return Vec::new();
    }
    let warning = |(id, group): (GroupId, ShardGroup)| {
        let (bytes, quota) = (group.used_bytes(), table.placement(id)?.quota.bytes_max);
        (bytes > quota + table.quota_step()).then(|| {
            let (bytes, quota) = (print_rounded(bytes), print_rounded(quota));
            format!("{id} holds {bytes} with a quota of {quota}: it evicts the rest if writes need the memory")
        })
    };
    registry.all().into_iter().filter_map(warning).collect()
}

/// Reports a cluster whose limits do not suit this node's disk tier, or its lack of one.
pub(crate) fn tier_warning(
    table: &RoutingTable,
    node: NodeId,
    tier_bytes: Option<u64>,
) -> Option<String> {
    let size = table.formed.bytes_max;
    if table.eviction.shard_memory == 0 {
        // Without the limit, all of a shard may be data that cannot spill.
        return tier_bytes.and(memory_shortage(table, node, size)).map(|figures| {
            format!("with small values, {figures}; run raftcache eviction set --shard-memory")
        });
    }
    tier_shortage(table, node, size, tier_bytes)
        .or_else(|| memory_shortage(table, node, table.eviction.memory_bytes_of(size)))
        .map(|figures| format!("with full shards, {figures}"))
}
