//! Whether the slots are gathered in one shard, and why (docs/adr/0016-shards.md). From level 4 on.

use serde::{Deserialize, Serialize};

use super::table::{RoutingTable, ShardPlacement};
use crate::types::{RoutingEpoch, ShardId};

/// Encoded by postcard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SlotLayout {
    /// The shard that owns all slots, or will once `RoutingTable::target` is reached. Invariant: it exists, and all shards
    /// have their replicas on the same nodes.
    pub home: Option<ShardId>,
    /// Slots are leaving the shard that was `home`.
    pub is_spreading: bool,
    /// An operator has changed the shards or cancelled a migration, so the slots never gather.
    pub is_pinned: bool,
    /// The reason of the last change.
    pub reason: Option<LayoutReason>,
    /// The epoch of the last change.
    pub epoch: RoutingEpoch,
}

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LayoutReason {
    /// The only reason to gather.
    Transactions,
    Size,
    Load,
    /// Replicas go to other nodes.
    Nodes,
    Operator,
    /// A node's configuration forbids gathering.
    Setting,
    /// Automatic shards have split.
    Split,
    /// An operator has stopped the slots on their way.
    Cancelled,
}

/// Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LayoutChange {
    /// Moves all slots to the lowest shard.
    Gather,
    /// Moves gathered slots back to their places on the ring.
    Spread(LayoutReason),
    /// Removes the shards that gathering has emptied.
    Merge,
}

impl RoutingTable {
    /// The shard that owns all slots after gathering. `None` while they still move.
    pub fn gathered_in(&self) -> Option<ShardId> {
        self.layout.home.filter(|_| self.target.is_empty() && self.migrations.is_empty())
    }

    /// Whether all shards have their replicas on the same nodes, so that gathering changes no node's data.
    pub fn has_colocated_shards(&self) -> bool {
        let mut nodes = self.shards.values().map(ShardPlacement::nodes);
        nodes.next().is_some_and(|first| nodes.all(|other| other == first))
    }

    /// Whether an operator has chosen a leader on another node than the one that would lead the gathered slots.
    pub fn has_leader_pinned_apart(&self) -> bool {
        let leader = |of: &ShardPlacement| of.replicas.first().map(|placed| placed.node);
        let of_home = self.shards.values().next().and_then(leader);
        self.shards.values().any(|of| of.is_leader_pinned && leader(of) != of_home)
    }

    /// Whether the cache's size follows `maxmemory`, and no limit is set for each shard.
    pub fn is_sized_by_nodes(&self) -> bool {
        self.eviction.maxmemory > 0 && self.eviction.shard_memory == 0
    }
}
