//! Nodes that come and go, at the level of the controller's machine.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cluster, placed_on, register, register_lost};
use crate::cluster::machine::{
    BeginReplacement, ChangeNode, ClusterCommand, ClusterReply, EndReplacement, Majority,
    NodeChange, ReportSilent,
};
use crate::cluster::table::{Replacing, ReplicaPlacement, ShardPlacement};
use crate::types::limits::MOVES_MAX;
use crate::types::{Generation, GroupId, NodeId, ReplicaId, ShardId};

/// The group of the first shard.
const FIRST: GroupId = GroupId::of_shard(ShardId(0));

pub(crate) fn change(node: u64, change: NodeChange) -> ClusterCommand {
    ClusterCommand::ChangeNode(ChangeNode { node: NodeId(node), change })
}

fn held(cluster: &Cluster) -> BTreeMap<u64, usize> {
    let table = cluster.machine.table();
    table.nodes.keys().map(|node| (node.0, table.held_by(*node))).collect()
}

/// What the leaders of the groups do: every replacement ends as it should. Says how many there were.
pub(crate) fn settle(cluster: &mut Cluster) -> usize {
    for ended in 0.. {
        let table = cluster.machine.table();
        let moving = table.shards.values().filter_map(|shard| shard.replacing.as_ref());
        assert!(moving.filter(|replacing| replacing.moves).count() <= MOVES_MAX);
        let next =
            table.shards.iter().find_map(|(id, shard)| Some((*id, shard.replacing.as_ref()?)));
        let Some((shard, replacing)) = next else { return ended };
        assert!(ended < 10_000, "it never ends");
        cluster.done(end(GroupId::of_shard(shard), replacing));
    }
    unreachable!("it returns")
}

/// The group's log has what the replacement asked for.
pub(crate) fn end(group: GroupId, replacing: &Replacing) -> ClusterCommand {
    let (joins, joined) = (replacing.joins.replica, !replacing.take_back);
    ClusterCommand::EndReplacement(EndReplacement { group, joins, joined })
}

fn replacing(cluster: &Cluster) -> BTreeMap<ShardId, Replacing> {
    let table = cluster.machine.table();
    table.shards.iter().filter_map(|(id, s)| Some((*id, s.replacing.clone()?))).collect()
}

#[test]
fn a_new_node_gets_its_share_a_few_replicas_at_a_time() {
    let mut cluster = Cluster::formed(3, 16);
    cluster.done(register(4, 1));
    assert_eq!(replacing(&cluster).len(), MOVES_MAX);
    assert!(replacing(&cluster).values().all(|r| r.moves && r.joins.node == NodeId(4)));
    assert_eq!(settle(&mut cluster), 12);
    assert_eq!(held(&cluster).into_values().collect::<Vec<_>>(), [12; 4]);
    let table = cluster.machine.table();
    let mut leads: BTreeMap<NodeId, usize> = BTreeMap::new();
    table.shards.values().for_each(|s| *leads.entry(s.replicas[0].node).or_default() += 1);
    assert_eq!(leads.into_values().collect::<Vec<_>>(), [4; 4], "leaders are spread as well");
    assert!(table.shards.values().all(|shard| shard.generation == Generation(1)));
}

#[test]
fn a_drained_node_ends_with_nothing_and_can_be_removed() {
    let mut cluster = Cluster::formed(4, 8);
    cluster.done(change(4, NodeChange::Drain));
    let moving = cluster.machine.table();
    cluster.done(change(4, NodeChange::Drain));
    assert_eq!(cluster.machine.table(), moving, "said again");
    let held_now = moving.held_by(NodeId(4));
    assert_eq!(settle(&mut cluster), held_now);
    assert_eq!(held(&cluster)[&4], 0);
    // Every node has a replica of the controller.
    let reply = cluster.apply(change(4, NodeChange::Remove));
    assert!(format!("{reply:?}").contains("replica of the controller; add a node"), "{reply:?}");
    cluster.done(change(4, NodeChange::Join));
    settle(&mut cluster);
    assert_eq!(held(&cluster).into_values().collect::<Vec<_>>(), [6; 4]);

    cluster.done(register(5, 1));
    settle(&mut cluster);
    let reply = cluster.apply(change(5, NodeChange::Remove));
    assert!(format!("{reply:?}").contains("drain it first"), "{reply:?}");
    cluster.done(change(5, NodeChange::Drain));
    settle(&mut cluster);
    for _ in 0..2 {
        cluster.done(change(5, NodeChange::Remove));
        assert!(!cluster.machine.table().nodes.contains_key(&NodeId(5)));
        assert!(cluster.machine.table().draining.is_empty());
    }
    assert_eq!(held(&cluster).into_values().collect::<Vec<_>>(), [6; 4]);
}

