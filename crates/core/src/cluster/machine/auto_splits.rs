//! Applies the splits that the controller's leader orders by itself. From level 3 on.

use super::{ClusterMachine, ClusterReply};
use crate::cluster::slot_layout::LayoutReason;
use crate::cluster::table::Balancing;
use crate::types::Slot;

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
}
