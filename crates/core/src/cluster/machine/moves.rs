//! Moving replicas, a few at a time, when nodes join, leave or stop answering.
//!
//! A move is a replacement (`replacements`) whose old replica is alive. `cluster::placement` defines the desired state,
//! so interrupting a move does not change the final placement.
//!
//! A live replica moves only while all other members answer, because a dead voter counts against both joint majorities.
//! The shard's leader asks the controller whether a move is still planned, because its routing table may be old.

use std::collections::{BTreeMap, BTreeSet};

use super::{ClusterMachine, ClusterReply};
use crate::cluster::placement::{Sites, balance_leaders, best_node, misplaced};
use crate::cluster::slot_layout::LayoutReason;
use crate::cluster::table::{
    GroupReplicas, Replacing, ReplicaPlacement, RoutingTable, ShardPlacement,
};
use crate::types::ids::names;
use crate::types::limits::{MOVED_MAX, MOVES_MAX};
use crate::types::{GroupId, NodeId, ReplicaId, ShardId};

/// An operator changes a node's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeNode {
    pub node: NodeId,
    pub change: NodeChange,
}

/// A change of a node's state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeChange {
    /// Move the node's replicas to other nodes, and give it no new ones.
    Drain,
    /// Return the node to the normal state, in which it accepts replicas.
    Join,
    /// Maintenance: the node transfers its leaderships and keeps its replicas, even while it is down.
    Maintain,
    /// Remove the node from the cluster. It must hold no replica.
    Remove,
    /// The node's data directory is permanently lost: its replicas are replaced, and it may return with a new one.
    Replace {
        /// The lost directory. If the node already has another one, nothing changes. An operator passes `NO_STORE`, and
        /// the node that receives the order fills in the id that it knows.
        store_id: u128,
        /// Proceed even if a shard loses its majority and restarts empty.
        accept_data_loss: bool,
    },
}

/// The leader of a group reports that a replica has not answered for a long time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReportSilent {
    pub group: GroupId,
    /// A voter or a joining replica. The id of a shrink to one replica stands for the replica that stays.
    pub replica: ReplicaId,
}

impl ClusterMachine {
    /// Idempotent; removing an unknown node succeeds.
    pub(super) fn change_node(&mut self, change: ChangeNode) -> Option<ClusterReply> {
        let ChangeNode { node, change } = change;
        if self.state.table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        let replaces = match change {
            NodeChange::Replace { store_id, accept_data_loss } => {
                self.may_replace(node, store_id, accept_data_loss)
            }
            NodeChange::Drain | NodeChange::Join | NodeChange::Maintain | NodeChange::Remove => {
                Ok(())
            }
        };
        let state = &mut self.state;
        let may = match change {
            NodeChange::Remove => state.table.may_remove(node),
            NodeChange::Replace { .. } => replaces,
            NodeChange::Drain | NodeChange::Join | NodeChange::Maintain
                if !state.table.nodes.contains_key(&node) =>
            {
                Err(format!("the cluster has no node {}", node.0))
            }
            NodeChange::Drain => state.table.may_drain(node),
            NodeChange::Maintain => state.table.may_maintain(node),
            NodeChange::Join => Ok(()),
        };
        if let Err(problem) = may {
            return Some(ClusterReply::Invalid { problem: format!("node: {problem}") });
        }
        match change {
            NodeChange::Drain => {
                state.table.draining.insert(node);
                state.table.maintenance.remove(&node);
            }
            NodeChange::Join => {
                state.table.draining.remove(&node);
                state.table.maintenance.remove(&node);
                state.table.mark_reachable(node);
            }
            NodeChange::Maintain => {
                state.table.maintenance.insert(node);
                state.table.mark_reachable(node);
            }
            NodeChange::Remove => {
                state.table.nodes.remove(&node);
                state.table.draining.remove(&node);
                state.table.maintenance.remove(&node);
                state.table.mark_reachable(node);
                state.incarnations.remove(&node);
            }
            NodeChange::Replace { store_id, .. } => self.retire_store(node, store_id),
        }
        None
    }

