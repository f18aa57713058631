//! The changes of the slots that no operator orders: splits from level 3 on (docs/adr/0016-shards.md), and
//! gathering and spreading from level 4 on (docs/adr/0016-shards.md).
//!
//! The controller's leader orders the changes that depend on load. Those that must precede another change of the cluster
//! happen here, in the entry of that change.

use super::{ClusterMachine, ClusterReply};
use crate::cluster::ring;
use crate::cluster::slot_layout::{LayoutChange, LayoutReason, SlotLayout};
use crate::cluster::table::{Balancing, RoutingTable};
use crate::types::{RoutingEpoch, ShardId, Slot};

impl ClusterMachine {
    /// Adds shards, unless another change came first. Unlike an operator's order, it leaves the leaders as they are,
    /// and does not pin the layout.
    pub(super) fn split_automatically(&mut self, from: u16, to: u16) -> Option<ClusterReply> {
        let table = &self.state.table;
        let is_spread = table.target.is_empty() && table.layout.home.is_none();
        if table.shards.len() != usize::from(from) || to <= from || !is_spread {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        let (old_shards, balancing) = (table.shards.clone(), table.balancing);
        let layout = table.layout;
        if let Some(refusal) = self.add_shards(to) {
            return Some(refusal);
        }
        self.state.table.shards.extend(old_shards);
        self.state.table.balancing = Balancing { is_splitting: true, ..balancing };
        self.state.table.layout = layout;
        self.state.table.record_layout(None, LayoutReason::Split);
        None
    }

    pub(super) fn keep_slot(&mut self, slot: Slot) -> Option<ClusterReply> {
        let (table, at) = (&mut self.state.table, usize::from(slot.0));
        if !table.balancing.is_splitting
            || at >= table.target.len()
            || table.migrations.values().any(|known| known.slots.contains(slot))
        {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        table.target[at] = table.slots[at];
        None
    }

    /// Changes nothing if another change came first.
    pub(super) fn change_layout(
        &mut self,
        change: LayoutChange,
        after: RoutingEpoch,
    ) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        if after != table.layout.epoch || !table.allows_layout_change(change) {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        match change {
            LayoutChange::Gather => table.gather_slots(),
            LayoutChange::Spread(reason) => table.spread_slots(reason),
            LayoutChange::Merge => table.remove_emptied_shards(),
        }
        None
    }
}

impl RoutingTable {
    /// False if the change is outdated, or would undo an operator's order.
    pub fn allows_layout_change(&self, change: LayoutChange) -> bool {
        match change {
            LayoutChange::Gather => {
                self.level.has_slot_gathering()
                    && self.shards.len() > 1
                    && self.layout.home.is_none()
                    && !self.layout.is_pinned
                    && !self.has_leader_pinned_apart()
                    && self.target.is_empty()
                    && self.migrations.is_empty()
                    && self.is_sized_by_nodes()
                    && self.has_colocated_shards()
                    && !self.has_shard_to_recover()
            }
            LayoutChange::Spread(_) => self.layout.home.is_some(),
            LayoutChange::Merge => self.gathered_in().is_some(),
        }
    }

    fn gather_slots(&mut self) {
        let Some(home) = self.shards.keys().next().copied() else { return };
        self.target = vec![home; self.slots.len()];
        self.let_quotas_follow_slots();
        self.record_layout(Some(home), LayoutReason::Transactions);
    }

    /// Does nothing unless the slots are gathered, or gathering.
    pub(super) fn spread_slots(&mut self, reason: LayoutReason) {
        // Only an operator moves the slots that an operator has stopped.
        let resumes =
            reason == LayoutReason::Operator && self.layout.reason == Some(LayoutReason::Cancelled);
        if self.layout.home.is_none() && !resumes {
            return;
        }
        self.target = ring::assign(&Vec::from_iter(self.shards.keys().copied()));
        self.balancing.is_splitting = true;
        self.layout.is_spreading = true;
        self.record_layout(None, reason);
    }

    /// `settle_shards` deletes them in the same entry.
    fn remove_emptied_shards(&mut self) {
        for (shard, placement) in &mut self.shards {
            placement.leaves = Some(*shard) != self.layout.home;
        }
        self.record_layout(None, LayoutReason::Transactions);
    }

    /// Precedes an operator's change of the shards, which then has the result that it has in a spread cluster.
    pub(super) fn yield_to_operator(&mut self) {
        self.spread_slots(LayoutReason::Operator);
        self.layout.is_pinned = self.level.has_slot_gathering();
    }

    /// Precedes an operator's order to leave the slots where they are.
    pub(super) fn cancel_layout_change(&mut self) {
        if self.target.is_empty() {
            return;
        }
        self.yield_to_operator();
        if self.layout.is_spreading {
            self.record_layout(None, LayoutReason::Cancelled);
        }
    }

    /// A shard that waits for an operator takes no slots, so the spread would not end.
    pub(super) fn moves_wait_for_slots(&self) -> bool {
        self.layout.is_spreading && !self.has_shard_to_recover()
    }

    /// Spreads the slots if a command has ended a condition of gathering.
    pub(super) fn settle_layout(&mut self) {
        if self.layout.home.is_none() {
            return;
        }
        if !self.has_colocated_shards() {
            self.spread_slots(LayoutReason::Nodes);
        } else if !self.is_sized_by_nodes() {
            self.spread_slots(LayoutReason::Operator);
        }
    }

    pub(super) fn record_layout(&mut self, home: Option<ShardId>, reason: LayoutReason) {
        if self.level.has_slot_gathering() {
            // The epoch that `apply` gives to the changed table.
            let epoch = RoutingEpoch(self.epoch.0 + 1);
            self.layout = SlotLayout { home, reason: Some(reason), epoch, ..self.layout };
        }
    }
}
