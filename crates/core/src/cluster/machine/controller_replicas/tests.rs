use std::collections::BTreeSet;

use super::super::tests::{Cluster, register, register_lost, register_new};
use super::super::{ClusterCommand, NodeChange, ReportSilent};
use super::*;
use crate::cluster::machine::tests::moves::{change, end, settle};
use crate::types::GroupId;

fn nodes(cluster: &Cluster) -> BTreeSet<u64> {
    cluster.machine.table().controller.iter().map(|placed| placed.node.0).collect()
}

/// The replacement that goes on now.
fn now(cluster: &Cluster) -> Replacing {
    cluster.machine.table().controller_replacing.clone().expect("a replacement")
}

fn ends(cluster: &mut Cluster) {
    let replacing = now(cluster);
    cluster.done(end(GroupId::CONTROLLER, &replacing));
    // Said again, late.
    let table = cluster.machine.table();
    cluster.done(end(GroupId::CONTROLLER, &replacing));
    assert_eq!(cluster.machine.table(), table);
}

/// All disks of a cluster are replaced, one after the other.
#[test]
fn the_controller_outlives_every_disk_it_began_on() {
    let mut cluster = Cluster::formed(3, 1);
    let first: Vec<ReplicaId> =
        cluster.machine.table().controller.iter().map(|placed| placed.replica).collect();
    for node in 1..=3 {
        cluster.done(register_new(node, node.into()));
        let replacing = now(&cluster);
        assert_eq!((replacing.joins.node, replacing.moves), (NodeId(node), false));
        ends(&mut cluster);
        let table = cluster.machine.table();
        let shard = table.shards.keys().next().copied().unwrap();
        let replacing = table.shards[&shard].replacing.clone().unwrap();
        cluster.done(end(GroupId::of_shard(shard), &replacing));
    }
    let table = cluster.machine.table();
    assert_eq!(nodes(&cluster), BTreeSet::from([1, 2, 3]));
    assert!(table.controller.iter().all(|placed| !first.contains(&placed.replica)));
    assert!(first.iter().all(|replica| table.moved.contains(replica)) && table.lost.is_empty());
}

#[test]
fn it_leaves_a_node_that_is_drained_and_then_the_node_can_be_removed() {
    let mut cluster = Cluster::formed(3, 1);
    let replica = cluster.machine.table().controller[0];
    assert!(!cluster.machine.table().controller_can_leave(replica.node));
    cluster.done(register(4, 1));
    assert!(cluster.machine.table().controller_replacing.is_none(), "it stays where it is well");
    assert!(cluster.machine.table().controller_can_leave(NodeId(1)));
    cluster.done(change(1, NodeChange::Drain));
    assert_eq!((now(&cluster).joins.node, now(&cluster).moves), (NodeId(4), true));
    // The node that it goes to dies, and comes back.
    let joins = now(&cluster).joins.replica;
    let silent = ReportSilent { group: GroupId::CONTROLLER, replica: joins };
    cluster.done(ClusterCommand::ReportSilent(silent));
    assert!(now(&cluster).take_back);
    ends(&mut cluster);
    assert_eq!(nodes(&cluster), BTreeSet::from([1, 2, 3]));
    cluster.done(register(4, 2));
    assert_ne!(now(&cluster).joins.replica, joins, "an id is never used twice");
    ends(&mut cluster);
    assert_eq!(nodes(&cluster), BTreeSet::from([2, 3, 4]));
    settle(&mut cluster);
    cluster.done(change(1, NodeChange::Remove));
}

#[test]
fn a_lost_replica_comes_before_one_that_moves_and_heals_where_it_was() {
    let mut cluster = Cluster::formed(4, 1);
    cluster.done(register(5, 1));
    let lost = cluster.machine.table().controller[1];
    cluster.done(register_lost(lost.node.0, 2, &[lost.replica]));
    cluster.done(change(1, NodeChange::Drain));
    assert_eq!((now(&cluster).leaves, now(&cluster).joins.node), (lost.replica, lost.node));
    ends(&mut cluster);
    assert_eq!((now(&cluster).leaves, now(&cluster).joins.node), (ReplicaId(1), NodeId(5)));
    ends(&mut cluster);
    assert_eq!(nodes(&cluster), BTreeSet::from([2, 3, 4, 5]));
    assert!(cluster.machine.table().controller_replacing.is_none());
}