    /// Ignores a replica that is no longer placed. If other nodes can take over, the reported replica moves first: it
    /// may be the only silent one on a live node.
    pub(super) fn report_silent(&mut self, report: ReportSilent) -> Option<ClusterReply> {
        let ReportSilent { group, replica } = report;
        let table = &mut self.state.table;
        let members = table.group(group)?;
        if let Some((_, stays)) = members.shrink_to_one().filter(|(id, _)| *id == replica) {
            // `resize_groups` rolls the shrink back, and the next one avoids the node. It is not gone, so nothing moves.
            table.silent.insert(stays.node);
            return None;
        }
        let node = members.find(replica)?.node;
        let is_placed = members.placed.iter().any(|placed| placed.replica == replica);
        // A node in maintenance keeps its replicas; a joining replica has no data to keep yet.
        if is_placed && table.maintenance.contains(&node) {
            return None;
        }
        table.silent.insert(node);
        if is_placed {
            table.gone.insert(node);
            if let Some(shard) = group.shard()
                && let Some(to) = table.takeover_node(&table.shards[&shard], replica)
            {
                self.begin_move(shard, replica, to);
            }
        }
        None
    }

    fn begin_move(&mut self, shard: ShardId, leaves: ReplicaId, to: NodeId) {
        let joins = self.state.replica_on(to);
        let placement = self.state.table.shards.get_mut(&shard).expect("it was found there");
        placement.replacing = Some(Replacing { moves: true, ..Replacing::new(joins, leaves) });
    }

    /// Rolls back blocked replacements, and starts the next moves.
    pub(super) fn move_replicas(&mut self) {
        self.state.table.roll_back_blocked();
        // A shard without a majority waits for nodes to return, and does not block other shards.
        let is_moving = |table: &RoutingTable, placement: &ShardPlacement| {
            let moves = placement.replacing.as_ref().is_some_and(|replacing| replacing.moves);
            moves && table.can_change(placement)
        };
        let table = &self.state.table;
        let moving = table.shards.values().filter(|shard| is_moving(table, shard)).count();
        for _ in moving..MOVES_MAX {
            let takeover = self.state.table.next_takeover();
            if takeover.is_none() && self.grow_next_shard() {
                continue;
            }
            let next = takeover.or_else(|| self.state.table.next_move());
            let Some((shard, leaves, to)) = next else { break };
            self.state.table.spread_slots(LayoutReason::Nodes);
            // Placement takes all shards for equally large, so only a takeover goes ahead of the slots.
            if takeover.is_none() && self.state.table.moves_wait_for_slots() {
                break;
            }
            self.begin_move(shard, leaves, to);
        }
    }
}

impl RoutingTable {
    /// Marks a node as reachable again.
    pub(super) fn mark_reachable(&mut self, node: NodeId) {
        self.silent.remove(&node);
        self.gone.remove(&node);
    }

    /// Records that a replica's removal from its group is committed.
    pub(super) fn record_moved(&mut self, replica: ReplicaId) {
        self.moved.insert(replica);
        let oldest = self.moved.iter().copied().find(|id| *id != replica);
        if let Some(oldest) = oldest.filter(|_| self.moved.len() > MOVED_MAX) {
            self.moved.remove(&oldest);
        }
    }

    /// 0 before shards are placed.
    pub(super) fn replicas_per_shard(&self) -> usize {
        if self.resizes_groups() {
            return self.formed.replicas.into();
        }
        self.shards.values().map(|shard| shard.replicas.len()).max().unwrap_or(0)
    }

    fn may_drain(&self, node: NodeId) -> Result<(), String> {
        let others = self.nodes.keys().filter(|id| **id != node && self.takes_replicas(**id));
        let (others, needed) = (others.count(), self.replicas_per_shard());
        if others >= needed || self.held_by(node) == 0 || self.draining.contains(&node) {
            return Ok(());
        }
        Err(format!(
            "{} cannot be drained: {others} other nodes take replicas, and shards have {needed}; add a node first",
            node.0
        ))
    }

