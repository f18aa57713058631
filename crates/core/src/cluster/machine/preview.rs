//! Dry runs of an operator's orders. They run the real state machine on a copy of the routing table, which every node
//! has.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    ChangeNode, ClusterCommand, ClusterMachine, ClusterReply, ClusterState, EndReplacement,
    NodeChange, Order,
};
use crate::cluster::slot_layout::SlotLayout;
use crate::cluster::table::{NO_STORE, Replacing, RoutingTable, ShardPlacement};
use crate::types::{GroupId, NodeId, ShardId};

/// A plan is cut off after this many moves.
const MOVES_SHOWN_MAX: usize = 4096;

/// A replica that moves to another node, or is replaced on the same node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    pub group: GroupId,
    pub from: NodeId,
    pub to: NodeId,
}

/// A shard that another node is to lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewLeader {
    pub shard: ShardId,
    /// The preferred leader now.
    pub from: NodeId,
    /// The preferred leader afterwards.
    pub to: NodeId,
}

/// The predicted effect of an order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Plan {
    /// Replicas that move, in order.
    pub moves: Vec<Move>,
    /// Shards that the order gives other leaders.
    pub leaders: Vec<NewLeader>,
    /// Shards that lose their data because of the order.
    pub emptied: BTreeSet<ShardId>,
}

/// Predicts the effect of `order`, assuming that nothing else changes.
///
/// # Errors
/// Why the order is invalid, with the name of the field.
pub fn plan(table: &RoutingTable, order: Option<Order>) -> Result<Plan, String> {
    simulate(table, order).map(|(plan, _)| plan)
}

/// The table after `order` and all moves and resizes that follow, without its slots.
///
/// # Errors
/// Why the order is invalid, with the name of the field.
pub fn table_after(table: &RoutingTable, order: Order) -> Result<RoutingTable, String> {
    simulate(table, Some(order)).map(|(_, after)| after)
}

fn simulate(table: &RoutingTable, order: Option<Order>) -> Result<(Plan, RoutingTable), String> {
    let (mut machine, mut index) = (ClusterMachine::on_copy(table), 0);
    let mut apply = |machine: &mut ClusterMachine, command| {
        index += 1;
        match machine.apply(index, 0, command) {
            ClusterReply::Done { .. } => Ok(()),
            ClusterReply::Invalid { problem } => Err(problem),
            other => Err(format!("order: {other:?}")),
        }
    };
    if let Some(mut order) = order {
        if let Order::ChangeNode(ChangeNode { node, change }) = &mut order
            && let NodeChange::Replace { store_id, .. } = change
        {
            *store_id = table.nodes.get(node).map_or(NO_STORE, |info| info.store_id);
        }
        apply(&mut machine, order.command(table))?;
    }
    if table.layout.is_spreading {
        // These moves wait for the slots.
        machine.move_replicas();
    }
    let mut plan = Plan::default();
    for (shard, before) in &table.shards {
        let after = &machine.state.table.shards[shard];
        let first = |placement: &ShardPlacement| placement.replicas.first().map(|r| r.node);
        if after.generation != before.generation {
            plan.emptied.insert(*shard);
        } else if let (Some(from), Some(to)) = (first(before), first(after))
            && from != to
        {
            plan.leaders.push(NewLeader { shard: *shard, from, to });
        }
    }
    while let Some((group, from, replacing)) = machine.state.table.replaced_next()
        && plan.moves.len() < MOVES_SHOWN_MAX
    {
        let (joins, joined) = (replacing.joins, !replacing.take_back);
        if joined && let Some(from) = from {
            plan.moves.push(Move { group, from, to: joins.node });
        }
        let end = EndReplacement { group, joins: joins.replica, joined };
        apply(&mut machine, ClusterCommand::EndReplacement(end))?;
    }
    Ok((plan, machine.state.table))
}

/// The predicted effect of an order that changes the shards.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct SlotsPlan {
    /// The nodes of each new shard. Only the controller knows the number that a new shard gets.
    pub new_shards: Vec<Vec<NodeId>>,
    /// Slots that would migrate, including those of earlier orders.
    pub slots: usize,
    /// The shards that would give them.
    pub sources: Vec<SlotSource>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct SlotSource {
    pub shard: ShardId,
    pub slots: usize,
}

/// Predicts the slots that migrate after `order`.
///
/// # Errors
/// Why the order is invalid, with the name of the field.
pub fn plan_slots(table: &RoutingTable, order: Option<Order>) -> Result<SlotsPlan, String> {
    let mut machine = ClusterMachine::on_copy(table);
    machine.state.next_shard = next_shard(table);
    machine.state.table.slots.clone_from(&table.slots);
    machine.state.table.target.clone_from(&table.target);
    machine.state.table.layout = table.layout;
    if let Some(ClusterCommand::ChangeShards(change)) = order.map(|order| order.command(table)) {
        match machine.change_shards(change) {
            None => {}
            Some(ClusterReply::Invalid { problem }) => return Err(problem),
            Some(other) => return Err(format!("order: {other:?}")),
        }
    }
    let after = &machine.state.table;
    let mut given = BTreeMap::new();
    for (owner, _) in after.slots.iter().zip(&after.target).filter(|(now, then)| now != then) {
        *given.entry(*owner).or_default() += 1;
    }
    let new = after.shards.iter().filter(|(shard, _)| !table.shards.contains_key(shard));
    Ok(SlotsPlan {
        new_shards: new.map(|(_, placement)| Vec::from_iter(placement.nodes())).collect(),
        slots: after.slots_to_move(),
        sources: given.into_iter().map(|(shard, slots)| SlotSource { shard, slots }).collect(),
    })
}