#[test]
fn what_cannot_be_done_is_refused_before_it_begins() {
    let mut cluster = Cluster::formed(3, 4);
    let before = cluster.machine.table();
    for (refused, why) in [
        (change(3, NodeChange::Drain), "add a node first"),
        (change(9, NodeChange::Drain), "no node 9"),
        (change(9, NodeChange::Join), "no node 9"),
        (change(1, NodeChange::Remove), "drain it first"),
    ] {
        let ClusterReply::Invalid { problem } = cluster.apply(refused) else { panic!("{why}") };
        assert!(problem.starts_with("node: ") && problem.contains(why), "{problem}");
    }
    assert_eq!(cluster.machine.table(), before);
}

#[test]
fn a_silent_node_gets_nothing_and_others_take_over_until_it_is_back() {
    let mut cluster = Cluster::formed(4, 8);
    let table = cluster.machine.table();
    let (shard, placed) = (table.shards.iter())
        .find_map(|(id, s)| Some((*id, s.replicas.iter().find(|r| r.node == NodeId(4))?)))
        .unwrap();
    let report = ReportSilent { group: GroupId::of_shard(shard), replica: placed.replica };
    cluster.done(ClusterCommand::ReportSilent(report));
    settle(&mut cluster);
    assert_eq!(held(&cluster), BTreeMap::from([(1, 8), (2, 8), (3, 8), (4, 0)]));
    cluster.done(register(4, 1));
    cluster.done(ClusterCommand::ReportSilent(report));
    assert!(cluster.machine.table().silent.is_empty(), "said late: that replica is gone");
    settle(&mut cluster);
    assert_eq!(held(&cluster).into_values().collect::<Vec<_>>(), [6; 4]);

    // Of three nodes nobody can take over.
    let mut cluster = Cluster::formed(3, 4);
    let table = cluster.machine.table();
    let replica = table.shards[&ShardId(0)].replicas[0].replica;
    cluster.done(ClusterCommand::ReportSilent(ReportSilent { group: FIRST, replica }));
    assert!(replacing(&cluster).is_empty());
}

/// Groups on both have no leader: their moves never end, and hold up no others.
#[test]
fn shards_without_a_majority_hold_up_no_others() {
    let mut cluster = Cluster::formed(5, 10);
    let table = cluster.machine.table();
    let on = |node: u64| {
        let node = NodeId(node);
        table.shards.values().filter(|s| s.replicas.iter().any(|r| r.node == node)).count()
    };
    assert_eq!([on(4), on(5)], [6, 6]);
    let dead = [NodeId(4), NodeId(5)];
    let led = |shard: &ShardPlacement| {
        shard.replicas.iter().filter(|placed| dead.contains(&placed.node)).count() < 2
    };
    for node in dead {
        let table = cluster.machine.table();
        let of_it = |placed: &&ReplicaPlacement| placed.node == node;
        // A leader reports it.
        let mut led = table.shards.iter().filter(|(_, shard)| led(shard));
        let found = led.find_map(|(id, s)| Some((*id, s.replicas.iter().find(of_it)?.replica)));
        let (shard, replica) = found.unwrap();
        cluster.done(ClusterCommand::ReportSilent(ReportSilent {
            group: GroupId::of_shard(shard),
            replica,
        }));
    }
    for _ in 0..100 {
        let table = cluster.machine.table();
        let moving = table.shards.iter().filter(|(_, shard)| led(shard));
        let next = moving.filter_map(|(id, s)| Some((*id, s.replacing.as_ref()?))).next();
        let Some((shard, replacing)) = next else { break };
        cluster.done(end(GroupId::of_shard(shard), replacing));
    }
    for (id, shard) in &cluster.machine.table().shards {
        let left = shard.replicas.iter().filter(|placed| dead.contains(&placed.node)).count();
        assert!(left == 0 || left == 2, "{id:?} could move: {shard:?}");
    }
}