    /// Whether every voter set of every group keeps a quorum while the node is away.
    fn may_maintain(&self, node: NodeId) -> Result<(), String> {
        if self.draining.contains(&node) {
            return Err(format!("{} is drained; join it first", node.0));
        }
        let there =
            |placed: &&ReplicaPlacement| placed.node != node && !self.may_be_missing(placed);
        let needs = |voters: Vec<ReplicaPlacement>| {
            voters.iter().any(|placed| placed.node == node)
                && voters.iter().filter(there).count() <= voters.len() / 2
        };
        let needing = self.groups().filter(|(_, group)| group.voter_sets().any(needs));
        let groups: BTreeSet<GroupId> = needing.map(|(id, _)| id).collect();
        if groups.is_empty() || self.maintenance.contains(&node) {
            return Ok(());
        }
        Err(format!(
            "{} cannot be away: {} would have no quorum without it",
            node.0,
            names(&groups)
        ))
    }

    fn may_remove(&self, node: NodeId) -> Result<(), String> {
        let held = self.held_by(node);
        if held > 0 {
            return Err(format!("{} holds {held} replicas; drain it first", node.0));
        }
        if self.controller_group().all().any(|placed| placed.node == node) {
            let can_leave = self.controller_can_leave(node) || self.controller_replacing.is_some();
            let help = if can_leave { "drain it first" } else { "add a node that can take it" };
            return Err(format!("{} holds a replica of the controller; {help}", node.0));
        }
        Ok(())
    }

    /// The node for the successor of a lost replica: the same node if it may keep replicas; `None` if no node can take
    /// it.
    pub(super) fn successor_node(
        &self,
        placement: &ShardPlacement,
        old: ReplicaPlacement,
    ) -> Option<NodeId> {
        if self.keeps_replicas(old.node) {
            return Some(old.node);
        }
        best_node(&self.sites(), &self.held(), &others(&placement.replicas, old.replica), None)
    }

    pub(super) fn all_sites(&self) -> Sites {
        self.nodes.iter().map(|(node, info)| (*node, info.site())).collect()
    }

    /// Nodes that take replicas.
    pub(super) fn sites(&self) -> Sites {
        let takers = self.nodes.iter().filter(|(node, _)| self.takes_replicas(**node));
        takers.map(|(node, info)| (*node, info.site())).collect()
    }

    /// Replicas per node once all running moves have finished.
    pub(super) fn held(&self) -> BTreeMap<NodeId, usize> {
        let mut held = BTreeMap::new();
        for placement in self.shards.values() {
            let going = placement.replacing.as_ref().filter(|replacing| !replacing.take_back);
            let group = GroupReplicas { placed: &placement.replicas, replacing: going };
            for placed in group.afterwards() {
                *held.entry(placed.node).or_default() += 1;
            }
        }
        held
    }

    /// A replica that does not answer, or whose log is gone.
    pub(super) fn is_missing(&self, placed: &ReplicaPlacement) -> bool {
        !self.is_reachable(placed.node) || self.lost.contains(&placed.replica)
    }

    /// A replica that is missing, or whose node is in maintenance and may stop at any moment.
    pub(super) fn may_be_missing(&self, placed: &ReplicaPlacement) -> bool {
        self.is_missing(placed) || self.maintenance.contains(&placed.node)
    }

    /// Whether the shard's voters can change: both the old and the new voters have a reachable majority.
    fn can_change(&self, placement: &ShardPlacement) -> bool {
        let new: Vec<ReplicaPlacement> = placement.group().afterwards().copied().collect();
        self.has_quorum(&placement.replicas) && self.has_quorum(&new)
    }

    pub(super) fn has_quorum(&self, voters: &[ReplicaPlacement]) -> bool {
        voters.iter().filter(|placed| !self.is_missing(placed)).count() > voters.len() / 2
    }

    /// Whether a majority of a shard is there without this replica, and none of its replicas is being replaced.
    pub(super) fn can_spare(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let Some(placement) = self.shards.get(&shard) else { return false };
        let mut others = placement.replicas.iter().filter(|placed| placed.replica != replica);
        let count = placement.replicas.len();
        placement.replacing.is_none()
            && others.clone().count() + 1 == count
            && others.by_ref().filter(|placed| !self.is_missing(placed)).count() > count / 2
    }

    /// The node that can take over from a replica that is gone.
    fn takeover_node(&self, placement: &ShardPlacement, replica: ReplicaId) -> Option<NodeId> {
        if placement.replacing.is_some() || !self.can_change(placement) {
            return None;
        }
        best_node(&self.sites(), &self.held(), &others(&placement.replicas, replica), None)
    }

