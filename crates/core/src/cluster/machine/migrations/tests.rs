use super::super::tests::{Cluster, placed_on, register_lost};
use super::super::{ClusterCommand, NodeChange, ReportSilent};
use super::*;
use crate::cluster::machine::tests::moves as moves_tests;
use crate::types::{GroupId, Slot};

fn change(change: ChangeShards) -> ClusterCommand {
    ClusterCommand::ChangeShards(change)
}

fn decide(migration: MigrationId, commit: bool) -> ClusterCommand {
    ClusterCommand::DecideMigration(DecideMigration { migration, commit })
}

/// Begins to move the first slots that are to change hands.
fn start(cluster: &mut Cluster, slots_max: usize, driver: u64) -> Option<MigrationId> {
    let table = cluster.machine.table();
    let moves = |slot: &Slot| table.owner(*slot) != table.target_of(*slot);
    let first = SlotSet::all().iter().find(moves)?;
    let pair = |slot| (table.owner(slot), table.target_of(slot));
    let all = SlotSet::all();
    let same = all.iter().filter(|slot| pair(*slot) == pair(first));
    let slots: SlotSet = same.take(slots_max).collect();
    let (Some(from), Some(to)) = pair(first) else { return None };
    let start = StartMigration { from, to, slots, driver };
    cluster.done(ClusterCommand::StartMigration(start.clone()));
    cluster.done(ClusterCommand::StartMigration(start));
    let table = cluster.machine.table();
    let known = table.migrations.iter().find(|(_, known)| known.driver == driver);
    known.map(|(id, _)| *id)
}

fn end(cluster: &mut Cluster, migration: MigrationId) {
    let known = cluster.machine.table().migrations[&migration].clone();
    for shard in [known.from, known.to] {
        let end = EndMigration { migration, shard };
        cluster.done(ClusterCommand::EndMigration(end));
    }
}

/// What the leaders of the groups do, until every slot is where it shall be.
fn move_all(cluster: &mut Cluster) -> usize {
    let (mut moved, mut driver) = (0, 1_000);
    while let Some(migration) = start(cluster, 500, driver) {
        let known = cluster.machine.table().migrations[&migration].clone();
        cluster.done(decide(migration, true));
        moved += known.slots.len();
        end(cluster, migration);
        driver += 1;
    }
    moved
}

#[test]
fn shards_come_take_their_share_and_go_again() {
    let mut cluster = Cluster::formed(3, 4);
    let before = cluster.machine.table();
    cluster.done(change(ChangeShards::Add { shards: 6 }));
    cluster.done(change(ChangeShards::Add { shards: 6 }));
    let table = cluster.machine.table();
    assert_eq!((table.shards.len(), &table.slots), (6, &before.slots));
    let new = &table.shards[&ShardId(5)];
    assert!(new.genesis.slots.is_empty() && new.replicas.len() == 3);
    assert_eq!(move_all(&mut cluster), 2 * (16384 / 6));
    let table = cluster.machine.table();
    assert!(table.target.is_empty() && table.migrations.is_empty());
    assert_eq!(table.owned_by(ShardId(5)).len(), 16384 / 6);

    let replicas: Vec<_> = table.shards[&ShardId(1)].all().map(|r| r.replica).collect();
    cluster.done(change(ChangeShards::Remove(ShardId(1))));
    let going = table.owned_by(ShardId(1)).len();
    assert!(cluster.machine.table().shards[&ShardId(1)].leaves);
    assert_eq!(move_all(&mut cluster), going);
    let table = cluster.machine.table();
    assert!(!table.shards.contains_key(&ShardId(1)));
    assert!(replicas.iter().all(|replica| table.moved.contains(replica)), "they are deleted");
    cluster.done(change(ChangeShards::Remove(ShardId(1))));
    cluster.done(change(ChangeShards::Add { shards: 6 }));
    assert!(cluster.machine.table().shards.contains_key(&ShardId(6)), "no number comes twice");
}

#[test]
fn a_hot_shard_gives_half_to_a_new_one() {
    let mut cluster = Cluster::formed(3, 3);
    let had = cluster.machine.table().owned_by(ShardId(1)).len();
    let split = ChangeShards::Split { shard: ShardId(1), shards: 4 };
    cluster.done(change(split));
    cluster.done(change(split));
    assert_eq!(move_all(&mut cluster), had.div_ceil(2));
    let table = cluster.machine.table();
    assert_eq!((table.shards.len(), table.owned_by(ShardId(3)).len()), (4, had.div_ceil(2)));
}

