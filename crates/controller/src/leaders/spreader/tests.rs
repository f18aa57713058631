use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, ShardPlacement};
use raftcache_core::testing::mutant::disable;
use raftcache_core::types::Level;
use raftcache_core::types::{Generation, ReplicaId};
use raftcache_service::hot_keys::{NodeActivity, RequestCounts};

use super::*;

const SKEWED: [u64; 6] = [3_000, 100, 200, 3_000, 100, 200];

/// Three nodes. Node `s % 3` leads shard `s` at first.
struct Scene {
    table: RoutingTable,
    view: HotView,
    master: Option<NodeId>,
    spreader: LoadSpreader,
    time: Instant,
}

impl Scene {
    fn new(shards: u16) -> Self {
        let mut table = RoutingTable { level: Level::MAX, ..RoutingTable::default() };
        let [peer_addr, grpc_addr, http_addr, zone, resp_addr] = [""; 5].map(str::to_owned);
        let info =
            NodeInfo { store_id: 1, peer_addr, grpc_addr, http_addr, zone, resp_addr, weight: 1 };
        table.nodes.extend((0..3).map(|node| (NodeId(node), info.clone())));
        for shard in 0..shards {
            let ids = (0..3).map(|at| u64::from(shard) * 10 + at);
            let replicas =
                ids.map(|id| ReplicaPlacement { replica: ReplicaId(id), node: NodeId(id % 3) });
            let placement = ShardPlacement::new(Generation(1), 0, 0, replicas.collect());
            table.shards.insert(ShardId(shard), placement);
        }
        Scene {
            table,
            view: HotView::default(),
            master: None,
            spreader: LoadSpreader::default(),
            time: now(),
        }
    }

    /// Applies the shifts, and returns them as (shard, new leader).
    fn run(&mut self, seconds: u64, rates: &[u64]) -> Vec<(u16, u64)> {
        self.view.shards = (0..).map(ShardId).zip(rates.iter().copied()).collect();
        let mut moved = Vec::new();
        for _ in 0..seconds / READING_INTERVAL.as_secs() {
            self.time += READING_INTERVAL;
            let reading = Reading { now: self.time, master: self.master };
            let due = self.spreader.next_move(&self.table, &self.view, Some(reading));
            moved.extend(due.into_iter().flat_map(|due| self.apply(due)));
        }
        moved
    }

    fn apply(&mut self, due: LeaderMove) -> Vec<(u16, u64)> {
        let transfer = |(shard, _, to): (ShardId, NodeId, NodeId)| {
            let of = self.table.shards.get_mut(&shard).unwrap();
            of.replicas.sort_by_key(|placed| placed.node != to);
            (shard.0, to.0)
        };
        due.shift.transfers().map(transfer).collect()
    }

    /// Nodes 0 to 2 get so many operations in one more second, evenly over the shards.
    fn add_second(&mut self, counts: [u64; 3], spanning: u64) {
        let rates = |count: u64| self.table.shards.keys().map(move |shard| (*shard, count / 6));
        self.view.shards = rates(counts.iter().sum::<u64>()).collect();
        let nodes = (0..).map(NodeId).zip(counts);
        for (node, count) in nodes.clone() {
            let of = self.view.nodes.entry(node).or_default();
            (of.shards, of.spans.operations) = (rates(count).collect(), count);
        }
        let second = nodes.map(|(node, operations)| {
            (node, RequestCounts { operations, spanning: spanning.min(operations) })
        });
        self.view.last_seconds.insert(0, second.collect());
    }

    fn first_moves(&mut self) -> Vec<(u16, u64)> {
        let mut moved = Vec::new();
        while let Some(due) = self.spreader.next_move(&self.table, &self.view, None) {
            moved.extend(self.apply(due));
        }
        moved
    }

    /// The first second with a first move, and the number of its moves.
    fn first_moves_under(&mut self, counts: [u64; 3], spanning: u64) -> Option<(u32, usize)> {
        (1..10).find_map(|second| {
            self.add_second(counts, spanning);
            Some((second, self.first_moves().len())).filter(|(_, moves)| *moves > 0)
        })
    }
}

