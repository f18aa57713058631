//! Derives the size of the shards and the limits on requests from the nodes' reports. From level 3 on.

use super::{ClusterMachine, ClusterReply};
use crate::cluster::sizing::{NodeMemory, most_on_one_node, shard_bytes_of};
use crate::cluster::table::RoutingTable;
use crate::types::{NodeId, RoutingEpoch};

impl ClusterMachine {
    /// Ignores a late report from an earlier incarnation.
    pub(super) fn report_memory(
        &mut self,
        node: NodeId,
        incarnation: u64,
        memory: NodeMemory,
    ) -> Option<ClusterReply> {
        if self.state.incarnations.get(&node).is_some_and(|known| *known <= incarnation) {
            self.state.table.memory.nodes.insert(node, memory);
        }
        None
    }
}

impl RoutingTable {
    /// Whether the shards cannot be placed yet, because a smaller founder may still report.
    pub fn awaits_memory_reports(&self) -> bool {
        self.eviction.maxmemory > 0 && self.memory.nodes.len() < usize::from(self.formed.nodes_min)
    }

    /// Sizes the first shards, whose replicas go to these nodes. The smallest founder decides.
    pub(super) fn size_first_shards(&mut self, replicas: impl Iterator<Item = NodeId>) {
        let replicas = most_on_one_node(replicas);
        if self.eviction.maxmemory > 0 {
            let offers =
                self.memory.nodes.values().map(|of| of.maxmemory).filter(|bytes| *bytes > 0);
            self.eviction.maxmemory = offers.fold(self.eviction.maxmemory, u64::min);
            self.formed.bytes_max = shard_bytes_of(self.eviction.maxmemory, replicas);
        }
        self.derive_limits(replicas);
    }

    /// Follows a command that met `shards_before` shards.
    pub(super) fn settle_sizes(&mut self, shards_before: usize) {
        if !self.level.has_node_sizes() || self.shards.is_empty() {
            return;
        }
        self.memory.nodes.retain(|node, _| self.nodes.contains_key(node));
        self.memory.claims.retain(|shard, _| self.shards.contains_key(shard));
        self.memory.kept.retain(|shard, _| self.memory.claims.contains_key(shard));
        let replicas = self.most_replicas();
        if self.eviction.maxmemory > 0 && ![0, self.shards.len()].contains(&shards_before) {
            // A new shard never shrinks the cache, even if the replicas then divide less evenly.
            let total = self.formed.bytes_max.saturating_mul(shards_before as u64);
            let average = match self.shards.len() > shards_before {
                true => shard_bytes_of(self.eviction.maxmemory, replicas)
                    .max(total / self.shards.len() as u64),
                false => self.shard_bytes_with(self.shards.values()),
            };
            if average != self.formed.bytes_max {
                self.scale_quotas(average);
                self.eviction.epoch = RoutingEpoch(self.epoch.0 + 1);
            }
        }
        self.derive_limits(replicas);
    }

    /// Leaves `EvictionConfig::epoch` as it is, or a forced controller would not restore a policy that it has forgotten.
    fn derive_limits(&mut self, most_replicas: u64) {
        if !self.level.has_node_sizes() {
            return;
        }
        let has_left = |node: NodeId| {
            (self.draining.contains(&node) || self.gone.contains(&node)) && self.held_by(node) == 0
        };
        let nodes = self.nodes.keys().filter(|node| !has_left(**node));
        let reports: Vec<NodeMemory> =
            nodes.map(|node| self.memory.nodes.get(node).copied().unwrap_or_default()).collect();
        let known = || reports.iter().filter(|of| of.request_bytes > 0);
        self.memory.value_bytes = known().map(|of| of.value_bytes).min().unwrap_or(0);
        self.memory.request_bytes = known().map(|of| of.request_bytes).min().unwrap_or(0);
        // The shards' limits do not fall: they must still move, rename and pop what they have accepted.
        let sizes = &mut self.eviction.sizes;
        sizes.node_bytes =
            sizes.node_bytes.max(self.formed.bytes_max.saturating_mul(most_replicas));
        if known().count() == reports.len() {
            sizes.value_bytes = sizes.value_bytes.max(self.memory.value_bytes);
            sizes.request_bytes = sizes.request_bytes.max(self.memory.request_bytes);
        }
    }
}