/// The node that a replica moves to dies, or another replica of the shard is lost meanwhile: the move is taken back,
/// and the living learner is never counted as lost.
#[test]
fn a_move_that_cannot_go_on_is_taken_back() {
    let mut cluster = Cluster::formed(3, 1);
    cluster.done(register(4, 1));
    assert!(replacing(&cluster).is_empty(), "three replicas on four nodes are even");
    let table = cluster.machine.table();
    let old = |node| placed_on(&table, node)[0];
    cluster.done(change(3, NodeChange::Drain));
    let first = replacing(&cluster)[&ShardId(0)].clone();
    assert_eq!((first.joins.node, first.leaves, first.take_back), (NodeId(4), old(3), false));

    cluster.done(register_lost(1, 2, &[old(1)]));
    let now = replacing(&cluster)[&ShardId(0)].clone();
    assert_eq!((now.joins, now.take_back), (first.joins, true));
    assert_eq!(cluster.machine.table().lost, BTreeSet::from([old(1)]));
    let end = EndReplacement { group: FIRST, joins: first.joins.replica, joined: false };
    cluster.done(ClusterCommand::EndReplacement(end));
    let heals = replacing(&cluster)[&ShardId(0)].clone();
    assert_eq!((heals.joins.node, heals.leaves, heals.moves), (NodeId(1), old(1), false));
    settle(&mut cluster);
    assert_eq!(held(&cluster), BTreeMap::from([(1, 1), (2, 1), (3, 0), (4, 1)]));

    // Back to the third, and it dies as the replica joins.
    cluster.done(change(3, NodeChange::Join));
    cluster.done(change(4, NodeChange::Drain));
    let joins = replacing(&cluster)[&ShardId(0)].joins;
    assert_eq!(joins.node, NodeId(3));
    let silent = ReportSilent { group: FIRST, replica: joins.replica };
    cluster.done(ClusterCommand::ReportSilent(silent));
    assert!(replacing(&cluster)[&ShardId(0)].take_back);
    assert!(cluster.machine.table().gone.is_empty(), "it has nothing that others could take over");
    let end = EndReplacement { group: FIRST, joins: joins.replica, joined: false };
    let begin = BeginReplacement { group: FIRST, joins: joins.replica };
    let refused = cluster.apply(ClusterCommand::BeginReplacement(begin));
    assert!(matches!(refused, ClusterReply::Invalid { .. }), "{refused:?}");
    cluster.done(ClusterCommand::EndReplacement(end));
    assert!(replacing(&cluster).is_empty());
    assert_eq!(held(&cluster)[&4], 1, "nobody else can take it");
    cluster.done(register(3, 2));
    settle(&mut cluster);
    assert_eq!(held(&cluster), BTreeMap::from([(1, 1), (2, 1), (3, 1), (4, 0)]));
    assert_eq!(cluster.machine.table().shards[&ShardId(0)].generation, Generation(1));
}

/// Its replica was in memory, and the node is drained or gone by now.
#[test]
fn a_lost_replica_heals_elsewhere_where_its_node_takes_none() {
    let mut cluster = Cluster::formed(3, 1);
    let old = placed_on(&cluster.machine.table(), 3)[0];
    cluster.done(register_lost(3, 2, &[old]));
    let first = replacing(&cluster)[&ShardId(0)].joins;
    assert_eq!(first.node, NodeId(3));
    // It dies again, and there is no other node: it is waited for.
    let report = ReportSilent { group: FIRST, replica: first.replica };
    cluster.done(ClusterCommand::ReportSilent(report));
    assert!(!replacing(&cluster)[&ShardId(0)].take_back);
    cluster.done(register(4, 1));
    assert!(replacing(&cluster)[&ShardId(0)].take_back);
    settle(&mut cluster);
    assert_eq!(held(&cluster), BTreeMap::from([(1, 1), (2, 1), (3, 0), (4, 1)]));
    assert!(cluster.machine.table().lost.is_empty());
}

/// While a replica moves, the old one may have agreed to the new voters before it was lost.
#[test]
fn a_majority_in_doubt_counts_the_one_that_moves() {
    let placed =
        |replica, node| ReplicaPlacement { replica: ReplicaId(replica), node: NodeId(node) };
    let replicas = vec![placed(11, 1), placed(12, 2), placed(13, 3)];
    let mut placement = ShardPlacement::new(Generation(1), 0, 0, replicas);
    let lost = BTreeSet::from([ReplicaId(11), ReplicaId(12)]);
    let found = BTreeMap::from([(ReplicaId(13), vec![[11, 12, 13].map(ReplicaId).into()])]);
    let new = Replacing { found, ..Replacing::new(placed(14, 4), ReplicaId(11)) };
    // 11 was lost before 14 could join, so 12 alone may have agreed: 14 never became a voter.
    placement.replacing = Some(new.clone());
    assert_eq!(placement.majority(&lost), Majority::Lost);
    // Where 11 moved, it and 12 may have agreed: 14 may know more.
    placement.replacing = Some(Replacing { moves: true, ..new });
    assert_eq!(placement.majority(&lost), Majority::Doubtful);
}
