//! The usage of shards, and whether more keys fit.

use std::collections::BTreeMap;

use raftcache_core::cluster::capacity::{
    ShardMemoryUse, entries_shortage, import_shortage, removal_shortage, replica_shortage,
    restore_limits,
};
use raftcache_core::cluster::machine::preview::Move;
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::limits::collection_share_of;
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::ReplicaStatus;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct ReplicaUsage {
    replica: ReplicaId,
    /// Logical bytes.
    bytes: u64,
    /// Without locks.
    keys: u64,
    unspillable_bytes: u64,
    #[serde(default)]
    kept_bytes: u64,
    /// The limit in its log.
    bytes_max: u64,
    /// Keys evicted since the replica started.
    evictions: u64,
}

/// The usage of the replicas that replied.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ShardUsage {
    /// The most advanced replica of each shard comes first.
    shards: BTreeMap<ShardId, Vec<ReplicaUsage>>,
    /// `NodeStatus::tier_bytes_max` of the nodes that replied.
    #[serde(skip)]
    tiers: BTreeMap<NodeId, Option<u64>>,
}

impl ShardUsage {
    pub fn new(mut replicas: Vec<ReplicaStatus>) -> Self {
        replicas.sort_by_key(|of| std::cmp::Reverse((of.applied_index, of.role == "leader")));
        let mut shards: BTreeMap<ShardId, Vec<ReplicaUsage>> = BTreeMap::new();
        for of in replicas {
            let usage = ReplicaUsage {
                replica: of.replica,
                bytes: of.bytes,
                keys: of.keys.saturating_sub(of.locks),
                unspillable_bytes: of.unspillable_bytes,
                kept_bytes: of.kept_bytes,
                bytes_max: of.bytes_max,
                evictions: of.evictions,
            };
            if let Some(shard) = of.group.shard() {
                shards.entry(shard).or_default().push(usage);
            }
        }
        ShardUsage { shards, tiers: BTreeMap::new() }
    }

    pub fn with_tiers(self, tiers: BTreeMap<NodeId, Option<u64>>) -> Self {
        ShardUsage { tiers, ..self }
    }

    /// Whether every replica of every shard has answered.
    pub fn is_complete(&self, table: &RoutingTable) -> bool {
        let answered = |shard| self.shards.get(shard).map_or(0, Vec::len);
        table.shards.iter().all(|(shard, of)| answered(shard) >= of.replicas.len())
    }

    /// Logical bytes of each shard of which a replica answered.
    pub fn bytes(&self) -> BTreeMap<ShardId, u64> {
        self.held(CacheLimit::Size)
    }

    /// The part of `bytes` that `volatile-cache-lru` never evicts. Below level 6, that is the collections and locks.
    pub fn kept_bytes(&self) -> BTreeMap<ShardId, u64> {
        self.shards
            .iter()
            .filter_map(|(shard, of)| Some((*shard, of.first()?.kept_bytes)))
            .collect()
    }

    /// The usage of each shard of which a replica answered, in the unit of `limit`.
    pub fn held(&self, limit: CacheLimit) -> BTreeMap<ShardId, u64> {
        let amount = |of: &ReplicaUsage| match limit {
            CacheLimit::Size => of.bytes,
            CacheLimit::Entries => of.keys,
            CacheLimit::ShardMemory => of.unspillable_bytes,
        };
        self.shards.iter().filter_map(|(shard, of)| Some((*shard, amount(of.first()?)))).collect()
    }

    /// The lower amounts of this poll and an `earlier` one, for the shards that answered both. One poll counts a key twice
    /// if a request moves it between the answers of its shards.
    pub fn confirmed_by(&self, earlier: &ShardUsage) -> ShardUsage {
        let mut lower = self.clone();
        lower.shards.retain(|shard, replicas| {
            let before = earlier.shards.get(shard).and_then(|of| of.first());
            let Some((now, before)) = replicas.first_mut().zip(before) else { return false };
            now.bytes = now.bytes.min(before.bytes);
            now.keys = now.keys.min(before.keys);
            now.unspillable_bytes = now.unspillable_bytes.min(before.unspillable_bytes);
            true
        });
        lower
    }

    /// Whether the shard has logged a limit of at least so many logical bytes.
    pub fn has_limit(&self, shard: ShardId, bytes: u64) -> bool {
        self.shards.get(&shard).and_then(|of| of.first()).is_some_and(|of| of.bytes_max >= bytes)
    }

    fn memory(&self, table: &RoutingTable) -> Option<ShardMemoryUse> {
        ShardMemoryUse::new(table, self.held(CacheLimit::ShardMemory))
    }

    /// The figures, if a node cannot hold the replicas that move to it.
    pub fn replica_shortage(&self, table: &RoutingTable, moves: &[Move]) -> Option<String> {
        let held = [&self.bytes(), &self.held(CacheLimit::ShardMemory)];
        self.tiers
            .iter()
            .find_map(|(node, tier)| replica_shortage(table, moves, (*node, *tier), held))
    }

