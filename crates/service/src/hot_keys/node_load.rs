//! The load of one node, by which the controller splits shards and moves leaders.

use std::collections::BTreeMap;

use raftcache_core::types::ShardId;
use serde::{Deserialize, Serialize};

/// Follows a `LoadReport` in postcard. The skipped fields come last.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeActivity {
    /// Operations a second from this node's clients.
    pub shards: BTreeMap<ShardId, u64>,
    pub mix: OperationMix,
    pub process: ProcessLoad,
    pub spans: SpanRates,
    #[serde(skip)]
    pub writes: WriteRates,
}

/// Counted, not sampled. Rates per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SpanRates {
    /// All operations of this node's clients.
    pub operations: u64,
    /// Those that went to the coordinator.
    pub coordinated: u64,
    /// Scripts that used several slots of a shard that this node leads, whichever keys they declared.
    pub multi_slot_scripts: u64,
}

/// The causes of the writes that shards log. Counted, not sampled. Rates per minute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WriteRates {
    /// Requests of this node's clients that went to the coordinator.
    pub spanning_requests: u64,
    /// The writes that those requests cause.
    pub spanning: u64,
    /// All other writes of the shards that this node leads.
    pub local: u64,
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
    /// The share of the time in which the busiest shard that it leads applies entries or runs scripts.
    pub apply_percent: u16,
    /// A client has read the slots here, or an open connection has fetched the routing table.
    pub has_routing_clients: bool,
    /// It has `cluster.shards = "auto"`, and the cluster can split.
    pub has_auto_shards: bool,
    /// As `apply_percent`, added up over the shards that it leads.
    #[serde(skip)]
    pub apply_percent_total: u16,
    /// Whether its configuration lets the slots gather; `None` if it has not said so yet.
    #[serde(skip)]
    pub allows_gathering: Option<bool>,
}

impl NodeActivity {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let ProcessLoad { apply_percent_total, allows_gathering, .. } = self.process;
        postcard::to_extend(&(self, apply_percent_total, allows_gathering, self.writes), out)
            .expect("numbers can be encoded");
    }

    /// Also returns the bytes that follow.
    pub(super) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let ((node, apply_percent_total, allows_gathering, writes), rest) =
            postcard::take_from_bytes::<(Self, u16, Option<bool>, WriteRates)>(bytes).ok()?;
        let process = ProcessLoad { apply_percent_total, allows_gathering, ..node.process };
        Some((NodeActivity { process, writes, ..node }, rest))
    }

    /// Operations a second over all shards.
    pub fn operations(&self) -> u64 {
        self.shards.values().copied().fold(0, u64::saturating_add)
    }
}
