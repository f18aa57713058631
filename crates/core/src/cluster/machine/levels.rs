//! Raising the cluster's level (docs/adr/0011-levels.md).

use std::collections::BTreeMap;

use super::{ClusterMachine, ClusterReply};
use crate::cluster::defaults::{self, Choices};
use crate::cluster::table::{NO_STORE, RoutingTable};
use crate::types::{Generation, Level, NodeId, RoutingEpoch, ShardId};

/// Raises the cluster's level.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetClusterLevel {
    pub level: Level,
    /// The data directories of all nodes. They have durably reached the level, so that no older build starts on them. Only
    /// a raise to the floor leaves out silent nodes, whose directories rise later.
    pub stores: BTreeMap<NodeId, u128>,
    /// The new defaults that the cluster takes in the same entry, so that an interrupted upgrade cannot omit them.
    pub defaults: Choices,
}

/// A shard's group has logged `SetLevel`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReportLevel {
    pub shard: ShardId,
    pub generation: Generation,
    pub level: Level,
}

impl SetClusterLevel {
    /// A raise that changes no setting.
    pub fn new(level: Level, stores: BTreeMap<NodeId, u128>) -> Self {
        SetClusterLevel { level, stores, defaults: Choices::default() }
    }

    /// Checks that the level may be raised in the cluster that `table` describes. The error says why not.
    pub fn check(&self, table: &RoutingTable) -> Result<(), String> {
        if self.level <= table.level {
            Ok(())
        } else if let Some(obstacle) = table.upgrade_obstacle() {
            Err(obstacle)
        } else if self.stores != table.stores() {
            Err("a node joined, left or got a new data directory meanwhile".to_owned())
        } else {
            Ok(())
        }
    }
}

impl ClusterMachine {
    /// `None` if the cluster has its shards and has reached `level`.
    pub(super) fn refuse_unless_formed_at(&self, level: Level) -> Option<ClusterReply> {
        if self.state.table.shards.is_empty() {
            return Some(ClusterReply::NotFormed);
        }
        let error = self.state.table.level.allows(level).err()?;
        Some(ClusterReply::Invalid { problem: error.to_string() })
    }

    pub(super) fn set_level(&mut self, set: &SetClusterLevel) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        if table.cluster_id == 0 {
            return Some(ClusterReply::NotFormed);
        }
        if let Err(problem) = set.check(table) {
            return Some(ClusterReply::Invalid { problem });
        }
        if set.level.has_slot_gathering() && !table.level.has_slot_gathering() {
            // Earlier orders have left no trace but the numbers of the shards.
            let numbers = table.shards.keys().map(|shard| shard.0);
            table.layout.is_pinned = !table.shards.is_empty() && numbers.ne(0..table.formed.shards);
        }
        if set.level > table.level {
            let before = std::mem::replace(&mut table.level, set.level);
            table.take_defaults(set.defaults, before);
        }
        None
    }

    /// A report about another generation changes nothing: that group is gone.
    pub(super) fn report_level(&mut self, report: ReportLevel) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        let placement = table.shards.get_mut(&report.shard);
        if let Some(placement) = placement.filter(|of| of.generation == report.generation) {
            placement.level = placement.level.max(report.level.min(table.level));
        }
        None
    }
}

impl RoutingTable {
    /// Whether a node with this table serves clients. Below the floor it only keeps the data, and raises the cluster.
    #[inline]
    pub fn reaches_floor(&self) -> bool {
        self.level >= Level::FLOOR
    }

    /// Changes the settings that still have the default of the level `before`: an operator may just have chosen a value.
    fn take_defaults(&mut self, new: Choices, before: Level) {
        if let Some(policy) = new.eviction
            && self.eviction.policy == defaults::eviction(before)
        {
            // The epoch that `apply` gives to the changed table.
            (self.eviction.policy, self.eviction.epoch) = (policy, RoutingEpoch(self.epoch.0 + 1));
        }
        // These have only one other value.
        self.formed.on_majority_loss = new.on_majority_loss.unwrap_or(self.formed.on_majority_loss);
        self.pop_delivery = new.pop_delivery.unwrap_or(self.pop_delivery);
    }

    /// The data directory of each node that has one.
    pub fn stores(&self) -> BTreeMap<NodeId, u128> {
        let all = self.nodes.iter().map(|(node, info)| (*node, info.store_id));
        all.filter(|(_, store_id)| *store_id != NO_STORE).collect()
    }

    /// Why the level cannot be raised now, whatever builds the nodes have.
    pub fn upgrade_obstacle(&self) -> Option<String> {
        // After a forced controller, planned migrations may be waiting for the level that its table forgot.
        let plans_moves = !self.target.is_empty() && self.lineage() == 0;
        if plans_moves || !self.migrations.is_empty() {
            return Some("slots are moving; see raftcache migrations".to_owned());
        }
        // A founder starts its replica of the controller before it registers, so only its directory keeps an older
        // build out.
        let mut voters =
            self.controller.iter().filter(|placed| !self.lost.contains(&placed.replica));
        let founder = voters.find(|placed| !self.nodes.contains_key(&placed.node))?;
        Some(format!("{} founded the cluster and has not registered yet", founder.node))
    }

    /// Shards whose groups have not reached the cluster's level.
    pub fn shards_below_level(&self) -> impl Iterator<Item = ShardId> + '_ {
        let below = self.shards.iter().filter(|(_, placement)| placement.level < self.level);
        below.map(|(shard, _)| *shard)
    }
}

#[cfg(test)]
mod tests;
