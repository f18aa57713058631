use std::collections::BTreeSet;

use super::super::preview::table_after;
use super::super::tests::moves::{change, end};
use super::super::tests::{Cluster, form, register, report};
use super::super::{
    BeginReplacement, ClusterCommand, ClusterReply, Form, NodeChange, Order, ReportSilent,
    ReportVoters, TransferLeader,
};
use super::*;
use crate::types::{Level, ShardId};

const SHARD: ShardId = ShardId(0);
const GROUP: GroupId = GroupId::of_shard(SHARD);

/// The nodes are in three zones by turns.
fn cluster_of(form: Form, nodes: u64) -> Cluster {
    let mut cluster = Cluster::default();
    cluster.done(ClusterCommand::Form(Form { level: Level::THREE, ..form }));
    for node in 1..=nodes {
        let ClusterCommand::RegisterNode(mut it) = register(node, 1) else {
            panic!("no registration")
        };
        (it.level, it.info.zone) = (Level::THREE, (node % 3).to_string());
        cluster.done(ClusterCommand::RegisterNode(it));
    }
    cluster
}

fn set(cluster: &Cluster, count: u16) -> ClusterCommand {
    Order::SetReplicas(count).command(&cluster.machine.table())
}

fn running(cluster: &Cluster) -> Replacing {
    cluster.machine.table().shards[&SHARD].replacing.clone().expect("a replacement")
}

/// Ends all replacements, and returns the sizes that the groups have then.
fn finish(cluster: &mut Cluster) -> Vec<usize> {
    for _ in 0..1_000 {
        let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot());
        assert_eq!(restored.unwrap(), cluster.machine);
        let table = cluster.machine.table();
        let sizes = BTreeSet::from_iter(table.groups().map(|(_, group)| group.placed.len()));
        let next = table.groups().find_map(|(id, group)| Some(end(id, group.replacing?)));
        let Some(next) = next else { return Vec::from_iter(sizes) };
        cluster.done(next);
    }
    panic!("the replacements never end")
}

#[test]
fn every_count_is_reached_from_every_other_across_all_zones() {
    let mut cluster = cluster_of(form(1, 6, 1), 6);
    for count in [3, 5, 3, 1, 5, 1] {
        let planned = table_after(&cluster.machine.table(), Order::SetReplicas(count)).unwrap();
        assert!(planned.groups().all(|(_, group)| group.placed.len() == usize::from(count)));
        cluster.done(set(&cluster, count));
        assert_eq!(finish(&mut cluster), [usize::from(count)]);
        for (_, group) in cluster.machine.table().groups() {
            let zones = BTreeSet::from_iter(group.placed.iter().map(|placed| placed.node.0 % 3));
            assert_eq!(zones.len(), usize::from(count.min(3)));
        }
    }
}

#[test]
fn a_wrong_count_too_few_nodes_a_late_order_and_a_low_level_are_refused() {
    let refuses = |reply: ClusterReply, text: &str| {
        assert!(
            matches!(&reply, ClusterReply::Invalid { problem } if problem.contains(text)),
            "{reply:?}"
        );
    };
    let mut cluster = cluster_of(form(1, 1, 1), 3);
    let late = set(&cluster, 1);
    refuses(Cluster::formed(3, 1).apply(late.clone()), "level");
    refuses(cluster.apply(set(&cluster, 2)), "2 is not 1, 3 or 5");
    refuses(cluster.apply(set(&cluster, 5)), "need 5 nodes, and 3 take");
    cluster.done(set(&cluster, 3));
    refuses(cluster.apply(late), "another order has just set 3");
    refuses(cluster.apply(change(3, NodeChange::Drain)), "add a node first");
}

#[test]
fn a_lost_joiner_or_another_count_rolls_back_and_late_reports_change_nothing() {
    let mut cluster = cluster_of(form(1, 1, 1), 3);
    cluster.done(set(&cluster, 3));
    let first = running(&cluster);
    cluster.done(report(2, 1, &[first.joining()[0].replica]));
    assert!(running(&cluster).take_back);
    assert_eq!(finish(&mut cluster), [3]);
    cluster.done(set(&cluster, 1));
    let shrink = running(&cluster);
    cluster.done(end(GROUP, &first));
    assert_eq!(running(&cluster), shrink);
    cluster.done(set(&cluster, 3));
    let begin = BeginReplacement { group: GROUP, joins: shrink.joins.replica };
    let reply = cluster.apply(ClusterCommand::BeginReplacement(begin));
    assert!(matches!(reply, ClusterReply::Invalid { .. }));
    assert_eq!(finish(&mut cluster), [3]);
    let table = cluster.machine.table();
    assert!(table.lost.is_empty() && table.alarms.active().is_empty());
}