#[test]
fn no_shard_begins_with_fewer_replicas_while_a_node_is_away() {
    let first = ShardId(0);
    let more = [ChangeShards::Add { shards: 2 }, ChangeShards::Split { shard: first, shards: 2 }];
    for (more, is_silent) in more.into_iter().flat_map(|more| [(more, false), (more, true)]) {
        let mut cluster = Cluster::formed(3, 1);
        let (group, replica) =
            (GroupId::of_shard(first), placed_on(&cluster.machine.table(), 2)[0]);
        cluster.done(match is_silent {
            true => ClusterCommand::ReportSilent(ReportSilent { group, replica }),
            false => moves_tests::change(2, NodeChange::Maintain),
        });
        let reply = cluster.apply(change(more));
        let ClusterReply::Invalid { problem } = reply else { panic!("{more:?}: {reply:?}") };
        assert!(problem.contains("needs 3 nodes, and 2 take replicas"), "{problem}");
        assert_eq!(cluster.machine.table().shards.len(), 1);

        cluster.done(moves_tests::change(2, NodeChange::Join));
        cluster.done(change(more));
        assert_eq!(cluster.machine.table().shards[&ShardId(1)].replicas.len(), 3);
    }
}

#[test]
fn the_first_decision_stands() {
    let mut cluster = Cluster::formed(3, 2);
    cluster.done(change(ChangeShards::Add { shards: 3 }));
    let before = cluster.machine.table().slots.clone();
    let first = start(&mut cluster, 10, 1).unwrap();
    let early =
        EndMigration { migration: first, shard: cluster.machine.table().migrations[&first].to };
    assert!(matches!(
        cluster.apply(ClusterCommand::EndMigration(early)),
        ClusterReply::Invalid { .. }
    ));
    cluster.done(decide(first, false));
    cluster.done(decide(first, false));
    let otherwise = ClusterReply::AlreadyDecided { epoch: cluster.machine.table().epoch };
    assert_eq!(cluster.apply(decide(first, true)), otherwise);
    assert_eq!(cluster.machine.table().slots, before);
    end(&mut cluster, first);
    let over = cluster.apply(decide(first, true));
    assert!(matches!(over, ClusterReply::Invalid { .. }), "nobody knows it any more");
    let second = start(&mut cluster, 10, 2).unwrap();
    assert!(second > first);
    cluster.done(decide(second, true));
    cluster.done(decide(second, true));
    let otherwise = cluster.apply(decide(second, false));
    assert!(matches!(otherwise, ClusterReply::AlreadyDecided { .. }));
    assert_ne!(cluster.machine.table().slots, before);
    cluster.done(change(ChangeShards::Stop));
    end(&mut cluster, second);
    let table = cluster.machine.table();
    assert_eq!((table.slots_to_move(), table.owned_by(ShardId(2)).len()), (0, 10));
}

#[test]
fn only_what_is_to_move_can_and_one_way_at_a_time() {
    let mut cluster = Cluster::formed(3, 2);
    let table = cluster.machine.table();
    let slots: SlotSet = table.owned_by(ShardId(0)).iter().take(3).collect();
    let begin = |from, to, slots: &SlotSet, driver| {
        let (from, to, slots) = (ShardId(from), ShardId(to), slots.clone());
        ClusterCommand::StartMigration(StartMigration { from, to, slots, driver })
    };
    let refused = |reply| matches!(reply, ClusterReply::Invalid { .. });
    assert!(refused(cluster.apply(begin(0, 1, &slots, 1))), "nothing is to move");
    cluster.done(change(ChangeShards::Remove(ShardId(0))));
    assert!(refused(cluster.apply(change(ChangeShards::Remove(ShardId(1))))), "the last one");
    assert!(refused(cluster.apply(change(ChangeShards::Remove(ShardId(9))))));
    assert!(refused(cluster.apply(begin(1, 0, &slots, 1))));
    assert!(refused(cluster.apply(begin(0, 1, &SlotSet::empty(), 1))));
    cluster.done(begin(0, 1, &slots, 1));
    assert!(refused(cluster.apply(begin(0, 1, &slots, 2))), "they are on their way");
}