#[test]
fn nine_tenths_of_the_operations_move_all_leaders_at_once() {
    assert_eq!(Scene::new(6).first_moves_under([450, 50, 0], 0), Some((2, 4)));
    assert_eq!(Scene::new(6).first_moves_under([450, 50, 0], 450), Some((4, 4)), "slots first");
    assert_eq!(Scene::new(6).first_moves_under([499, 0, 0], 0), None);
    assert_eq!(Scene::new(6).first_moves_under([8_900, 1_100, 0], 0), None);
    let mut scene = Scene::new(6);
    for counts in [[9_000, 0, 0], [0, 9_000, 0], [0; 3]].into_iter().cycle().take(9) {
        scene.add_second(counts, 0);
        assert_eq!(scene.first_moves(), [], "bursts");
    }
}

#[test]
fn after_its_first_move_a_leader_waits_and_then_cools_down() {
    let mut scene = Scene::new(1);
    assert_eq!(scene.first_moves_under([0, 6_000, 0], 0), Some((2, 1)));
    assert_eq!(scene.first_moves_under([0, 0, 6_000], 0), None);
    assert_eq!(scene.run(27, &[1_000]), []);
    assert_eq!(scene.run(3, &[1_000]), [(0, 2)]);
    assert_eq!(scene.first_moves_under([0, 6_000, 0], 0), None);
    assert_eq!(scene.run(597, &[1_000]), []);
    assert_eq!(scene.run(3, &[1_000]), [(0, 1)]);
}

#[test]
fn operators_moving_slots_busy_nodes_and_routing_clients_prevent_a_first_move() {
    let obstacles: [fn(&mut Scene); 6] = [
        |it| it.table.shards.values_mut().for_each(|of| of.is_leader_pinned = true),
        |it| it.table.balancing.keeps_leaders_spread = true,
        |it| it.table.target.push(ShardId(0)),
        |it| entry_node(it).process.cpu_percent = 80,
        |it| entry_node(it).mix.follower_reads = 4_000,
        |it| entry_node(it).process.has_routing_clients = true,
    ];
    for (at, obstacle) in obstacles.into_iter().enumerate() {
        let mut scene = Scene::new(6);
        obstacle(&mut scene);
        assert_eq!(scene.first_moves_under([6_000, 0, 0], 0), None, "{at}");
    }
}

fn leads(scene: &Scene) -> [usize; 3] {
    [0, 1, 2].map(|id| scene.table.preferred_on(NodeId(id)).count())
}

#[test]
fn heavy_load_at_all_nodes_brings_the_leaders_together_until_an_overload() {
    let mut scene = Scene::new(6);
    assert_eq!(scene.first_moves_under([1_800; 3], 0), Some((2, 4)));
    assert_eq!(leads(&scene), [6, 0, 0]);
    entry_node(&mut scene).process.cpu_percent = 85;
    assert_eq!(scene.run(3_600, &[900; 6]), []);
    assert_eq!(scene.first_moves_under([600; 3], 0), None);
    assert_eq!(scene.run(3_600, &[300; 6]), [], "a lighter load holds them");
    assert_eq!(scene.first_moves_under([1_800; 3], 0), None);
    entry_node(&mut scene).process.cpu_percent = 90;
    assert!((0..1_000).any(|_| !scene.run(3, &[900; 6]).is_empty()));
    assert_eq!(scene.run(90, &[900; 6]), [], "the first to leave draws no other after it");
    assert_eq!(leads(&scene), [5, 1, 0]);
    scene.view.nodes.values_mut().for_each(|of| of.process.cpu_percent = 90);
    scene.run(3_600, &[900; 6]);
    assert_eq!(leads(&scene), [2; 3]);
}

