//! Resizes every group to the number of replicas that an operator has set. From level 3 on.

use super::{ClusterMachine, EndReplacement};
use crate::cluster::placement::{add_nodes, worst_node};
use crate::cluster::resize::Resize;
use crate::cluster::sizing::shard_bytes_of;
use crate::cluster::table::{
    GroupReplicas, Replacing, ReplicaPlacement, RoutingTable, ShardPlacement,
};
use crate::types::{GroupId, NodeId, ReplicaId, RoutingEpoch};

impl ClusterMachine {
    /// Rolls back blocked resizes, and begins those that copy no keys. Runs before `heal`: a lost replica that leaves
    /// needs no successor.
    pub(super) fn resize_groups(&mut self) {
        for id in Vec::from_iter(self.state.table.groups_to_resize().map(|(id, _)| id)) {
            let table = &self.state.table;
            let group = table.group(id).expect("it was found there");
            if group.replacing.is_some() {
                if table.blocks_resize(group)
                    && let Some((_, Some(running))) = self.state.table.group_mut(id)
                {
                    running.take_back = true;
                }
            } else if let Some(leaving) = table.replicas_to_remove(group.placed) {
                self.begin_resize(id, Resize::Shrink(leaving));
            } else if id == GroupId::CONTROLLER
                && let Some(nodes) = table.nodes_to_add(group.placed)
            {
                self.grow(id, nodes);
            }
        }
    }

    /// False if no shard can grow now.
    pub(super) fn grow_next_shard(&mut self) -> bool {
        let table = &self.state.table;
        let next = table
            .groups_to_resize()
            .filter(|(id, group)| *id != GroupId::CONTROLLER && group.replacing.is_none())
            .find_map(|(id, group)| Some((id, table.nodes_to_add(group.placed)?)));
        let Some((id, nodes)) = next else { return false };
        self.grow(id, nodes);
        true
    }

    fn grow(&mut self, group: GroupId, nodes: Vec<NodeId>) {
        let joining = nodes.into_iter().map(|node| self.state.replica_on(node)).collect();
        self.begin_resize(group, Resize::Grow(joining));
    }

    fn begin_resize(&mut self, group: GroupId, resize: Resize) {
        let resize = Replacing::of_resize(ReplicaId(self.state.next_replica), resize);
        self.state.next_replica += 1;
        let (placed, replacing) = self.state.table.group_mut(group).expect("it was found there");
        // The preferred leader must be one that stays.
        placed.sort_by_key(|placed| resize.leaving().contains(&placed.replica));
        *replacing = Some(resize);
    }

    pub(super) fn end_resize(&mut self, end: &EndReplacement, resize: &Replacing) {
        let table = &mut self.state.table;
        let mut removed = Vec::from_iter(resize.joining().iter().map(|joins| joins.replica));
        if end.joined {
            removed = resize.leaving().to_vec();
            let (placed, _) = table.group_mut(end.group).expect("its resize was found there");
            placed.retain(|placed| !removed.contains(&placed.replica));
            placed.extend(resize.joining());
            if let Some(shard) = end.group.shard().and_then(|shard| table.shards.get_mut(&shard)) {
                shard.initialized = true;
            }
        }
        for replica in removed {
            // As after a replacement, the data of a shard's lost voter stays.
            if !table.lost.remove(&replica) || !end.joined || end.group == GroupId::CONTROLLER {
                table.record_moved(replica);
            }
        }
        if table.groups_to_resize().next().is_none() {
            table.balance_leaders();
        }
        // A majority that was in doubt is decided now.
        self.mark_lost(&[]);
    }
}

impl RoutingTable {
    pub(super) fn set_replicas(&mut self, count: u16, after: RoutingEpoch) -> Result<(), String> {
        if ![1, 3, 5].contains(&count) {
            return Err(format!("replicas: {count} is not 1, 3 or 5"));
        }
        if self.resizes_groups() && count == self.formed.replicas {
            // This order too fences the earlier ones that are still on their way.
            if after == self.replicas_epoch {
                self.replicas_epoch = RoutingEpoch(self.epoch.0 + 1);
            }
            return Ok(());
        }
        if after != self.replicas_epoch {
            let now = self.formed.replicas;
            return Err(format!(
                "replicas: another order has just set {now}; repeat yours if it still holds"
            ));
        }
        if let Some(shortage) = self.node_shortage(count) {
            return Err(format!("replicas: {shortage}"));
        }
        let before = self.most_replicas();
        (self.formed.replicas, self.replicas_epoch) = (count, RoutingEpoch(self.epoch.0 + 1));
        // The shards shrink first, so that no node exceeds its budget while their copies arrive.
        let budget = self.eviction.maxmemory.max(self.formed.bytes_max.saturating_mul(before));
        let average = shard_bytes_of(budget, self.most_replicas());
        if self.eviction.maxmemory > 0 && average < self.formed.bytes_max {
            self.scale_quotas(average);
            self.eviction.epoch = RoutingEpoch(self.epoch.0 + 1);
        }
        Ok(())
    }