/// Lower than the controller's number if the newest shard was removed.
fn next_shard(table: &RoutingTable) -> u16 {
    table.shards.keys().next_back().map_or(0, |last| last.0.saturating_add(1))
}

/// The nodes on which each of so many new shards would be placed.
pub fn nodes_of_new_shards(table: &RoutingTable, count: u16) -> Vec<Vec<NodeId>> {
    let mut machine = ClusterMachine::on_copy(table);
    let next = next_shard(table);
    machine.state.next_shard = next;
    let place = |_| {
        let shard = machine.new_shard();
        machine.state.table.shards[&shard].replicas.iter().map(|placed| placed.node).collect()
    };
    (0..count.min(u16::MAX - next)).map(place).collect()
}

impl ClusterMachine {
    /// A throwaway state machine that is built from a routing table alone.
    fn on_copy(table: &RoutingTable) -> Self {
        let mut table = table.clone();
        // Who owns which slot does not matter here, and is most of the table.
        table.slots.clear();
        table.target.clear();
        table.migrations.clear();
        table.layout = SlotLayout::default();
        let incarnations: BTreeMap<NodeId, u64> = table.nodes.keys().map(|id| (*id, 0)).collect();
        let next_replica = table.highest_replica().0 + 1;
        ClusterMachine {
            state: ClusterState { table, next_replica, incarnations, ..ClusterState::default() },
            ..ClusterMachine::default()
        }
    }
}

impl RoutingTable {
    /// A running replacement, with its group and the node of the leaving replica. A resize has no such node.
    fn replaced_next(&self) -> Option<(GroupId, Option<NodeId>, Replacing)> {
        let shards = self.shards.keys().map(|shard| GroupId::of_shard(*shard));
        shards.chain([GroupId::CONTROLLER]).find_map(|id| {
            let group = self.group(id)?;
            let replacing = group.replacing?;
            let leaves = group.placed.iter().find(|placed| placed.replica == replacing.leaves);
            Some((id, leaves.map(|leaves| leaves.node), replacing.clone()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::TransferLeader;
    use super::super::tests::{Cluster, register};
    use super::*;
    use crate::cluster::machine::tests::moves::{change, settle};

    fn drain(node: u64) -> Option<Order> {
        let (node, change) = (NodeId(node), NodeChange::Drain);
        Some(Order::ChangeNode(ChangeNode { node, change }))
    }

    #[test]
    fn it_says_what_then_happens() {
        let mut cluster = Cluster::formed(3, 8);
        assert_eq!(plan(&cluster.machine.table(), None), Ok(Plan::default()));
        let refused = plan(&cluster.machine.table(), drain(1)).unwrap_err();
        assert!(refused.starts_with("node: 1 cannot be drained"), "{refused}");
        cluster.done(register(4, 1));
        let table = cluster.machine.table();
        let joins = plan(&table, None).unwrap().moves;
        assert!(joins.len() == 6 && joins.iter().all(|next| next.to == NodeId(4)), "{joins:?}");
        settle(&mut cluster);

        let planned = plan(&cluster.machine.table(), drain(4)).unwrap().moves;
        let held = cluster.machine.table().held_by(NodeId(4));
        assert!(planned.iter().all(|next| next.from == NodeId(4)));
        assert_eq!(planned.len(), held);
        cluster.done(change(4, NodeChange::Drain));
        assert_eq!(settle(&mut cluster), held);
        let table = cluster.machine.table();
        let back = planned.iter().filter_map(|next| table.group(next.group));
        assert_eq!(back.filter(|g| g.all().any(|r| r.node == NodeId(4))).count(), 0);
    }

    #[test]
    fn a_disk_that_is_given_up_shows_what_is_lost_with_it() {
        let mut cluster = Cluster::formed(5, 5);
        let replace = |node, accept_data_loss| {
            let change = NodeChange::Replace { store_id: NO_STORE, accept_data_loss };
            Some(Order::ChangeNode(ChangeNode { node: NodeId(node), change }))
        };
        let held = cluster.machine.table().held_by(NodeId(3));
        let planned = plan(&cluster.machine.table(), replace(3, false)).unwrap();
        assert_eq!((planned.moves.len(), planned.emptied.len()), (held, 0));

        cluster.done(change(1, NodeChange::Replace { store_id: 11, accept_data_loss: false }));
        let table = cluster.machine.table();
        assert!(plan(&table, replace(2, false)).is_err());
        let planned = plan(&table, replace(2, true)).unwrap();
        cluster.done(change(2, NodeChange::Replace { store_id: 22, accept_data_loss: true }));
        let after = cluster.machine.table();
        let emptied = after.shards.iter().filter(|(_, shard)| shard.generation.0 > 1);
        assert_eq!(planned.emptied, emptied.map(|(shard, _)| *shard).collect());
    }

    #[test]
    fn leaderships_that_would_move_are_told() {
        let mut cluster = Cluster::formed(3, 3);
        for shard in 0..3 {
            let (shard, node) = (ShardId(shard), NodeId(2));
            cluster.done(ClusterCommand::TransferLeader(TransferLeader { shard, node }));
        }
        let leaders = plan(&cluster.machine.table(), Some(Order::SpreadLeaders)).unwrap().leaders;
        assert!(leaders.len() == 2 && leaders.iter().all(|next| next.from == NodeId(2)));
    }
}
