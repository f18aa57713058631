//! Decides from the answer of `GET /admin/cluster/status` whether a node may stop, and how to drain nodes. Pure.

use std::collections::BTreeSet;

use raftcache_admin_model::{Change, NodeState};
use raftcache_core::cluster::eviction_config::SHARD_MEMORY_MIN;
use raftcache_core::text::units::size;
use raftcache_core::types::{GroupId, ShardId};
use serde::Deserialize;

#[derive(Clone, Debug, Deserialize)]
pub(super) struct ClusterView {
    nodes: Vec<NodeView>,
    controller: GroupView,
    shards: Vec<GroupView>,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct NodeView {
    node: u64,
    state: NodeState,
    holds: usize,
    controller: bool,
    ready: bool,
    /// Set if the node did not answer.
    error: Option<String>,
}

#[derive(Clone, Debug, Deserialize)]
struct GroupView {
    /// `None` for the controller.
    shard: Option<ShardId>,
    bytes_max: Option<u64>,
    /// `None` without a leader.
    unspillable_bytes: Option<u64>,
    replicas: Vec<ReplicaView>,
}

#[derive(Clone, Debug, Deserialize)]
struct ReplicaView {
    node: u64,
    role: String,
    /// `None` if the replica does not run, or its node did not answer.
    applied_index: Option<u64>,
}

impl GroupView {
    fn voters(&self) -> impl Iterator<Item = &ReplicaView> {
        self.replicas.iter().filter(|replica| replica.role != "learner")
    }

    fn applied_index(&self) -> Option<u64> {
        self.voters().filter_map(|replica| replica.applied_index).max()
    }
}

impl ClusterView {
    pub(super) fn has_node(&self, id: u64) -> bool {
        self.node(id).is_some()
    }

    pub(super) fn is_draining(&self, id: u64) -> bool {
        self.node(id).is_some_and(|node| node.state == NodeState::Draining)
    }