    /// A replica of a gone node that can move: shard, replica and target node.
    fn next_takeover(&self) -> Option<(ShardId, ReplicaId, NodeId)> {
        for (shard, placement) in self.shards.iter().filter(|_| !self.gone.is_empty()) {
            let gone = placement.replicas.iter().find(|placed| self.gone.contains(&placed.node));
            let Some(gone) = gone else { continue };
            if let Some(to) = self.takeover_node(placement, gone.replica) {
                return Some((*shard, gone.replica, to));
            }
        }
        None
    }

    /// The most urgent other move. A shard with a missing replica is left as it is: replacing another one needs
    /// majorities that the shard may not have.
    fn next_move(&self) -> Option<(ShardId, ReplicaId, NodeId)> {
        let (sites, held) = (self.sites(), self.held());
        let nodes = |placement: &ShardPlacement| {
            let may_move = |placed: &ReplicaPlacement| {
                // While a single voter is replaced, the shard needs both replicas: too risky for a slightly better
                // balance.
                !self.may_be_missing(placed)
                    && (placement.replicas.len() > 1 || !self.takes_replicas(placed.node))
            };
            let is_whole = placement.replacing.is_none() && placement.replicas.iter().all(may_move);
            is_whole.then(|| placement.replicas.iter().map(|placed| placed.node).collect())
        };
        let placed: Vec<Option<Vec<NodeId>>> = self.shards.values().map(nodes).collect();
        let next = misplaced(&sites, &held, placed.iter().map(Option::as_deref))?;
        let (shard, placement) = self.shards.iter().nth(next.shard)?;
        Some((*shard, placement.replicas.get(next.replica)?.replica, next.to))
    }

    /// Rolls back a replacement whose target node no longer accepts replicas while another node could. Also rolls back
    /// the move of a healthy replica while another replica of its shard is missing.
    fn roll_back_blocked(&mut self) {
        let blocked = |placement: &ShardPlacement| {
            let replacing =
                placement.replacing.as_ref().filter(|replacing| !replacing.take_back)?;
            let old =
                placement.replicas.iter().find(|placed| placed.replica == replacing.leaves)?;
            let mut others =
                placement.replicas.iter().filter(|placed| placed.replica != old.replica);
            let waits = replacing.moves && !self.is_missing(old);
            let heals = waits && others.any(|placed| self.may_be_missing(placed));
            let joins = replacing.joins.node;
            let refused = match replacing.moves {
                true => !self.takes_replicas(joins),
                false => {
                    !self.keeps_replicas(joins) && self.successor_node(placement, *old).is_some()
                }
            };
            Some(heals || refused)
        };
        let back = self.shards.iter().filter(|(_, placement)| blocked(placement) == Some(true));
        for shard in back.map(|(shard, _)| *shard).collect::<Vec<_>>() {
            let replacing = self.shards.get_mut(&shard).and_then(|shard| shard.replacing.as_mut());
            replacing.expect("it was found there").take_back = true;
        }
    }

    /// Spreads the preferred leaders evenly over the nodes that hold replicas now, except those that a shrink removes.
    pub(super) fn balance_leaders(&mut self) {
        let nodes = |placement: &ShardPlacement| {
            let stays =
                |placed: &&ReplicaPlacement| !placement.group().shrink_removes(placed.replica);
            placement.replicas.iter().filter(stays).map(|placed| placed.node).collect()
        };
        let mut placed: Vec<Vec<NodeId>> = self.shards.values().map(nodes).collect();
        balance_leaders(&mut placed);
        for (placement, nodes) in self.shards.values_mut().zip(placed) {
            let rank = |node| nodes.iter().position(|n| *n == node).unwrap_or(nodes.len());
            placement.replicas.sort_by_key(|placed| rank(placed.node));
            placement.is_leader_pinned = false;
        }
    }
}

/// Nodes of the other replicas of a group.
pub(super) fn others(placed: &[ReplicaPlacement], replica: ReplicaId) -> Vec<NodeId> {
    let others = placed.iter().filter(|placed| placed.replica != replica);
    others.map(|placed| placed.node).collect()
}
