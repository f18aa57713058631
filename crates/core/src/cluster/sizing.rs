//! What nodes and shards report about memory from level 3 on, and the sizes that follow (docs/adr/0020-quotas.md).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::eviction_config::SHARD_BYTES_MAX;
use super::machine::QUOTA_STEPS;
use super::table::{RoutingTable, ShardPlacement};
use crate::types::limits::SHARD_BYTES_MAX_FLOOR;
use crate::types::{NodeId, RoutingEpoch, ShardId};

/// Pressure lowers a quota by half at most.
pub const PRESSURE_MAX: u8 = (QUOTA_STEPS / 2) as u8;

/// A node's report. A field is 0 if the node does not know it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeMemory {
    /// The limit of its process, bytes.
    pub process_max: u64,
    /// The logical bytes that it offers. Counts only until the shards are placed.
    pub maxmemory: u64,
    /// The largest value and request that it takes.
    pub value_bytes: u32,
    pub request_bytes: u32,
    /// Sixteenths of their quotas that its shards shall leave unused, because the process is short of memory.
    pub pressure: u8,
}

/// The quota that a shard needs at once, logical bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct QuotaClaim {
    /// To keep its largest key, and its kept keys. Other shards evict for it.
    pub key_bytes: u64,
    /// To take a large write without eviction. It comes only from unused quota.
    pub write_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MemoryReports {
    pub nodes: BTreeMap<NodeId, NodeMemory>,
    /// Each with the epoch at which its key last grew.
    pub claims: BTreeMap<ShardId, (QuotaClaim, RoutingEpoch)>,
    /// The part of each claim that kept keys need, logical bytes. No shard takes it. Level 6.
    #[serde(skip)]
    pub kept: BTreeMap<ShardId, u64>,
    /// The largest value and request that every node takes now; 0 if none has reported.
    pub value_bytes: u32,
    pub request_bytes: u32,
}

/// The average quota with which so many replicas fill `maxmemory`.
pub fn shard_bytes_of(maxmemory: u64, replicas: u64) -> u64 {
    (maxmemory / replicas.max(1)).clamp(SHARD_BYTES_MAX_FLOOR, SHARD_BYTES_MAX)
}

/// How often the most frequent node occurs.
pub(super) fn most_on_one_node(replicas: impl Iterator<Item = NodeId>) -> u64 {
    let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
    replicas.for_each(|node| *counts.entry(node).or_default() += 1);
    counts.into_values().max().unwrap_or(0)
}

impl RoutingTable {
    /// The replicas on the node that has most. Those that a resize will add count already.
    pub fn most_replicas(&self) -> u64 {
        self.most_replicas_of(self.shards.values())
    }

    fn most_replicas_of<'a>(&self, shards: impl Iterator<Item = &'a ShardPlacement>) -> u64 {
        most_on_one_node(self.nodes_after_growth(shards).into_iter())
    }

    /// The average quota once only these shards are left. A removal never lowers it.
    pub(super) fn shard_bytes_with<'a>(
        &self,
        staying: impl Iterator<Item = &'a ShardPlacement>,
    ) -> u64 {
        match self.eviction.maxmemory {
            0 => self.formed.bytes_max,
            bytes => {
                shard_bytes_of(bytes, self.most_replicas_of(staying)).max(self.formed.bytes_max)
            }
        }
    }

    /// Whether a full shard evicts any key beside its `kept_quota`, and so can give up memory.
    pub fn evicts_any_key(&self) -> bool {
        let policy = self.eviction.policy;
        (!policy.protects_keys() || policy.spares_kept_keys()) && self.follow.role.source.is_none()
    }

    /// Whether shards claim quota for their kept keys.
    pub fn spares_kept_keys(&self) -> bool {
        self.eviction.policy.spares_kept_keys() && self.follow.role.source.is_none()
    }

    /// The quota that a shard's kept keys need; 0 if the smallest quota holds them.
    pub fn kept_quota(&self, shard: ShardId) -> u64 {
        self.memory.kept.get(&shard).copied().unwrap_or(0)
    }

    pub fn claim_of(&self, shard: ShardId) -> QuotaClaim {
        self.memory.claims.get(&shard).map(|(claim, _)| *claim).unwrap_or_default()
    }

    /// The quota below which fairness does not lower a shard.
    pub fn quota_floor(&self, shard: ShardId) -> u64 {
        self.quota_min().max(self.claim_of(shard).key_bytes)
    }

    /// The sixteenths of its quota that the pressure on its nodes leaves to a shard.
    fn usable_steps(&self, shard: ShardId) -> u64 {
        let nodes = self.shards.get(&shard).into_iter().flat_map(ShardPlacement::all);
        let nodes = nodes.filter(|placed| self.is_reachable(placed.node) && self.evicts_any_key());
        let pressure =
            nodes.filter_map(|placed| Some(self.memory.nodes.get(&placed.node)?.pressure));
        QUOTA_STEPS - u64::from(pressure.max().unwrap_or(0).min(PRESSURE_MAX))
    }

    /// The part of its quota that a shard may fill. Pressure does not take the room of its largest key or of
    /// its kept keys.
    pub fn usable_quota(&self, shard: ShardId) -> u64 {
        let quota = self.shards.get(&shard).map_or(0, |of| of.quota.bytes_max);
        let lowered = quota.saturating_mul(self.usable_steps(shard)) / QUOTA_STEPS;
        lowered.max(self.claim_of(shard).key_bytes.min(quota))
    }

    /// The quota of which a shard may fill `bytes`.
    pub fn quota_to_hold(&self, shard: ShardId, bytes: u64) -> u64 {
        bytes.saturating_mul(QUOTA_STEPS).div_ceil(self.usable_steps(shard))
    }
}
