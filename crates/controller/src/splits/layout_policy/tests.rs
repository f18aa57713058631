use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::machine::preview::{plan, plan_slots};
use raftcache_core::cluster::machine::{
    ChangeShards, ClusterCommand, ClusterMachine, DecideMigration, EndMigration, Order,
    Reconfigure, SetClusterLevel, StartMigration, TransferLeader,
};
use raftcache_core::types::{GroupId, Level, NodeId, ShardId};
use raftcache_service::ReplicaStatus;
use raftcache_service::hot_keys::{RequestCounts, SpanRates, WriteRates};

use super::LayoutChange::{Gather, Merge, Spread};
use super::ShardDecision::Layout;
use super::*;
use crate::splits::policy::tests::{GIB, SplitScene};

const SPANNING_WRITES: WriteRates =
    WriteRates { spanning_requests: 120, spanning: 480, local: 1_920 };

/// Six shards on three nodes. A tenth of the operations go to the coordinator, and cause a fifth of the writes.
fn spanning_at(level: Level) -> SplitScene {
    with_spanning_load(SplitScene::formed(3, 6, level))
}

fn with_spanning_load(mut scene: SplitScene) -> SplitScene {
    scene.view.nodes.values_mut().for_each(|of| of.process.allows_gathering = Some(true));
    scene.leader().spans =
        SpanRates { operations: 10_000, coordinated: 1_000, multi_slot_scripts: 0 };
    scene.leader().writes = SPANNING_WRITES;
    scene
}

fn spanning() -> SplitScene {
    spanning_at(Level::MAX)
}

/// The same requests are now scripts that declare one key each.
fn gathered() -> SplitScene {
    let mut scene = spanning();
    assert_eq!(decisions(&mut scene, 0), [(5, Layout(Gather))]);
    scene.leader().spans =
        SpanRates { operations: 10_000, coordinated: 0, multi_slot_scripts: 1_000 };
    scene.leader().writes = WriteRates::default();
    scene
}

fn order(scene: &mut SplitScene, order: Order) -> bool {
    scene.apply(order.command(&scene.machine.table()))
}

/// Runs one migration. False if no slot has to move.
fn migrate(scene: &mut SplitScene) -> bool {
    let table = scene.machine.table();
    let next = table.shards.keys().find_map(|from| Some((*from, table.next_slots(*from)?)));
    let Some((from, (to, slots))) = next else { return false };
    let start = StartMigration { from, to, slots, driver: table.epoch.0 };
    assert!(scene.apply(ClusterCommand::StartMigration(start)));
    let migration = scene.machine.table().last_migration;
    assert!(
        scene.apply(ClusterCommand::DecideMigration(DecideMigration { migration, commit: true }))
    );
    for shard in [from, to] {
        assert!(scene.apply(ClusterCommand::EndMigration(EndMigration { migration, shard })));
    }
    true
}

fn policy() -> LayoutPolicy {
    LayoutPolicy::new(4 * GIB, Duration::from_secs(300))
}

/// The last shard also has `tagged_keys`.
fn usage(table: &RoutingTable, bytes: u64, tagged_keys: u64) -> ShardUsage {
    let status = |(shard, slots): (ShardId, usize)| ReplicaStatus {
        group: GroupId::of_shard(shard),
        bytes: bytes * slots as u64 / table.slots.len() as u64,
        keys: if shard == ShardId(5) { tagged_keys } else { 0 },
        ..Default::default()
    };
    ShardUsage::new(table.planned_slots().into_iter().flat_map(|of| [of; 3]).map(status).collect())
}

/// Carries decisions out until none comes for ten minutes. Returns each with its wait in seconds.
fn decisions(scene: &mut SplitScene, bytes: u64) -> Vec<(u64, ShardDecision)> {
    let mut policy = policy();
    let mut all = Vec::new();
    while all.len() < 5 {
        let table = scene.machine.table();
        let usage = usage(&table, bytes, 0);
        let began = now();
        let due = (0..600).step_by(5).find_map(|at| {
            Some((
                at,
                policy.observe(began + Duration::from_secs(at), &table, &usage, &scene.view)?,
            ))
        });
        let Some((_, decision)) = due else { break };
        assert!(LayoutPolicy::needs_reading(&table, &scene.view));
        assert!(match decision {
            ShardDecision::Split(PlannedSplit { from, to, .. }) =>
                scene.reconfigure(Reconfigure::Split { from, to }),
            Layout(change) => order(scene, Order::ChangeLayout(change)),
        });
        while migrate(scene) {}
        all.extend(due);
    }
    all
}