    fn node_shortage(&self, count: u16) -> Option<String> {
        let nodes = self.sites().len();
        (nodes < usize::from(count)).then(|| {
            format!("{count} replicas need {count} nodes, and {nodes} take replicas now; see raftcache node list")
        })
    }

    /// Why the remaining groups cannot be resized now. `None` if there are none, or one makes progress.
    pub fn resize_obstacle(&self) -> Option<String> {
        let mut missing = None;
        for (_, group) in self.groups_to_resize() {
            let joiners_answer = !group.joining().iter().any(|joins| self.is_missing(joins));
            if group.replacing.is_some() && joiners_answer && self.has_quorum(group.placed) {
                return None;
            }
            missing = missing.or_else(|| group.all().find(|placed| self.may_be_missing(placed)));
        }
        self.groups_to_resize().next()?;
        self.node_shortage(self.formed.replicas).or_else(|| {
            let node = missing?.node;
            Some(format!(
                "{node} is silent, in maintenance or has lost a replica; see raftcache status"
            ))
        })
    }

    /// The node of each replica that these shards have, or will probably get.
    pub(in crate::cluster) fn nodes_after_growth<'a>(
        &self,
        shards: impl Iterator<Item = &'a ShardPlacement>,
    ) -> Vec<NodeId> {
        let (mut all, mut layout) = (Vec::new(), None);
        let count = usize::from(self.formed.replicas);
        for shard in shards {
            if !self.resizes_groups() || shard.replicas.len() >= count {
                all.extend(shard.replicas.iter().map(|placed| placed.node));
                continue;
            }
            let (sites, held) = layout.get_or_insert_with(|| (self.sites(), self.held()));
            let mut nodes = Vec::from_iter(shard.group().afterwards().map(|placed| placed.node));
            add_nodes(sites, held, &mut nodes, count);
            all.extend(nodes);
        }
        all
    }

    /// `None` unless the group is too small, has all of its replicas, and enough nodes are free.
    fn nodes_to_add(&self, placed: &[ReplicaPlacement]) -> Option<Vec<NodeId>> {
        let count = usize::from(self.formed.replicas);
        if placed.len() >= count || placed.iter().any(|placed| self.may_be_missing(placed)) {
            return None;
        }
        let mut nodes = Vec::from_iter(placed.iter().map(|placed| placed.node));
        add_nodes(&self.sites(), &mut self.held(), &mut nodes, count);
        (nodes.len() == count).then(|| nodes.split_off(placed.len()))
    }

    /// `None` unless the group is too large, has a quorum, and enough healthy replicas stay.
    fn replicas_to_remove(&self, placed: &[ReplicaPlacement]) -> Option<Vec<ReplicaId>> {
        let count = usize::from(self.formed.replicas);
        let healthy = placed.iter().filter(|placed| !self.may_be_missing(placed));
        let mut staying = Vec::from_iter(healthy.map(|placed| placed.node));
        if placed.len() <= count || staying.len() < count || !self.has_quorum(placed) {
            return None;
        }
        let (sites, held) = (self.sites(), self.held());
        while staying.len() > count {
            let worst = worst_node(&sites, &held, &staying)?;
            staying.retain(|node| *node != worst);
        }
        let leaving = placed.iter().filter(|placed| !staying.contains(&placed.node));
        Some(leaving.map(|placed| placed.replica).collect())
    }

    /// Whether the group's replacement must be rolled back. That is a resize to another count or to unfit voters, or a
    /// replacement that waits for a node although the group can shrink.
    fn blocks_resize(&self, group: GroupReplicas<'_>) -> bool {
        let lacks_node = group.joining().iter().any(|joins| !self.takes_replicas(joins.node));
        if group.replacing.is_none_or(|running| running.resize.is_none()) {
            return lacks_node && self.replicas_to_remove(group.placed).is_some();
        }
        lacks_node
            || group.afterwards().count() != usize::from(self.formed.replicas)
            || group.afterwards().any(|placed| self.may_be_missing(placed))
    }
}

#[cfg(test)]
mod tests;
