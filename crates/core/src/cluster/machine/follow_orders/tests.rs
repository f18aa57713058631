use super::super::alarms::{AckAlarms, AlarmKind};
use super::super::tests::{Cluster, placed_on, report};
use super::super::{
    ChangeShards, ClusterCommand, Recover, ReportLevel, SetClusterLevel, StartMigration,
};
use super::*;
use crate::cluster::table_record;
use crate::codec::cluster_record::{decode_command, encode_command};
use crate::types::NodeId;

const PASSWORD: &[u8] = b"open sesame";

fn start(cluster_id: u128, may_replace: bool) -> FollowOrder {
    let (addrs, secret) = (vec!["a:1".to_owned(), "b:2".to_owned()], FollowSecret(PASSWORD.into()));
    FollowOrder::Start(StartFollow { cluster_id, addrs, secret, may_replace, ..Default::default() })
}

/// Applies the command through its codec, and checks the snapshot of the result.
fn is_done(cluster: &mut Cluster, command: ClusterCommand) -> bool {
    let reply = cluster.apply(decode_command(encode_command(&command)).unwrap());
    let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()).unwrap();
    assert_eq!(restored, cluster.machine);
    matches!(reply, ClusterReply::Done { .. })
}

fn order(cluster: &mut Cluster, order: FollowOrder) -> bool {
    let after = cluster.machine.table().follow.role.epoch;
    is_done(cluster, ClusterCommand::Follow(FollowCommand::Order { order, after }))
}

fn applied(cluster: &mut Cluster, shard: u16, change: impl FnOnce(&mut RoleReport)) {
    let (table, shard) = (cluster.machine.table(), ShardId(shard));
    let (generation, role) = (table.shards[&shard].generation, table.follow.role.clone());
    let mut report = RoleReport { shard, generation, role, version_epoch: 0, halted_slots: 0 };
    change(&mut report);
    assert!(is_done(cluster, ClusterCommand::Follow(FollowCommand::Report(report))));
}

fn all_applied(cluster: &mut Cluster) {
    (0..2).for_each(|shard| applied(cluster, shard, |_| {}));
}

fn phase(cluster: &Cluster) -> FollowPhase {
    cluster.machine.table().follow.phase
}

fn follower() -> Cluster {
    let mut cluster = Cluster::formed(3, 2);
    assert!(!order(&mut cluster, start(900, true)), "level 1");
    let (stores, own) = (cluster.machine.table().stores(), cluster.machine.table().cluster_id);
    cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores)));
    for refused in [FollowOrder::Stop, FollowOrder::Promote, start(own, true), start(900, false)] {
        assert!(!order(&mut cluster, refused));
    }
    assert!(order(&mut cluster, start(900, true)));
    all_applied(&mut cluster);
    cluster
}

#[test]
fn only_the_same_source_resumes_and_a_late_order_changes_nothing() {
    let mut cluster = follower();
    let first = cluster.machine.table().follow.role.clone();
    assert!(order(&mut cluster, FollowOrder::Stop) && !cluster.machine.table().follow.role.is_fed);
    assert!(!order(&mut cluster, start(901, false)) && order(&mut cluster, start(900, true)));
    assert_eq!(cluster.machine.table().follow.role.since, first.since);
    let late = FollowCommand::Order { order: FollowOrder::Stop, after: first.epoch };
    assert!(!is_done(&mut cluster, ClusterCommand::Follow(late)));
    assert!(order(&mut cluster, start(901, true)));
    assert!(cluster.machine.table().follow.role.since > first.since);
}

#[test]
fn a_promotion_waits_for_all_fences_and_passes_the_versions_of_every_shard() {
    let mut cluster = follower();
    assert!(order(&mut cluster, FollowOrder::Promote) && !order(&mut cluster, start(900, true)));
    applied(&mut cluster, 0, |_| {});
    assert_eq!(phase(&cluster), FollowPhase::Fencing);
    applied(&mut cluster, 1, |report| report.version_epoch = 3);
    let table = cluster.machine.table();
    assert_eq!((table.follow.phase, table.follow.role.version_epoch), (FollowPhase::Promoting, 5));
    assert!(table.shards.values().all(|of| of.version_epoch == 5));
    all_applied(&mut cluster);
    assert!(order(&mut cluster, FollowOrder::Promote), "a retry");
    assert_eq!(phase(&cluster), FollowPhase::None);
    assert!(cluster.machine.follow_secret().0.is_empty());
}