fn obstacle(scene: &SplitScene, bytes: u64, tagged_keys: u64) -> Option<GatherObstacle> {
    let table = scene.machine.table();
    let mut policy = policy();
    for at in [now(), now() + GATHER_AFTER] {
        policy.observe(at, &table, &usage(&table, bytes, tagged_keys), &scene.view);
    }
    policy.obstacle.map(|(obstacle, _)| obstacle)
}

#[test]
fn a_fifth_of_the_writes_gathers_the_slots_beside_any_number_of_reads() {
    let mut scene = spanning();
    scene.leader().spans = SpanRates { operations: 100_000, coordinated: 2, multi_slot_scripts: 0 };
    assert_eq!(decisions(&mut scene, GIB), [(30, Layout(Gather))]);
    let table = scene.machine.table();
    assert_eq!((table.gathered_in(), table.shards.len()), (Some(ShardId(0)), 6));
    assert!(table.slots.iter().all(|owner| *owner == ShardId(0)));

    let reasons_to_stay: [fn(&mut SplitScene); 4] = [
        |it| it.leader().writes.local += 1,
        |it| it.leader().writes = WriteRates { spanning_requests: 119, spanning: 476, local: 0 },
        |it| it.leader().process.allows_gathering = None,
        |it| drop(it.view.nodes.remove(&NodeId(3))),
    ];
    for (at, change) in reasons_to_stay.into_iter().enumerate() {
        let mut scene = spanning();
        change(&mut scene);
        assert_eq!(decisions(&mut scene, 0), [], "{at}");
    }
}

/// Sets the spanning writes of the last seconds, the newest first.
fn with_seconds(mut scene: SplitScene, rates: &[u64]) -> SplitScene {
    let counts = |spanning| RequestCounts { operations: 10_000, spanning };
    scene.view.last_seconds =
        rates.iter().map(|rate| [(NodeId(1), counts(*rate))].into()).collect();
    scene
}

#[test]
fn a_second_of_heavy_load_gathers_little_data_at_once() {
    let cases: [(&[u64], u64, u64); 6] = [
        (&[500, 500, 0], SMALL_BYTES - 1, 0),
        (&[500, 500, 0], 2 * SMALL_BYTES, 30),
        (&[9_000, 499], 0, 5),
        (&[499, 9_000], 0, 5),
        (&[9_000], 0, 5),
        (&[], 0, 5),
    ];
    for (rates, bytes, wait) in cases {
        let mut scene = with_seconds(spanning(), rates);
        assert_eq!(policy().is_urgent(&scene.machine.table(), &scene.view), wait != 5);
        assert_eq!(decisions(&mut scene, bytes), [(wait, Layout(Gather))], "{rates:?}");
    }
    let mut scene = with_seconds(spanning(), &[500; 2]);
    scene.leader().writes.local += 1;
    assert_eq!(decisions(&mut scene, 0), [], "most writes do not span shards");
}

#[test]
fn heavy_load_does_not_hasten_a_second_gathering() {
    for (reason, wait) in [(LayoutReason::Load, 300), (LayoutReason::Setting, 5)] {
        let mut scene = gathered();
        assert!(order(&mut scene, Order::ChangeLayout(Spread(reason))));
        while migrate(&mut scene) {}
        let mut scene = with_seconds(with_spanning_load(scene), &[9_000; 4]);
        assert_eq!(decisions(&mut scene, 0), [(wait, Layout(Gather))]);
    }
}

#[test]
fn slots_that_would_spread_again_for_their_reads_do_not_gather() {
    let mut scene = spanning();
    scene.view.nodes.values_mut().for_each(|of| of.process.cpu_percent = 30);
    assert_eq!(obstacle(&scene, 0, 0), None);
    scene.leader().spans.coordinated = 2;
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Load));
}