/// INV-7: what a shard lost is lost, and nobody waits for it.
#[test]
fn a_new_generation_aborts_what_was_not_decided() {
    let mut cluster = Cluster::formed(3, 2);
    cluster.done(change(ChangeShards::Add { shards: 3 }));
    let undecided = start(&mut cluster, 10, 1).unwrap();
    let table = cluster.machine.table();
    let from = table.migrations[&undecided].from;
    for node in 1..=3 {
        cluster.done(register_lost(node, 2, &placed_on(&table, node)));
    }
    let table = cluster.machine.table();
    assert_eq!(table.migrations[&undecided].phase, Phase::Aborted);
    let source = &table.shards[&from];
    assert_eq!((source.generation, &source.genesis.slots), (Generation(2), &table.owned_by(from)));
    assert_eq!(source.genesis.version_epoch, 1);
    let otherwise = ClusterReply::AlreadyDecided { epoch: table.epoch };
    assert_eq!(cluster.apply(decide(undecided, true)), otherwise);
    assert_eq!(cluster.machine.table().slots, table.slots);
}

/// One whose leader cannot say that it forgot what came keeps no other from getting its share.
#[test]
fn slots_go_to_others_while_one_does_not_answer() {
    let mut cluster = Cluster::formed(3, 3);
    cluster.done(change(ChangeShards::Remove(ShardId(0))));
    let next = |cluster: &Cluster| cluster.machine.table().next_slots(ShardId(0));
    let (to, among) = next(&cluster).unwrap();
    let first = start(&mut cluster, 10, 1).unwrap();
    assert_eq!(next(&cluster), Some((to, among.iter().skip(10).collect())));
    cluster.done(decide(first, false));
    let source = EndMigration { migration: first, shard: ShardId(0) };
    cluster.done(ClusterCommand::EndMigration(source));
    let (other, slots) = next(&cluster).unwrap();
    assert!(other != to && !slots.intersects(&among));
    end(&mut cluster, first);
    assert_eq!(next(&cluster), Some((to, among)));
}

/// A later generation of the target begins above all versions that came, also those that reached the source late.
#[test]
fn what_came_to_the_source_meanwhile_counts_for_the_target() {
    let mut cluster = Cluster::formed(3, 2);
    cluster.done(change(ChangeShards::Add { shards: 3 }));
    let migration = start(&mut cluster, 10, 1).unwrap();
    let known = cluster.machine.table().migrations[&migration].clone();
    let table = &mut cluster.machine.state.table;
    table.shards.get_mut(&known.from).unwrap().version_epoch = 7;
    cluster.done(decide(migration, true));
    assert_eq!(cluster.machine.table().shards[&known.to].version_epoch, 7);
}

/// A leader that goes to another node makes clients wait.
#[test]
fn leaders_stay_where_they_are_when_shards_come() {
    let mut cluster = Cluster::formed(3, 16);
    let first = |cluster: &Cluster| -> Vec<NodeId> {
        let shards = &cluster.machine.table().shards;
        shards.values().map(|placement| placement.replicas[0].node).collect()
    };
    let before = first(&cluster);
    cluster.done(change(ChangeShards::Add { shards: 24 }));
    let after = first(&cluster);
    assert_eq!(after[..16], before);
    for node in (1..=3).map(NodeId) {
        assert_eq!(after.iter().filter(|first| **first == node).count(), 8);
    }
}

#[test]
fn shards_take_turns_to_give_slots() {
    let mut cluster = Cluster::formed(3, 4);
    let turns = |cluster: &Cluster| {
        let table = cluster.machine.table();
        [0, 1, 2, 3, 4].map(|shard| table.turns_before(ShardId(shard)))
    };
    assert_eq!(turns(&cluster), [None; 5], "nothing is to move");
    cluster.done(change(ChangeShards::Add { shards: 5 }));
    assert_eq!(turns(&cluster), [Some(0), Some(1), Some(2), Some(3), None]);
    let first = start(&mut cluster, 10, 1).unwrap();
    assert_eq!(turns(&cluster), [Some(4), Some(1), Some(2), Some(3), None]);
    cluster.done(decide(first, true));
    assert_eq!(turns(&cluster), [Some(3), Some(0), Some(1), Some(2), None]);
}