#[test]
fn no_table_holds_the_secret() {
    let machine = follower().machine;
    let bytes = table_record::encode(&*machine.table(), Some(&machine.table()));
    assert!(!bytes.windows(PASSWORD.len()).any(|window| window == PASSWORD));
    assert_eq!(machine.follow_secret().0, PASSWORD);
}

#[test]
fn new_groups_refuse_writes_and_get_no_slots_before_their_role() {
    let mut cluster = follower();
    cluster.done(ClusterCommand::ChangeShards(ChangeShards::Add { shards: 3 }));
    let (table, from) = (cluster.machine.table(), ShardId(0));
    assert!(table.shards[&ShardId(2)].genesis.role.source.is_some());
    let level = ReportLevel { shard: from, generation: Generation(1), level: Level::TWO };
    cluster.done(ClusterCommand::ReportLevel(level));
    let (to, slots) = table.next_slots(from).unwrap();
    let migrate = ClusterCommand::StartMigration(StartMigration { from, to, slots, driver: 1 });
    assert!(!is_done(&mut cluster, migrate.clone()));
    applied(&mut cluster, 2, |_| {});
    assert!(is_done(&mut cluster, migrate) && !order(&mut cluster, start(901, true)));
    cluster.done(report(1, 1, &[1, 2].map(|node| placed_on(&table, node)).concat()));
    let table = cluster.machine.table();
    assert!(table.shards.values().all(|of| of.genesis.role.source.is_some()));
    assert_eq!(table.shards_before_role().count(), 3);
}

#[test]
fn each_further_halt_raises_the_alarm() {
    let mut cluster = follower();
    for (halted_slots, alarms) in [(5, 1), (5, 0), (9, 1), (0, 0)] {
        applied(&mut cluster, 1, |report| report.halted_slots = halted_slots);
        assert_eq!(cluster.machine.table().alarms.count(AlarmKind::SourceLost), alarms);
        cluster.done(ClusterCommand::AckAlarms(AckAlarms::All));
    }
}

#[test]
fn a_forced_controller_learns_a_forgotten_promotion_from_a_shard() {
    let mut lost = follower();
    let table = lost.machine.table().recovered(NodeId(1), 0);
    assert!(order(&mut lost, FollowOrder::Promote));
    all_applied(&mut lost);
    let promoted = lost.machine.table().follow.role.clone();
    let (mut forced, recover) = (Cluster::default(), Recover { table, seed: 1, gone: [].into() });
    assert!(is_done(&mut forced, ClusterCommand::Recover(Box::new(recover))));
    assert!(order(&mut forced, start(900, false)));
    assert!(!forced.machine.table().follow.role.is_newer_than(&promoted));
    applied(&mut forced, 0, |report| report.role = promoted.clone());
    all_applied(&mut forced);
    assert_eq!(phase(&forced), FollowPhase::None);
    assert_eq!(forced.machine.table().follow.role.version_epoch, promoted.version_epoch);
}

/// Shard 0 has taken the role of a start that may delete no key.
fn half_started() -> (Cluster, ClusterCommand) {
    let mut cluster = Cluster::formed(3, 2);
    let stores = cluster.machine.table().stores();
    cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores)));
    let FollowOrder::Start(first) = start(900, false) else { unreachable!() };
    assert!(order(&mut cluster, FollowOrder::Start(StartFollow { was_empty: true, ..first })));
    assert!(order(&mut cluster, start(900, false)), "a retry");
    applied(&mut cluster, 0, |_| {});
    let ShardRole { epoch, if_empty, is_fed, .. } = cluster.machine.table().follow.role;
    assert!(if_empty && !is_fed);
    (cluster, ClusterCommand::Follow(FollowCommand::Declined(epoch)))
}

#[test]
fn one_shard_with_keys_cancels_a_start() {
    let (mut cluster, declined) = half_started();
    assert!(is_done(&mut cluster, declined));
    all_applied(&mut cluster);
    assert_eq!(phase(&cluster), FollowPhase::None);
    assert!(cluster.machine.table().follow.role.source.is_none());
    assert!(cluster.machine.follow_secret().0.is_empty());
}

#[test]
fn shards_are_fed_once_all_are_empty_and_a_late_decline_changes_nothing() {
    let (mut cluster, declined) = half_started();
    applied(&mut cluster, 1, |_| {});
    assert!(is_done(&mut cluster, declined));
    assert!(cluster.machine.table().follow.role.is_fed);
}