#[test]
fn leaders_stay_spread_if_one_node_would_gain_nothing_or_cannot_take_them() {
    assert_eq!(Scene::new(6).first_moves_under([1_650; 3], 0), None, "light load");
    assert_eq!(Scene::new(6).first_moves_under([0, 4_000, 4_000], 0), None, "all forwarded");
    let obstacles: [fn(&mut Scene); 6] = [
        |it| it.view.nodes.entry(NodeId(1)).or_default().process.apply_percent_total = 80,
        |it| it.table.balancing.keeps_leaders_spread = true,
        |it| entry_node(it).process.cpu_percent = 55,
        |it| it.view.nodes.entry(NodeId(1)).or_default().mix.follower_reads = 5_000,
        |it| it.view.nodes.entry(NodeId(1)).or_default().process.has_routing_clients = true,
        |it| it.table.shards.get_mut(&ShardId(1)).unwrap().replicas.truncate(2),
    ];
    for (at, obstacle) in obstacles.into_iter().enumerate() {
        let mut scene = Scene::new(6);
        obstacle(&mut scene);
        assert_eq!(scene.first_moves_under([3_000; 3], 0), None, "{at}");
        assert_eq!(scene.run(600, &[1_500; 6]), [], "{at}");
    }
}

#[test]
fn leaders_that_have_begun_to_come_together_do_not_return() {
    let mut scene = Scene::new(6);
    scene.add_second([1_800; 3], 0);
    assert_eq!(scene.run(30, &[900; 6]), [(1, 0)]);
    entry_node(&mut scene).process.cpu_percent = 85;
    assert_eq!(scene.run(3_600, &[900; 6]), []);
}

#[test]
fn a_shard_that_one_node_uses_keeps_its_leader_there() {
    let mut scene = Scene::new(6);
    assert_eq!(scene.first_moves_under([1_200; 3], 0), None);
    for (node, of) in &mut scene.view.nodes {
        of.shards.insert(ShardId(1), if *node == NodeId(1) { 600 } else { 0 });
        of.spans.operations = 3_000;
    }
    assert_eq!(scene.run(600, &[600; 6]), [(2, 0), (4, 0), (5, 0)]);
}

/// Six shards whose clients all use node 0, beside some that route by themselves.
fn with_plain_clients() -> Scene {
    let mut scene = Scene::new(6);
    let entry = entry_node(&mut scene);
    entry.shards = (0..6).map(|shard| (ShardId(shard), 1_000)).collect();
    entry.process.has_routing_clients = true;
    scene
}

fn entry_node(scene: &mut Scene) -> &mut NodeActivity {
    scene.view.nodes.entry(NodeId(0)).or_default()
}

#[test]
fn leaders_come_to_plain_clients_one_by_one_and_stay_until_an_overload() {
    let (mut scene, rates) = (with_plain_clients(), [1_000; 6]);
    assert_eq!(scene.run(27, &rates), []);
    assert_eq!(scene.run(3, &rates), [(1, 0)]);
    assert_eq!(scene.run(3_600, &rates), [(2, 0), (4, 0), (5, 0)]);
    scene.spreader = LoadSpreader::default();
    for percent in [85, 99, 99].into_iter().cycle().take(600) {
        entry_node(&mut scene).process.cpu_percent = percent;
        assert_eq!(scene.run(3, &rates), [], "a new controller's leader, and peaks");
    }
    scene.run(3_600, &rates);
    assert_eq!(leads(&scene), [2; 3]);
    entry_node(&mut scene).process.cpu_percent = 85;
    assert_eq!(scene.run(3_600, &rates), []);
}

#[test]
fn operators_busy_nodes_and_other_clients_prevent_gathering() {
    let obstacles: [fn(&mut Scene); 5] = [
        |it| it.table.shards.values_mut().for_each(|of| of.is_leader_pinned = true),
        |it| it.table.balancing.keeps_leaders_spread = true,
        |it| entry_node(it).process.cpu_percent = 80,
        |it| entry_node(it).mix.follower_reads = 4_000,
        |it| entry_node(it).shards.values_mut().for_each(|rate| *rate = 600),
    ];
    for (at, obstacle) in obstacles.into_iter().enumerate() {
        let mut scene = with_plain_clients();
        obstacle(&mut scene);
        assert_eq!(scene.run(600, &[1_000; 6]), [], "{at}");
    }
}