    fn node(&self, id: u64) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.node == id)
    }

    fn groups(&self) -> impl Iterator<Item = &GroupView> {
        self.shards.iter().chain([&self.controller])
    }

    /// Nodes with a replica of the group. During a move, that is one more than usual.
    fn width(&self, group: &GroupView) -> usize {
        match group.shard {
            Some(_) => group.replicas.iter().map(|r| r.node).collect::<BTreeSet<_>>().len(),
            // The page lists only the controller's running replicas.
            None => self.nodes.iter().filter(|node| node.controller).count(),
        }
    }

    /// The setting is odd, so rounding down to an odd number leaves out a joining replica.
    fn replicas_per_shard(&self) -> usize {
        self.shards.iter().map(|shard| self.width(shard).saturating_sub(1) | 1).min().unwrap_or(0)
    }

    /// Groups that have a quorum now, but no quorum of current replicas without node `id`. A replica is current if it
    /// has applied all that its group had applied in the view `before`.
    pub(super) fn groups_needing(&self, id: u64, before: &ClusterView) -> BTreeSet<GroupId> {
        let applied = |shard: Option<ShardId>| {
            before.groups().find(|group| group.shard == shard)?.applied_index()
        };
        let is_ready = |id: u64| self.node(id).is_some_and(|node| node.ready);
        let needs = |group: &&GroupView| {
            let width = self.width(group);
            let running = || group.voters().filter(|replica| replica.applied_index.is_some());
            let current = running().filter(|replica| {
                // A node that is not ready may be stopping. But nodes with one common problem must not wait for each
                // other.
                replica.node != id
                    && (is_ready(replica.node) || !is_ready(id))
                    && replica.applied_index >= applied(group.shard)
            });
            width > 2
                && running().any(|replica| replica.node == id)
                && running().count() >= width.div_ceil(2)
                && current.count() <= width / 2
        };
        let id_of = |group: &GroupView| group.shard.map_or(GroupId::CONTROLLER, GroupId::of_shard);
        self.groups().filter(needs).map(id_of).collect()
    }

    /// Checks that the nodes up to `pods` can take all replicas.
    pub(super) fn check_remaining(&self, pods: u64) -> Result<(), String> {
        let remaining = self.nodes.iter().filter(|node| node.node <= pods);
        let members = remaining.filter(|node| node.state == NodeState::Member).count();
        let needed = self.replicas_per_shard();
        if members < needed {
            return Err(format!(
                "{members} nodes that take replicas would remain, and a shard needs {needed}: keep more pods"
            ));
        }
        Ok(())
    }

    /// Checks that `pods` nodes can hold the controller, which begins with a replica on each founder. During a drain, the
    /// page may count a joining replica too, so a repeated scale-down passes.
    pub(super) fn check_controller(&self, pods: u64) -> Result<(), String> {
        let (width, needed) = (self.width(&self.controller), self.replicas_per_shard());
        let has_begun = self.nodes.iter().any(|node| node.state == NodeState::Draining);
        if width as u64 > pods && !has_begun {
            return Err(format!(
                "the controller has {width} replicas, and {pods} nodes would remain: first run raftcache replicas set {needed}"
            ));
        }
        Ok(())
    }

    /// Checks that the shards' quotas fit on `pods` nodes.
    pub(super) fn check_size(&self, pods: u64, node_size_max: u64) -> Result<(), String> {
        self.check_share(pods, self.quotas()?, node_size_max, "memory, or tier.size with a tier")
    }

    /// The lower shard memory that `pods` nodes need, if they need one. The present value suits the nodes that founded the
    /// cluster, so only the data that the shards hold now is a reason to refuse.
    pub(super) fn fit_memory(
        &self,
        pods: u64,
        shard_memory_max: u64,
        node_memory_max: u64,
    ) -> Result<Option<u64>, String> {
        let Err(problem) = self.check_memory(pods, shard_memory_max, node_memory_max) else {
            return Ok(None);
        };
        let replicas = (self.shards.len() * self.replicas_per_shard()).max(1) as u64;
        let share = node_memory_max.saturating_mul(pods) / replicas;
        let fitting = share - share % SHARD_MEMORY_MIN;
        // One collection may take only four fifths of it, and writes go on meanwhile.
        let held_max = fitting / 5 * 4;
        let fits = |shard: &GroupView| shard.unspillable_bytes.is_some_and(|held| held <= held_max);
        // Without a shard memory, the nodes have no tier yet, and nothing spills.
        if fitting == 0 || shard_memory_max == 0 {
            return Err(problem);
        }
        if !self.shards.iter().all(fits) {
            let fitting = size::print(fitting);
            return Err(format!(
                "{problem}, or accept evictions with raftcache eviction set --shard-memory {fitting}"
            ));
        }
        Ok(Some(fitting))
    }

    /// Checks the room for the data that cannot spill to the tier. A `shard_memory_max` of 0 is no limit.
    fn check_memory(
        &self,
        pods: u64,
        shard_memory_max: u64,
        node_memory_max: u64,
    ) -> Result<(), String> {
        let bytes = match shard_memory_max.saturating_mul(self.shards.len() as u64) {
            0 => self.quotas()?,
            limit => self.quotas()?.min(limit),
        };
        self.check_share(pods, bytes, node_memory_max, "memory for the data that cannot spill")
    }

    fn quotas(&self) -> Result<u64, &'static str> {
        self.shards
            .iter()
            .map(|shard| shard.bytes_max)
            .sum::<Option<u64>>()
            .ok_or("a shard has no leader")
    }

    fn check_share(&self, pods: u64, bytes: u64, max: u64, resource: &str) -> Result<(), String> {
        let each = bytes * self.replicas_per_shard() as u64 / pods;
        if each > max {
            let (each, max) = (size::print_rounded(each), size::print_rounded(max));
            return Err(format!(
                "each of {pods} nodes would hold up to {each}, and has room for {max}: first remove shards or add \
                 {resource}"
            ));
        }
        Ok(())
    }

    /// The next orders for the nodes above `pods`, and the replicas that they hold. All are drained together, so that
    /// no replica moves to another leaving node.
    pub(super) fn drain_orders(&self, pods: u64) -> (Vec<(u64, Change)>, usize) {
        let (mut orders, mut left) = (Vec::new(), 0);
        for node in self.nodes.iter().filter(|node| node.node > pods) {
            let holds = node.holds + usize::from(node.controller);
            left += holds;
            if node.state != NodeState::Draining {
                orders.push((node.node, Change::Drain));
                // It may get a replica before the order takes effect.
                left = left.max(1);
            } else if holds == 0 && node.error.is_some() {
                // A pod that is down runs no hook.
                orders.push((node.node, Change::Remove));
            }
        }
        (orders, left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The controller and one shard of 100 bytes on nodes 1 to 3.
    fn view(nodes: u64) -> ClusterView {
        let replica = |node| ReplicaView { node, role: "follower".into(), applied_index: Some(9) };
        let replicas = || (1..=3).map(replica).collect();
        let group = |shard| GroupView {
            shard,
            bytes_max: Some(100),
            unspillable_bytes: Some(0),
            replicas: replicas(),
        };
        let node = |node| {
            let (controller, holds) = (node <= 3, usize::from(node <= 3));
            NodeView { node, ready: true, controller, holds, ..NodeView::default() }
        };
        let nodes = (1..=nodes).map(node).collect();
        ClusterView { nodes, controller: group(None), shards: vec![group(Some(ShardId(0)))] }
    }

    #[test]
    fn a_restart_waits_only_while_that_saves_a_quorum() {
        let needing = |change: fn(&mut ClusterView)| {
            let mut now = view(4);
            change(&mut now);
            assert!(now.groups_needing(4, &view(4)).is_empty(), "node 4 holds nothing");
            now.groups_needing(1, &view(4)).len()
        };
        assert_eq!(needing(|_| ()), 0);
        assert_eq!(needing(|v| v.shards[0].replicas[0].applied_index = Some(20)), 0, "new writes");
        assert_eq!(needing(|v| v.shards[0].replicas[2].applied_index = Some(8)), 1, "one lags");
        assert_eq!(needing(|v| v.shards[0].replicas[2].applied_index = None), 1, "one is down");
        assert_eq!(needing(|v| v.shards[0].replicas[2].role = "learner".into()), 1);
        assert_eq!(needing(|v| v.controller.replicas.truncate(2)), 1);
        assert_eq!(needing(|v| v.controller.replicas.truncate(1)), 0, "no quorum to save");
        assert_eq!(needing(|v| v.nodes[2].ready = false), 2, "one is stopping");
        assert_eq!(needing(|v| v.nodes.iter_mut().for_each(|node| node.ready = false)), 0);
    }

    #[test]
    fn leaving_nodes_are_drained_together_and_a_dead_one_is_removed_when_empty() {
        let mut view = view(5);
        assert_eq!(view.drain_orders(3), (vec![(4, Change::Drain), (5, Change::Drain)], 1));
        view.nodes[3..].iter_mut().for_each(|node| node.state = NodeState::Draining);
        (view.nodes[4].controller, view.nodes[4].error) = (true, Some("down".into()));
        assert_eq!(view.drain_orders(3), (vec![], 1));
        view.nodes[4].controller = false;
        assert_eq!(view.drain_orders(3), (vec![(5, Change::Remove)], 0));
    }

    #[test]
    fn the_shard_memory_shrinks_with_the_cluster_unless_that_evicts() {
        let mut view = view(4);
        view.shards[0].bytes_max = Some(341 << 20);
        view.shards = vec![view.shards[0].clone(); 6];
        let fit = |view: &ClusterView, mib: u64| view.fit_memory(3, mib << 20, 682 << 20);
        assert_eq!([fit(&view, 96), fit(&view, 116)], [Ok(None), Ok(Some(227 << 19))]);
        for held in [Some(92 << 20), None] {
            view.shards[5].unspillable_bytes = held;
            assert!(fit(&view, 116).unwrap_err().contains("eviction set --shard-memory"));
        }
    }

    #[test]
    fn the_remaining_nodes_must_take_all_replicas() {
        let mut view = view(5);
        let joins = ReplicaView { node: 4, role: "learner".into(), applied_index: Some(0) };
        view.shards[0].replicas.push(joins);
        assert!(view.check_remaining(3).is_ok() && view.check_remaining(2).is_err());
        assert!(view.check_size(4, 75).is_ok() && view.check_size(3, 99).is_err());
        assert!(view.check_memory(3, 10, 10).is_ok() && view.check_memory(3, 10, 9).is_err());
        assert!(view.check_memory(3, 500, 100).is_ok() && view.check_memory(3, 0, 99).is_err());
        view.nodes[0].state = NodeState::Silent;
        assert!(view.check_remaining(3).is_err());
    }
}
