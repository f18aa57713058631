//! Replacement of the controller's own replicas: a lost replica is replaced, and a replica on a drained or gone node
//! moves, in the same way as those of shards (`replacements`).
//!
//! No check for a majority is needed here: without one the controller applies no command.

use super::ClusterMachine;
use super::moves::others;
use crate::cluster::placement::best_node;
use crate::cluster::table::{Replacing, ReplicaPlacement, RoutingTable};
use crate::types::{NodeId, ReplicaId};

impl ClusterMachine {
    /// Starts the next replacement, or rolls back the current one if it is blocked.
    pub(super) fn move_controller(&mut self) {
        let table = &mut self.state.table;
        let blocked = table.is_controller_move_blocked();
        if let Some(replacing) = &mut table.controller_replacing {
            replacing.take_back |= blocked;
            return;
        }
        let Some((leaves, to)) = table.controller_to_replace() else { return };
        let moves = !table.lost.contains(&leaves);
        let joins = self.state.replica_on(to);
        let replacing = Replacing { moves, ..Replacing::new(joins, leaves) };
        self.state.table.controller_replacing = Some(replacing);
    }
}

impl RoutingTable {
    /// The replica of the controller that most needs a successor, and the node for it.
    fn controller_to_replace(&self) -> Option<(ReplicaId, NodeId)> {
        let find = |wanted: &dyn Fn(&ReplicaPlacement) -> bool| {
            self.controller.iter().find(|placed| wanted(placed)).copied()
        };
        let mut lost = self.controller.iter().filter(|placed| self.lost.contains(&placed.replica));
        if lost.clone().next().is_some() {
            // A replica whose node stays away does not block the others.
            return lost.find_map(|lost| {
                let own = Some(lost.node).filter(|node| self.is_reachable(*node));
                let other = || self.free_for_controller(*lost);
                let to = if self.keeps_replicas(lost.node) { own } else { other().or(own) };
                Some((lost.replica, to?))
            });
        }
        let leaves = find(&|placed| self.gone.contains(&placed.node)).or_else(|| {
            // In a joint configuration, a missing replica counts against both majorities.
            let whole = find(&|placed| self.may_be_missing(placed)).is_none();
            find(&|placed| whole && self.draining.contains(&placed.node))
        })?;
        Some((leaves.replica, self.free_for_controller(leaves)?))
    }

    /// Whether the current replacement must be rolled back: the new replica's node is unreachable, or is drained while
    /// another node is free; or the old replica is healthy and another one is missing, which takes priority.
    fn is_controller_move_blocked(&self) -> bool {
        let Some(replacing) = &self.controller_replacing else { return false };
        let node = replacing.joins.node;
        let leaves = self.controller.iter().find(|placed| placed.replica == replacing.leaves);
        let Some(leaves) = leaves else { return false };
        let may_stay = match replacing.moves {
            true => self.takes_replicas(node),
            false => self.keeps_replicas(node),
        };
        let is_refused = !may_stay && self.free_for_controller(*leaves).is_some();
        let mut others = self.controller.iter().filter(|placed| *placed != leaves);
        let is_urgent =
            !self.is_missing(leaves) && others.any(|placed| self.may_be_missing(placed));
        !self.is_reachable(node) || is_refused || is_urgent
    }

    /// The node that can take over this replica of the controller.
    fn free_for_controller(&self, leaves: ReplicaPlacement) -> Option<NodeId> {
        let others = others(&self.controller, leaves.replica);
        best_node(&self.sites(), &self.held(), &others, Some(leaves.node))
    }

    /// Whether the controller's replica on a node can go to another one.
    pub(super) fn controller_can_leave(&self, node: NodeId) -> bool {
        let here = self.controller.iter().find(|placed| placed.node == node);
        here.is_some_and(|placed| self.free_for_controller(*placed).is_some())
    }
}

#[cfg(test)]
mod tests;