/// Nodes 0 to 2 get so many operations a second. Only every fourth reading has a sample: one of shard 0, at `sampled`.
fn run_quietly(scene: &mut Scene, seconds: u64, counts: [u64; 3], sampled: u64) -> usize {
    let mut moves = 0;
    for reading in 0..seconds / READING_INTERVAL.as_secs() {
        let rate = if reading.is_multiple_of(4) { 21 } else { 0 };
        for (id, count) in (0..).zip(counts) {
            let of = scene.view.nodes.entry(NodeId(id)).or_default();
            of.spans.operations = count;
            of.shards = [(ShardId(0), if id == sampled { rate } else { 0 })].into();
        }
        moves += scene.run(3, &[rate]).len();
    }
    moves
}

#[test]
fn two_thirds_of_few_operations_attract_the_leaders_that_they_use() {
    let mut scene = Scene::new(6);
    assert_eq!(run_quietly(&mut scene, 600, [0, 10, 0], 1), 0, "too few");
    assert_eq!(run_quietly(&mut scene, 600, [10, 20, 10], 1), 0, "only half");
    assert_eq!(run_quietly(&mut scene, 600, [0, 20, 10], 2), 0, "another node's shard");
    assert_eq!(run_quietly(&mut scene, 33, [0, 0, 0], 1), 0, "too long for a pause");
    assert_eq!(run_quietly(&mut scene, 27, [5, 20, 5], 1), 0);
    assert_eq!(run_quietly(&mut scene, 600, [5, 20, 5], 1), 1);
    assert_eq!(scene.table.shards[&ShardId(0)].replicas[0].node, NodeId(1));
}

/// The number of the first burst that moves the leader. Node 1 gets one of 3 s after each pause of 6 s.
fn bursts_until_a_move(master: u64) -> Option<u32> {
    let mut scene = Scene { master: Some(NodeId(master)), ..Scene::new(1) };
    (1..=20).find(|_| {
        assert_eq!(run_quietly(&mut scene, 6, [1, 0, 0], 0), 0);
        run_quietly(&mut scene, 3, [0, 900, 0], 1) == 1
    })
}

#[test]
fn clients_that_pause_attract_the_leader_and_sooner_at_the_master() {
    assert_eq!([0, 1, 2].map(bursts_until_a_move), [Some(10), Some(3), Some(10)]);
}

/// The moves in ten minutes, while the clients change their node every minute.
fn moves_for_restless_clients() -> usize {
    let mut scene = Scene { master: Some(NodeId(2)), ..Scene::new(1) };
    let minutes = [([0, 20, 0], 1), ([0, 0, 20], 2)].into_iter().cycle().take(10);
    minutes.map(|(counts, node)| run_quietly(&mut scene, 60, counts, node)).sum()
}

#[test]
fn restless_clients_move_a_leader_once_in_ten_minutes() {
    assert_eq!(moves_for_restless_clients(), 1);
}

#[test]
fn without_the_cool_down_a_leader_follows_restless_clients() {
    let _disabled = disable(Safeguard::LeaderCooldown);
    assert_eq!(moves_for_restless_clients(), 10);
}

/// Each of `nodes` sends as many operations, and all of them span shards. Shard 5 has only undeclared keys.
fn leaders_under_transactions(nodes: &[u64]) -> Vec<(u16, u64)> {
    let mut scene = Scene::new(6);
    scene.view.nodes.extend((0..3).map(|id| (NodeId(id), NodeActivity::default())));
    for id in nodes {
        let of = scene.view.nodes.entry(NodeId(*id)).or_default();
        of.shards = (0..5).map(|shard| (ShardId(shard), 1_000)).collect();
        (of.spans.operations, of.spans.coordinated) = (1_000, 1_000);
    }
    scene.run(3_600, &[1_000 * nodes.len() as u64; 5])
}

#[test]
fn leaders_gather_at_the_coordinator_and_it_follows_the_clients() {
    assert_eq!(leaders_under_transactions(&[0, 1, 2]), [(1, 0), (2, 0), (4, 0), (5, 0)]);
    assert_eq!(leaders_under_transactions(&[1]), [(0, 1), (2, 1), (3, 1), (5, 1)]);
}