#[test]
fn the_logs_decide_whether_a_resizing_shard_has_lost_its_majority() {
    // The first of one voter is lost, or two of the three that stay of five.
    for (from, has_new_voters, generation) in
        [(1, false, 2), (1, true, 1), (5, false, 1), (5, true, 2)]
    {
        let mut cluster = cluster_of(form(from.into(), 1, from), 5);
        cluster.done(set(&cluster, 3));
        let (table, joins) = (cluster.machine.table(), running(&cluster).joins.replica);
        let group = table.shards[&SHARD].group();
        let lost = Vec::from_iter(group.placed.iter().take(2).map(|placed| placed.replica));
        cluster.done(report(1, 1, &lost));
        assert_eq!(cluster.machine.table().shards[&SHARD].generation.0, 1, "in doubt");
        let found: BTreeSet<ReplicaId> = match has_new_voters {
            true => group.afterwards().map(|placed| placed.replica).collect(),
            false => group.placed.iter().map(|placed| placed.replica).collect(),
        };
        for replica in group.all().skip(lost.len()).map(|placed| placed.replica) {
            let report = ReportVoters { shard: SHARD, joins, replica, voters: vec![found.clone()] };
            cluster.done(ClusterCommand::ReportVoters(report));
        }
        assert_eq!(cluster.machine.table().shards[&SHARD].generation.0, generation, "INV-7");
    }
}

#[test]
fn dead_nodes_leave_first_and_a_growth_without_nodes_says_so() {
    let mut cluster = cluster_of(form(5, 2, 5), 5);
    for node in [1, 2] {
        let store_id = u128::from(node) * 11;
        cluster.done(change(node, NodeChange::Replace { store_id, accept_data_loss: false }));
    }
    cluster.done(set(&cluster, 3));
    assert_eq!(finish(&mut cluster), [3]);
    assert!([1, 2].iter().all(|node| cluster.machine.table().all_on(NodeId(*node)).is_empty()));
    cluster.done(set(&cluster, 1));
    finish(&mut cluster);
    cluster.done(set(&cluster, 3));
    assert_eq!(cluster.machine.table().resize_obstacle(), None);
    let replica = running(&cluster).joining()[0].replica;
    cluster.done(ClusterCommand::ReportSilent(ReportSilent { group: GROUP, replica }));
    assert_eq!(finish(&mut cluster), [1]);
    assert!(cluster.machine.table().resize_obstacle().unwrap().contains("2 take replicas"));
}

#[test]
fn a_shrink_keeps_another_replica_than_a_silent_one_unless_it_has_committed() {
    for (group, has_committed) in
        [GROUP, GroupId::CONTROLLER].into_iter().flat_map(|id| [(id, false), (id, true)])
    {
        let mut cluster = cluster_of(form(3, 1, 3), 4);
        cluster.done(set(&cluster, 1));
        let (id, stays) = cluster.machine.table().group(group).unwrap().shrink_to_one().unwrap();
        let silent = ClusterCommand::ReportSilent(ReportSilent { group, replica: id });
        cluster.done(silent.clone());
        let table = cluster.machine.table();
        assert!(table.group(group).unwrap().replacing.unwrap().take_back && table.gone.is_empty());
        let end = EndReplacement { group, joins: id, joined: has_committed };
        cluster.done(ClusterCommand::EndReplacement(end));
        let before = cluster.machine.table();
        cluster.done(silent);
        assert_eq!(cluster.machine.table(), before, "a late report");
        assert_eq!(finish(&mut cluster), [1]);
        let table = cluster.machine.table();
        assert_eq!(table.group(group).unwrap().placed == [stays], has_committed);
        assert_eq!(table.moved.contains(&stays.replica), !has_committed);
    }
}

#[test]
fn maintenance_leaves_a_majority_of_the_future_voters() {
    // The last of these nodes is one too many.
    for (from, to, nodes) in [(3, 1, &[1][..]), (5, 3, &[1, 2]), (1, 3, &[2, 3])] {
        let mut cluster = cluster_of(form(from.into(), 1, from), from.max(to).into());
        cluster.done(set(&cluster, to));
        let (last, allowed) = nodes.split_last().unwrap();
        for node in allowed {
            cluster.done(change(*node, NodeChange::Maintain));
        }
        let reply = cluster.apply(change(*last, NodeChange::Maintain));
        assert!(format!("{reply:?}").contains("no quorum"), "{from} to {to}: {reply:?}");
    }
}

#[test]
fn a_leaving_replica_never_becomes_the_preferred_leader() {
    let mut cluster = cluster_of(form(3, 3, 3), 3);
    // No replica stays on node 3.
    cluster.done(change(3, NodeChange::Maintain));
    cluster.done(set(&cluster, 1));
    cluster.done(change(3, NodeChange::Join));
    let (table, node) = (cluster.machine.table(), NodeId(3));
    assert!(!table.may_gather_leader(SHARD, table.shards[&SHARD].replicas[0].node, node));
    let reply =
        cluster.apply(ClusterCommand::TransferLeader(TransferLeader { shard: SHARD, node }));
    assert!(format!("{reply:?}").contains("is being removed"), "{reply:?}");
    cluster.done(ClusterCommand::SpreadLeaders);
    assert_eq!(cluster.machine.table().shards, table.shards);
}

#[test]
fn shards_shrink_only_if_a_node_would_exceed_maxmemory() {
    for (founders, each_mib) in [(1, 10), (3, 30)] {
        let mut cluster = cluster_of(Form { bytes_max: each_mib << 20, ..form(founders, 6, 1) }, 3);
        cluster.machine.state.table.eviction.maxmemory = 60 << 20;
        cluster.done(set(&cluster, 3));
        let table = cluster.machine.table();
        assert_eq!((table.formed.bytes_max, table.most_replicas()), (10 << 20, 6));
    }
}
