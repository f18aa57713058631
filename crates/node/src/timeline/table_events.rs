//! Describes the difference between two routing tables. Pure.

use std::collections::BTreeSet;

use raftcache_admin_model::LayoutSummary;
use raftcache_base::metrics::event_log::ClusterEventKind;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::types::{GroupId, NodeId};

pub(super) fn between(old: &RoutingTable, new: &RoutingTable) -> Vec<(ClusterEventKind, String)> {
    let mut events = Vec::new();
    events.extend(of_nodes(old, new).into_iter().map(|text| (ClusterEventKind::Node, text)));
    events.extend(of_moves(old, new).into_iter().map(|text| (ClusterEventKind::Move, text)));
    for alarm in old.alarms.active() {
        // An alarm that is raised again has a new id.
        if !new.alarms.active().iter().any(|it| (it.kind, it.shard) == (alarm.kind, alarm.shard)) {
            let text = format!("alarm {} of {} was cleared", alarm.id, alarm.shard);
            events.push((ClusterEventKind::Alarm, text));
        }
    }
    events
}

fn of_nodes(old: &RoutingTable, new: &RoutingTable) -> Vec<String> {
    let ids = |table: &RoutingTable| BTreeSet::<NodeId>::from_iter(table.nodes.keys().copied());
    let (were, are, mut events) = (ids(old), ids(new), Vec::new());
    events.extend(are.difference(&were).map(|node| format!("{node} joined the cluster")));
    events.extend(were.difference(&are).map(|node| format!("{node} was removed")));
    for (before, after, entered, left) in [
        (&old.silent, &new.silent, "is silent, and gets no replicas", "is no longer silent"),
        (&old.draining, &new.draining, "is draining", "is no longer draining"),
        (&old.maintenance, &new.maintenance, "entered maintenance", "left maintenance"),
    ] {
        events.extend(after.difference(before).map(|node| format!("{node} {entered}")));
        let members = before.difference(after).filter(|node| are.contains(node));
        events.extend(members.map(|node| format!("{node} {left}")));
    }
    if new.level != old.level && !old.shards.is_empty() {
        events.push(format!("the cluster was upgraded to {}", new.level));
    }
    events
}

fn of_moves(old: &RoutingTable, new: &RoutingTable) -> Vec<String> {
    let mut events = Vec::new();
    // Nothing moves when a cluster forms.
    if old.shards.is_empty() {
        return events;
    }
    let (before, after) = (old.formed.replicas, new.formed.replicas);
    if before != after {
        events.push(format!("the replica count was set from {before} to {after}"));
    }
    events.extend(of_group(GroupId::CONTROLLER, &old.controller, &new.controller));
    for (shard, after) in &new.shards {
        events.extend(match old.shards.get(shard) {
            Some(before) => of_group(GroupId::of_shard(*shard), &before.replicas, &after.replicas),
            None => Some(format!("{shard} was added")),
        });
    }
    let removed = old.shards.keys().filter(|shard| !new.shards.contains_key(shard));
    events.extend(removed.map(|shard| format!("{shard} was removed")));
    let layout = LayoutSummary::new(new);
    if layout != LayoutSummary::new(old) {
        events.extend(layout.map(|layout| layout.text));
    }
    match (old.slots_to_move(), new.slots_to_move()) {
        (0, slots @ 1..) => events.push(format!("a migration of {slots} slots began")),
        (1.., 0) => events.push("the migration of slots ended".to_owned()),
        _ => {}
    }
    events
}

fn of_group(group: GroupId, old: &[ReplicaPlacement], new: &[ReplicaPlacement]) -> Option<String> {
    let only_in = |these: &[ReplicaPlacement], others: &[ReplicaPlacement]| {
        let nodes = these.iter().filter(|placed| !others.contains(placed)).map(|it| it.node);
        Vec::from_iter(BTreeSet::from_iter(nodes).iter().map(NodeId::to_string)).join(", ")
    };
    Some(match (only_in(old, new).as_str(), only_in(new, old).as_str()) {
        ("", "") => return None,
        ("", to) => format!("{group} got a replica on {to}"),
        (from, "") => format!("{group} gave up its replica on {from}"),
        (from, to) if from == to => format!("{group} replaced its lost replica on {to}"),
        (from, to) => format!("{group} moved a replica from {from} to {to}"),
    })
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::{NodeInfo, ShardPlacement};
    use raftcache_core::types::{Generation, ReplicaId, ShardId};

    use super::*;

    /// One shard, with these pairs of replica and node.
    fn table(replicas: &[(u64, u64)]) -> RoutingTable {
        let (mut table, mut placed) = (RoutingTable::default(), Vec::new());
        for &(replica, node) in replicas {
            table.nodes.insert(NodeId(node), NodeInfo::default());
            placed.push(ReplicaPlacement { replica: ReplicaId(replica), node: NodeId(node) });
        }
        table.shards.insert(ShardId(0), ShardPlacement::new(Generation(1), 0, 0, placed));
        table
    }

    #[test]
    fn a_change_of_replicas_is_named_and_their_order_is_no_event() {
        let after = |replicas: &[(u64, u64)]| {
            let events = between(&table(&[(1, 1), (2, 2)]), &table(replicas));
            Vec::from_iter(events.into_iter().map(|(_, text)| text)).join("; ")
        };
        assert_eq!(after(&[(2, 2), (1, 1)]), "");
        assert_eq!(after(&[(1, 1), (3, 2)]), "shard 0 replaced its lost replica on node 2");
        assert_eq!(after(&[(1, 1)]), "node 2 was removed; shard 0 gave up its replica on node 2");
        let grown = "node 3 joined the cluster; shard 0 got a replica on node 3";
        assert_eq!(after(&[(1, 1), (2, 2), (3, 3)]), grown);
        assert!(after(&[(1, 1), (3, 3)]).ends_with("moved a replica from node 2 to node 3"));
    }
}