#[test]
fn cluster_clients_hold_no_leader() {
    let mut scene = with_plain_clients();
    entry_node(&mut scene).shards = [0, 3].map(|shard| (ShardId(shard), 3_000)).into();
    assert_eq!(scene.run(120, &SKEWED), [(0, 1), (1, 0)]);
}

#[test]
fn two_busy_shards_part_after_two_minutes_and_stay_apart() {
    let mut scene = Scene::new(6);
    assert_eq!(scene.run(117, &SKEWED), []);
    assert_eq!(scene.run(3, &SKEWED), [(0, 1), (1, 0)]);
    assert_eq!(scene.run(3_600, &SKEWED), []);
    assert_eq!(scene.run(3_600, &[]), []);
}

#[test]
fn a_node_with_more_leaderships_takes_none_back() {
    assert_eq!(Scene::new(4).run(3_600, &SKEWED[..4]), [(0, 1)]);
}

#[test]
fn low_even_or_indivisible_load_moves_nothing() {
    let (low, single) = (SKEWED.map(|rate| rate / 7), [9_000, 0, 0, 500, 0, 0]);
    let nearly_even = [1_200, 800, 1_000, 1_200, 800, 1_000];
    for rates in [&low[..], &single, &nearly_even, &[9_000; 6], &[9_000; 4]] {
        assert_eq!(Scene::new(rates.len() as u16).run(3_600, rates), [], "{rates:?}");
    }
}

#[test]
fn only_shards_that_can_gain_are_searched() {
    let table = Scene::new(1_024).table;
    let mut rates: ShardRates = table.shards.keys().map(|shard| (*shard, 10.0)).collect();
    rates.insert(ShardId(3), 500.0);
    let (load, node) = (WindowLoad::new(&table, &rates), NodeId(0));
    let heavy = table.preferred_on(node).filter(|shard| load.is_heavy(*shard, node));
    assert_eq!(Vec::from_iter(heavy), [ShardId(3)]);
}

#[test]
fn bursts_move_nothing() {
    let mut scene = Scene::new(6);
    for _ in 0..10 {
        assert_eq!(scene.run(90, &SKEWED), []);
        assert_eq!(scene.run(30, &[500; 6]), []);
    }
}

#[test]
fn a_moved_leadership_cools_down() {
    let (mut scene, rates) = (Scene::new(6), [3_000, 0, 0, 0, 3_000, 0]);
    scene.table.shards.get_mut(&ShardId(4)).unwrap().is_leader_pinned = true;
    assert_eq!(scene.run(120, &SKEWED), [(0, 1), (1, 0)]);
    assert_eq!(scene.run(597, &rates), []);
    assert_eq!(scene.run(3, &rates), [(0, 0), (1, 1)]);
}

#[test]
fn operators_faults_and_a_level_below_the_floor_prevent_shifts() {
    let obstacles: [fn(&mut Scene); 7] = [
        |it| it.table.level = Level::FOUR,
        |it| it.table.shards.values_mut().for_each(|of| of.is_leader_pinned = true),
        |it| it.table.maintenance.extend([NodeId(2)]),
        |it| it.table.draining.extend([NodeId(2)]),
        |it| it.table.lost.extend([ReplicaId(20)]),
        |it| it.table.target.push(ShardId(0)),
        |it| it.view.missing_nodes.push(NodeId(2)),
    ];
    for (at, obstacle) in obstacles.into_iter().enumerate() {
        let mut scene = Scene::new(6);
        obstacle(&mut scene);
        assert_eq!(scene.run(600, &SKEWED), [], "{at}");
    }
}

#[test]
fn any_steady_load_settles_with_even_numbers() {
    let mut random = Random::new(1);
    for shards in (2..14).cycle().take(48) {
        let rates = Vec::from_iter((0..shards).map(|_| (random.bits() % 20).pow(3)));
        let mut scene = Scene::new(shards);
        scene.run(3_600, &rates);
        assert_eq!(scene.run(1_200, &rates), [], "{rates:?}");
        let mut leads = leads(&scene);
        leads.sort_unstable();
        assert!(leads[2] - leads[0] <= 1, "{rates:?}");
    }
}
