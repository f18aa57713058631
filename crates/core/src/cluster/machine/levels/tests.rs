use super::super::tests::{Cluster, form, placed_on, register, register_lost};
use super::super::{ChangeShards, ClusterCommand, Recover, RegisterNode, StartMigration};
use super::*;
use crate::codec::cluster_record::{decode_command, decode_reply, encode_command, encode_reply};

fn set_level(stores: BTreeMap<NodeId, u128>) -> ClusterCommand {
    ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores))
}

fn report(shard: u16, generation: u32) -> ClusterCommand {
    let (shard, generation) = (ShardId(shard), Generation(generation));
    ClusterCommand::ReportLevel(ReportLevel { shard, generation, level: Level::TWO })
}

fn at_level_2(command: ClusterCommand) -> ClusterCommand {
    let ClusterCommand::RegisterNode(register) = command else { panic!("no registration") };
    ClusterCommand::RegisterNode(RegisterNode { level: Level::TWO, ..register })
}

/// Two shards, neither of which has followed yet.
fn raised() -> Cluster {
    let mut cluster = Cluster::formed(3, 2);
    cluster.done(set_level(cluster.machine.table().stores()));
    cluster
}

fn below(cluster: &Cluster) -> Vec<u16> {
    cluster.machine.table().shards_below_level().map(|shard| shard.0).collect()
}

fn problem(reply: ClusterReply) -> String {
    let ClusterReply::Invalid { problem } = reply else { panic!("{reply:?}") };
    problem
}

#[test]
fn the_level_is_raised_only_for_the_registered_stores_and_while_no_slots_move() {
    let mut cluster = Cluster::formed(3, 2);
    let earlier = cluster.machine.table().stores();
    cluster.done(register(4, 1));
    assert!(problem(cluster.apply(set_level(earlier))).contains("a node joined"));
    let stores = cluster.machine.table().stores();
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 }));
    assert!(problem(cluster.apply(set_level(stores.clone()))).contains("slots are moving"));
    assert_eq!(cluster.machine.table().level, Level::ONE);

    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Stop));
    cluster.done(set_level(stores));
    let table = cluster.machine.table();
    assert_eq!(table.level, Level::TWO);
    cluster.done(set_level(BTreeMap::new()));
    assert_eq!(cluster.machine.table(), table, "a repeat changes nothing");
}

#[test]
fn the_level_waits_for_a_founder_that_has_not_registered() {
    let mut cluster = Cluster::default();
    cluster.done(ClusterCommand::Form(form(3, 2, 3)));
    cluster.done(register(1, 1));
    cluster.done(register(2, 1));
    let stores = cluster.machine.table().stores();
    assert!(problem(cluster.apply(set_level(stores))).contains("has not registered"));
}

#[test]
fn planned_migrations_do_not_block_the_level_of_a_forced_controller() {
    let mut cluster = Cluster::formed(3, 2);
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 }));
    let table = cluster.machine.table();
    assert!(table.upgrade_obstacle().is_some());
    assert_eq!(table.recovered(NodeId(1), 0).upgrade_obstacle(), None);
}

#[test]
fn a_directory_below_the_level_does_not_register() {
    let mut cluster = raised();
    for node in [1, 4] {
        let refused = cluster.apply(register(node, 2));
        assert_eq!(refused, ClusterReply::LevelTooLow { needed: Level::TWO });
        assert_eq!(decode_reply(encode_reply(&refused)), Ok(refused));
        cluster.done(at_level_2(register(node, 2)));
    }
}

#[test]
fn slots_move_only_between_groups_at_the_level_of_the_cluster() {
    let mut cluster = raised();
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 }));
    assert_eq!(below(&cluster), [0, 1], "a new shard begins at the level of the cluster");
    let (to, slots) = cluster.machine.table().next_slots(ShardId(0)).unwrap();
    let start =
        ClusterCommand::StartMigration(StartMigration { from: ShardId(0), to, slots, driver: 1 });
    cluster.done(report(0, 2));
    assert!(problem(cluster.apply(start.clone())).contains("level"));
    cluster.done(report(0, 1));
    cluster.done(start);
    assert_eq!(cluster.machine.table().shards[&ShardId(0)].genesis.level, Level::ONE);
}

#[test]
fn a_new_generation_begins_at_the_level_of_the_cluster() {
    let mut cluster = raised();
    let table = cluster.machine.table();
    for node in 1..=3 {
        cluster.done(at_level_2(register_lost(node, 2, &placed_on(&table, node))));
    }
    for placement in cluster.machine.table().shards.values() {
        assert_eq!((placement.generation, placement.genesis.level), (Generation(2), Level::TWO));
    }
    assert_eq!(below(&cluster), [0; 0]);
}

#[test]
fn levels_survive_a_snapshot_and_a_forced_controller() {
    assert_eq!(Cluster::formed(3, 2).machine.encode_snapshot()[0], 12);
    let mut cluster = raised();
    let digest = cluster.machine.digest();
    cluster.done(report(1, 1));
    assert_ne!(cluster.machine.digest(), digest);
    let snapshot = cluster.machine.encode_snapshot();
    assert_eq!((snapshot[0], &snapshot[snapshot.len() - 6..]), (13, &[2, 1, 1, 1, 2, 0][..]));
    assert_eq!(ClusterMachine::decode_snapshot(&snapshot).as_ref(), Ok(&cluster.machine));
    for cut in 1..=6 {
        assert!(ClusterMachine::decode_snapshot(&snapshot[..snapshot.len() - cut]).is_err());
    }

    let table = cluster.machine.table().recovered(NodeId(1), 0);
    let recover = ClusterCommand::Recover(Box::new(Recover { table, seed: 1, gone: [].into() }));
    let mut forced = Cluster::default();
    forced.done(decode_command(encode_command(&recover)).unwrap());
    assert_eq!((forced.machine.table().level, below(&forced)), (Level::TWO, vec![0]));
}

#[test]
fn the_commands_of_level_2_are_read_as_written() {
    let stores = BTreeMap::from([(NodeId(1), u128::MAX), (NodeId(7), 5)]);
    for command in [set_level(stores), report(3, 4), at_level_2(register(1, 1))] {
        assert_eq!(decode_command(encode_command(&command)), Ok(command));
    }
}
