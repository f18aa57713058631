//! Warns of shards that migrations have left above their quotas (docs/adr/0016-quotas.md).

use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::GroupId;
use raftcache_core::types::units::size::print_rounded;

use crate::raft::shard_group::ShardGroup;
use crate::service::Registry;

/// A warning for each local shard that is more than one quota step above its quota.
pub(super) fn warnings(table: &RoutingTable, registry: &Registry<ShardGroup>) -> Vec<String> {
    // While slots move, or a shard asks for memory, quotas still change.
    if !table.target.is_empty() || table.wants_memory() {
        return Vec::new();
    }
    let warning = |(id, group): (GroupId, ShardGroup)| {
        let (bytes, quota) =
            (group.replica().with_machine(Machine::bytes), table.placement(id)?.quota.bytes_max);
        (bytes > quota + table.quota_step()).then(|| {
            let (bytes, quota) = (print_rounded(bytes), print_rounded(quota));
            format!("{id} holds {bytes} with a quota of {quota}: it evicts the rest if writes need the memory")
        })
    };
    registry.all().into_iter().filter_map(warning).collect()
}