#[test]
fn one_reading_gives_no_advice() {
    let scene = spanning();
    let table = scene.machine.table();
    let mut policy = policy();
    for is_advised in [false, true] {
        policy.observe(now(), &table, &usage(&table, 3 * GIB, 0), &scene.view);
        assert_eq!(policy.advice().is_some(), is_advised);
    }
}

#[test]
fn each_obstacle_is_named() {
    let mut scene = spanning();
    assert_eq!(obstacle(&scene, 3 * GIB, 0), Some(GatherObstacle::Size));
    assert_eq!(obstacle(&scene, 0, 200_000), Some(GatherObstacle::LargeSlot));
    scene.leader().process.apply_percent_total = 70;
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Load));
    scene.leader().writes.local = 50;
    assert_eq!(obstacle(&scene, 0, 0), None, "that work has one thread already");
    scene.leader().process.allows_gathering = Some(false);
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Setting));
    let transfer = TransferLeader { shard: ShardId(3), node: NodeId(2) };
    assert!(order(&mut scene, Order::TransferLeader(transfer)));
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Leader));

    let mut scene = spanning_at(Level::THREE);
    assert!(order(&mut scene, Order::AddShards(1)));
    while migrate(&mut scene) {}
    assert_eq!(scene.machine.table().layout, Default::default());
    let stores = scene.machine.table().stores();
    assert!(scene.apply(ClusterCommand::SetLevel(SetClusterLevel::new(Level::FLOOR, stores))));
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Operator));
}

#[test]
fn size_and_load_spread_the_slots_once_few_requests_span_them() {
    for (bytes, apply_percent, reason) in
        [(5 * GIB, 0, LayoutReason::Size), (0, 75, LayoutReason::Load)]
    {
        let mut scene = gathered();
        let process = &mut scene.leader().process;
        (process.cores, process.apply_percent) = (4, apply_percent);
        assert_eq!(decisions(&mut scene, bytes), []);
        scene.leader().spans.multi_slot_scripts = 0;
        assert_eq!(decisions(&mut scene, bytes), [(300, Layout(Spread(reason)))]);
        assert!(scene.machine.table().slots == spanning().machine.table().slots);
        scene.leader().spans.coordinated = 1_000;
        scene.leader().writes = SPANNING_WRITES;
        assert_eq!(decisions(&mut scene, 0), [(300, Layout(Gather))]);
    }
}

#[test]
fn a_number_of_shards_spreads_the_slots_and_a_restart_does_not() {
    let mut scene = gathered();
    scene.leader().process.allows_gathering = None;
    assert_eq!(decisions(&mut scene, 0), []);
    scene.leader().process.allows_gathering = Some(false);
    assert_eq!(decisions(&mut scene, 0), [(0, Layout(Spread(LayoutReason::Setting)))]);
}

#[test]
fn auto_on_every_node_of_a_formed_cluster_splits_and_keeps_its_first_shards() {
    let mut scene = gathered();
    scene.view.nodes.values_mut().for_each(|of| of.process.has_auto_shards = true);
    assert_eq!(decisions(&mut scene, 0), []);
    let leader = scene.leader();
    leader.spans.multi_slot_scripts = 0;
    leader.process.has_auto_shards = false;
    (leader.process.cores, leader.process.apply_percent) = (7, 75);
    assert_eq!(decisions(&mut scene, 0), [(300, Layout(Spread(LayoutReason::Load)))]);
    scene.leader().process.has_auto_shards = true;
    let split = PlannedSplit { from: 6, to: 7, reason: SplitReason::Load };
    assert_eq!(decisions(&mut scene, 0), [(300, ShardDecision::Split(split))]);
}