    /// The figures, if the other shards cannot hold the keys of `shard`.
    pub fn removal_shortage(&self, table: &RoutingTable, shard: ShardId) -> Option<String> {
        removal_shortage(table, &self.bytes(), shard)
            .or_else(|| self.memory(table)?.removal_shortage(table, shard))
    }

    /// Keys evicted since `before`, of each shard that evicted any.
    pub fn evicted_since(&self, before: &ShardUsage) -> BTreeMap<ShardId, u64> {
        let of_shard = |(shard, then): (&ShardId, &Vec<ReplicaUsage>)| {
            // Each replica counts by itself, and from 0 when it restarts.
            let since = |then: &ReplicaUsage| {
                let now = self.shards.get(shard)?.iter().find(|now| now.replica == then.replica)?;
                now.evictions.checked_sub(then.evictions)
            };
            Some((*shard, then.iter().find_map(since).filter(|keys| *keys > 0)?))
        };
        before.shards.iter().filter_map(of_shard).collect()
    }
}

/// Answer of `Admin::check_import`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImportCheck {
    /// The figures, if the keys do not fit.
    pub shortage: Option<String>,
    pub usage: ShardUsage,
    /// The bytes fit after the RPC `RestoreReserve`, whatever `shortage` says.
    pub needs_reservation: bool,
    /// Logical bytes of the largest entry that holds a collection.
    pub collection_bytes_max: u64,
    /// For `with_unspillable`, if the cluster has that limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    memory: Option<ShardMemoryUse>,
}

impl ImportCheck {
    /// Checks an import of so many logical bytes and keys into each slot.
    pub fn new(
        table: &RoutingTable,
        usage: ShardUsage,
        slot_bytes: &[u64],
        slot_keys: &[u64],
    ) -> Self {
        let shortage = import_shortage(table, &usage.bytes(), slot_bytes)
            .or_else(|| entries_shortage(table, &usage.held(CacheLimit::Entries), slot_keys));
        let shared = table.formed.bytes_max.max(table.eviction.sizes.node_bytes);
        let share = collection_share_of(table.eviction.memory_bytes_of(shared));
        ImportCheck {
            shortage,
            needs_reservation: restore_limits(table, &usage.bytes(), slot_bytes).is_some(),
            memory: usage.memory(table),
            usage,
            collection_bytes_max: share,
        }
    }

    /// Also checks the bytes of each slot that cannot spill. The request has no field for them.
    pub fn with_unspillable(mut self, slot_bytes: &[u64]) -> Self {
        self.shortage = self.shortage.or_else(|| self.memory.as_ref()?.import_shortage(slot_bytes));
        self
    }
}

/// The refusal of a command that would evict.
pub fn capacity_error(shortage: &str) -> Error {
    let problem = format!(
        "is needed, as keys would be evicted: {shortage}. Raise the limit with raftcache eviction set, or pass --allow-eviction"
    );
    Reason::InvalidArgument { field: "allow_eviction", problem }.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(evictions: &[(u64, u64)]) -> ShardUsage {
        let replica = |(id, evictions): &(u64, u64)| ReplicaUsage {
            replica: ReplicaId(*id),
            bytes: 0,
            keys: 0,
            unspillable_bytes: 0,
            kept_bytes: 0,
            bytes_max: 0,
            evictions: *evictions,
        };
        ShardUsage {
            shards: BTreeMap::from([(ShardId(0), evictions.iter().map(replica).collect())]),
            tiers: BTreeMap::new(),
        }
    }

    #[test]
    fn a_key_that_moved_during_a_poll_counts_once() {
        let poll = |bytes: [u64; 2]| {
            let idle = usage(&[(1, 0)]).shards[&ShardId(0)][0];
            let shards =
                (0..).map(ShardId).zip(bytes.map(|bytes| vec![ReplicaUsage { bytes, ..idle }]));
            ShardUsage { shards: shards.collect(), tiers: BTreeMap::new() }
        };
        assert_eq!(poll([15, 15]).confirmed_by(&poll([15, 5])), poll([15, 5]));
        assert_eq!(poll([5, 15]).confirmed_by(&poll([15, 15])), poll([5, 15]));
        assert_eq!(poll([15, 15]).confirmed_by(&ShardUsage::default()), ShardUsage::default());
    }

    #[test]
    fn evictions_are_counted_by_a_replica_that_ran_all_the_time() {
        let before = usage(&[(1, 100), (2, 7)]);
        let since =
            |now: &[(u64, u64)]| usage(now).evicted_since(&before).into_values().sum::<u64>();
        assert_eq!(since(&[(2, 9), (1, 100)]), 0, "a follower caught up");
        assert_eq!(since(&[(2, 12), (1, 105)]), 5);
        assert_eq!(since(&[(2, 12), (1, 0)]), 5, "the first one restarted");
        assert_eq!(since(&[(2, 12), (3, 40)]), 5, "it was replaced");
    }
}
