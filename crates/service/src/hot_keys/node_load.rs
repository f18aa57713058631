//! The load of one node, by which the controller splits shards and moves leaders.

use std::collections::BTreeMap;

use raftcache_core::types::ShardId;
use serde::{Deserialize, Serialize};

/// Follows a `LoadReport` in postcard. Builds below level 3 ignore it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeActivity {
    /// Operations a second from this node's clients.
    pub shards: BTreeMap<ShardId, u64>,
    pub mix: OperationMix,
    pub process: ProcessLoad,
}

/// Estimated operations of the last second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OperationMix {
    /// Parts of atomic requests over several slots.
    pub spanning: u64,
    /// Reads that any replica may answer.
    pub follower_reads: u64,
}

/// The part that the node measures outside the service.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ProcessLoad {
    /// The cores that the node's workers can use.
    pub cores: u16,
    /// The process's CPU use, in percent of `cores`.
    pub cpu_percent: u16,
    /// The share of the time in which the busiest shard that it leads applies entries.
    pub apply_percent: u16,
    /// Some of its clients may find the leaders by themselves.
    pub has_routing_clients: bool,
    /// It has `cluster.shards = "auto"`, and the cluster can split.
    pub has_auto_shards: bool,
}

impl NodeActivity {
    /// Operations a second over all shards.
    pub fn operations(&self) -> u64 {
        self.shards.values().copied().fold(0, u64::saturating_add)
    }
}