#[test]
fn automatic_shards_merge_into_one_with_all_memory() {
    let mut scene = SplitScene::formed(3, 1, Level::MAX);
    scene.view.nodes.values_mut().for_each(|of| of.process.has_auto_shards = true);
    assert_eq!(decisions(&mut scene, 9 * GIB).len(), 2);
    let mut scene = with_spanning_load(scene);
    assert_eq!(decisions(&mut scene, 0), [(300, Layout(Gather)), (0, Layout(Merge))]);
    let table = scene.machine.table();
    let quotas = Vec::from_iter(table.shards.values().map(|of| of.quota.bytes_max));
    assert_eq!(quotas, [table.eviction.maxmemory]);
}

#[test]
fn each_cycle_doubles_the_wait() {
    let mut scene = spanning();
    let process = &mut scene.leader().process;
    (process.cores, process.apply_percent) = (4, 75);
    let mut policy = policy();
    let began = now();
    let mut gathered_at = Vec::new();
    for minute in 0..120 {
        let table = scene.machine.table();
        scene.leader().spans.coordinated = if table.layout.home.is_some() { 0 } else { 9_000 };
        let at = began + Duration::from_secs(60 * minute);
        if let Some(Layout(change)) = policy.observe(at, &table, &usage(&table, 0, 0), &scene.view)
        {
            assert!(order(&mut scene, Order::ChangeLayout(change)));
            while migrate(&mut scene) {}
            gathered_at.extend((change == Gather).then_some(minute));
        }
    }
    assert_eq!(gathered_at, [1, 18, 45, 92]);
}

#[test]
fn an_order_ends_as_in_a_spread_cluster_and_is_not_undone() {
    let remove = |shard| Order::ChangeShards(ChangeShards::Remove(ShardId(shard)));
    for given in [Order::AddShards(2), Order::SplitShard(ShardId(3)), remove(0), remove(3)] {
        let [spread, gathered] = [spanning(), gathered()].map(|mut scene| {
            let planned = plan_slots(&scene.machine.table(), Some(given)).unwrap();
            assert!(order(&mut scene, given));
            assert_eq!(scene.machine.table().slots_to_move(), planned.slots);
            while migrate(&mut scene) {}
            assert!(!order(&mut scene, Order::ChangeLayout(Gather)));
            scene.machine.table()
        });
        assert!(spread.slots == gathered.slots, "{given:?}");
    }

    let mut scene = gathered();
    let before = scene.machine.table();
    for without_effect in [remove(9), Order::AddShards(0), Order::ChangeShards(ChangeShards::Stop)]
    {
        order(&mut scene, without_effect);
        assert!(scene.machine.table() == before, "{without_effect:?}");
    }

    let mut scene = spanning();
    assert!(order(&mut scene, Order::ChangeLayout(Gather)) && migrate(&mut scene));
    assert!(order(&mut scene, Order::ChangeShards(ChangeShards::Stop)));
    assert!(!migrate(&mut scene));
    assert_eq!(obstacle(&scene, 0, 0), Some(GatherObstacle::Operator));
    assert!(order(&mut scene, Order::AddShards(1)));
    assert!(scene.machine.table().planned_slots().values().all(|slots| *slots > 2_000));
}

#[test]
fn replicas_go_to_a_further_node_after_the_slots_have_spread() {
    let mut scene = gathered();
    scene.join(4, 12 * GIB);
    let table = scene.machine.table();
    assert_eq!((table.layout.home, table.layout.reason), (None, Some(LayoutReason::Nodes)));
    assert!(table.has_colocated_shards());
    assert!(!plan(&table, None).unwrap().moves.is_empty(), "a dry run shows what follows");
    while migrate(&mut scene) {}
    assert!(scene.machine.table().held_by(NodeId(4)) > 0);
    assert!(!order(&mut scene, Order::ChangeLayout(Gather)));
}

#[test]
fn the_layout_outlasts_snapshots_and_late_repeats() {
    let late = Order::ChangeLayout(Gather).command(&spanning().machine.table());
    assert!(!spanning_at(Level::THREE).apply(late.clone()));
    let mut scene = gathered();
    let decoded = ClusterMachine::decode_snapshot(&scene.machine.encode_snapshot()).unwrap();
    assert!(decoded == scene.machine);
    assert!(order(&mut scene, Order::ChangeLayout(Spread(LayoutReason::Load))));
    while migrate(&mut scene) {}
    assert!(!scene.apply(late));
}
