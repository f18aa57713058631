//! Spreads the preferred leaders by load, except those that `leaders::gathering` takes to their clients. The
//! controller's leader decides, and `balance` transfers the leaderships.
//!
//! Every shift lowers the larger load of two nodes, so under a steady load the shifts end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, LeaderShift, Reconfigure};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{NodeId, ShardId};
use raftcache_service::hot_keys::{HotKeys, HotView};
use raftcache_service::metrics::balance_metrics::BalanceMetrics;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::handle::Controller;
use crate::leaders::gathering::{LeaderGatherer, first_move, through_coordinator};
use crate::safeguards::ControllerSafeguards as _;
use crate::timing::REPORT_TIMEOUT;

/// The time that the rates of a `HotView` cover.
const READING_INTERVAL: Duration = Duration::from_secs(3);
const WINDOW_READINGS: u32 = 10;
/// A shift must help in each of this many consecutive windows.
const WINDOWS: usize = 4;
/// A shifted leadership stays for this long.
const COOLDOWN: Duration = Duration::from_secs(600);
/// A busy node leads at least this many operations a second, and `BUSY_FACTOR` times the mean of all nodes.
const BUSY_RATE_MIN: f64 = 1_000.0;
const BUSY_FACTOR: f64 = 1.25;
/// Both nodes must end below the busy node's load by this share of it.
const GAIN_MIN: f64 = 0.1;

/// Operations a second.
type ShardRates = BTreeMap<ShardId, f64>;

/// Runs until cancelled. `master` gives the node that Sentinels or a load balancer send clients to.
pub fn run(
    controller: Controller,
    hot_keys: Arc<HotKeys>,
    master: impl Fn() -> Option<NodeId> + Send + Sync + 'static,
    metrics: BalanceMetrics,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if !controller.inner.settings.cluster.spread_by_load {
            return;
        }
        let mut spreader = LoadSpreader::default();
        let (mut tables, mut views) = (controller.table(), hot_keys.views());
        let mut next_reading = now() + READING_INTERVAL;
        let work = async {
            loop {
                // A first move follows the end of a gathering at once, and so does the next first move.
                tokio::select! {
                    biased;
                    () = sleep_until(next_reading) => {}
                    Ok(()) = views.changed() => {}
                    Ok(()) = tables.changed() => {}
                }
                let is_reading = now() >= next_reading;
                if is_reading {
                    next_reading = now() + READING_INTERVAL;
                }
                if !controller.replica().is_some_and(|replica| replica.is_leader()) {
                    spreader.forget_load();
                    continue;
                }
                let (table, view) = (Arc::clone(&tables.borrow()), hot_keys.view());
                let due = match spreader.first_move(&table, &view) {
                    None if is_reading => spreader.observe(now(), &table, &view, master()),
                    first => first,
                };
                if let Some(due) = due {
                    propose_move(&controller, due, &metrics).await;
                }
            }
        };
        cancel.run_until_cancelled(Box::pin(work)).await;
    })
}

#[derive(Clone, Copy, Debug)]
struct LeaderMove {
    shift: LeaderShift,
    /// To the shard's clients, rather than off a busy node.
    gathers: bool,
}

async fn propose_move(
    controller: &Controller,
    LeaderMove { shift, gathers }: LeaderMove,
    metrics: &BalanceMetrics,
) {
    let LeaderShift { shard, from, to, .. } = shift;
    let (command, reason, purpose) = match gathers {
        true => (Reconfigure::GatherLeader { shard, from, to }, "clients", "its clients"),
        false => (Reconfigure::ShiftLeaders(shift), "load", "spread load"),
    };
    match controller.propose(&ClusterCommand::Reconfigure(command), now() + REPORT_TIMEOUT).await {
        Ok(ClusterReply::Done { .. }) => {
            for (shard, from, to) in shift.transfers() {
                metrics.leader_moves.with_label_values(&[reason]).inc();
                tracing::info!(
                    shard = shard.0,
                    from = from.0,
                    to = to.0,
                    "moving a leader to {purpose}"
                );
            }
        }
        outcome => tracing::info!(?shift, ?outcome, "leader move not confirmed; measuring again"),
    }
}

/// Decides from the recent load. Pure.
#[derive(Default)]
struct LoadSpreader {
    /// The unfinished window, and its number of readings.
    current: (ShardRates, u32),
    /// Newest first.
    windows: VecDeque<ShardRates>,
    cooling_until: BTreeMap<ShardId, Instant>,
    /// Clients have held these leaders in a recent reading. One reading of an overload must not release them.
    held_until: BTreeMap<ShardId, Instant>,
    /// The shards whose leaders have had their first move.
    moved: BTreeSet<ShardId>,
    gatherer: LeaderGatherer,
}

impl LoadSpreader {
    fn forget_load(&mut self) {
        (self.current, self.windows) = Default::default();
        self.gatherer.forget_load();
    }

    /// Needs no series of readings. It starts no cool-down, or a burst at one node would keep a leader from its lasting
    /// clients at another.
    fn first_move(&mut self, table: &RoutingTable, view: &HotView) -> Option<LeaderMove> {
        self.moved.retain(|shard| table.shards.contains_key(shard));
        let (shard, from, to) = first_move(table, view, |shard| self.moved.contains(&shard))
            .filter(|_| may_move_leaders(table, view))?;
        self.moved.insert(shard);
        (self.current, self.windows) = Default::default();
        Some(LeaderMove { shift: LeaderShift { shard, from, to, back: None }, gathers: true })
    }

    /// Takes one reading, and returns the move that is due.
    fn observe(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        view: &HotView,
        master: Option<NodeId>,
    ) -> Option<LeaderMove> {
        if !may_move_leaders(table, view) {
            self.forget_load();
            return None;
        }
        let coordinated = through_coordinator(table, view);
        let view = coordinated.as_ref().unwrap_or(view);
        self.cooling_until
            .retain(|_, until| now < *until && !is_disabled(Safeguard::LeaderCooldown));
        self.held_until.retain(|_, until| now < *until);
        for &node in table.nodes.keys() {
            let held = table
                .preferred_on(node)
                .filter(|shard| self.gatherer.holds(table, view, *shard, node));
            self.held_until
                .extend(held.map(|shard| (shard, now + READING_INTERVAL * WINDOW_READINGS)));
        }
        // Moving the coordinator spreads no load, because the other leaders would follow it.
        if let Some(lowest) = table.shards.keys().next().filter(|_| coordinated.is_some()) {
            self.held_until.insert(*lowest, now + READING_INTERVAL * WINDOW_READINGS);
        }
        let may_move = |shard| !self.cooling_until.contains_key(&shard);
        let due = match self.gatherer.observe(table, view, master, may_move) {
            Some((shard, from, to)) => {
                LeaderMove { shift: LeaderShift { shard, from, to, back: None }, gathers: true }
            }
            None => LeaderMove { shift: self.spread(table, view)?, gathers: false },
        };
        self.cooling_until.extend(due.shift.transfers().map(|(shard, ..)| (shard, now + COOLDOWN)));
        self.moved.extend(due.shift.transfers().map(|(shard, ..)| shard));
        (self.current, self.windows) = Default::default();
        Some(due)
    }

    fn spread(&mut self, table: &RoutingTable, view: &HotView) -> Option<LeaderShift> {
        let (rates, readings) = &mut self.current;
        for (shard, rate) in &view.shards {
            *rates.entry(*shard).or_default() += *rate as f64 / f64::from(WINDOW_READINGS);
        }
        *readings += 1;
        if *readings < WINDOW_READINGS {
            return None;
        }
        self.windows.truncate(WINDOWS - 1);
        self.windows.push_front(std::mem::take(&mut self.current).0);
        if self.windows.len() < WINDOWS {
            return None;
        }
        self.best_shift(table)
    }

    /// The shift that gains most in its worst window. Of equal ones the first, so one transfer rather than two.
    fn best_shift(&self, table: &RoutingTable) -> Option<LeaderShift> {
        let loads = Vec::from_iter(self.windows.iter().map(|rates| WindowLoad::new(table, rates)));
        let movable = |node| {
            table.preferred_on(node).filter(|shard| {
                !self.cooling_until.contains_key(shard) && !self.held_until.contains_key(shard)
            })
        };
        let nodes = || table.nodes.keys().copied();
        let (mut best, mut best_gain) = (None, 0.0);
        for from in nodes().filter(|node| loads.iter().all(|load| load.is_busy(*node))) {
            let heavy =
                movable(from).filter(|shard| loads.iter().all(|load| load.is_heavy(*shard, from)));
            for (shard, to) in heavy.flat_map(|shard| nodes().map(move |to| (shard, to))) {
                for back in std::iter::once(None).chain(movable(to).map(Some)) {
                    let shift = LeaderShift { shard, from, to, back };
                    let gain = loads.iter().map(|load| load.gain(shift)).fold(f64::MAX, f64::min);
                    if gain > best_gain && shift.is_allowed(table) {
                        (best, best_gain) = (Some(shift), gain);
                    }
                }
            }
        }
        best
    }
}

fn may_move_leaders(table: &RoutingTable, view: &HotView) -> bool {
    table.reaches_floor() && is_settled(table) && view.missing_nodes.is_empty()
}

/// False while slots or replicas move, or a preferred leader may be unable to lead.
pub(crate) fn is_settled(table: &RoutingTable) -> bool {
    table.target.is_empty()
        && table.groups_to_resize().next().is_none()
        && table.migrations.is_empty()
        && table.shards.values().all(|of| {
            of.replacing.is_none()
                && of
                    .all()
                    .all(|it| table.takes_replicas(it.node) && !table.lost.contains(&it.replica))
        })
}

/// The rates of one window, added up by preferred leader.
struct WindowLoad<'a> {
    shards: &'a ShardRates,
    nodes: BTreeMap<NodeId, f64>,
}

impl<'a> WindowLoad<'a> {
    fn new(table: &RoutingTable, shards: &'a ShardRates) -> Self {
        let load =
            |node| table.preferred_on(node).filter_map(|shard| shards.get(&shard)).sum::<f64>();
        WindowLoad { shards, nodes: table.nodes.keys().map(|node| (*node, load(*node))).collect() }
    }

    fn is_busy(&self, node: NodeId) -> bool {
        let mean = self.nodes.values().sum::<f64>() / self.nodes.len() as f64;
        self.nodes[&node] >= BUSY_RATE_MIN.max(mean * BUSY_FACTOR)
    }

    /// A shift gains at most its shard's rate. At most ten shards of a node pass, so the search does not try all pairs.
    fn is_heavy(&self, shard: ShardId, node: NodeId) -> bool {
        self.shards.get(&shard).is_some_and(|rate| *rate >= self.nodes[&node] * GAIN_MIN)
    }

    /// How far the larger load of the two nodes falls; 0 if that is too little.
    fn gain(&self, shift: LeaderShift) -> f64 {
        let rate = |shard| self.shards.get(&shard).copied().unwrap_or(0.0);
        let moved = rate(shift.shard) - shift.back.map_or(0.0, rate);
        let (from, to) = (self.nodes[&shift.from], self.nodes[&shift.to]);
        let gain = moved.min(from - to - moved);
        if gain >= from * GAIN_MIN { gain } else { 0.0 }
    }
}

#[cfg(test)]
mod tests {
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
            let info = NodeInfo {
                store_id: 1,
                peer_addr,
                grpc_addr,
                http_addr,
                zone,
                resp_addr,
                weight: 1,
            };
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
                let due = self.spreader.observe(self.time, &self.table, &self.view, self.master);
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
                self.view.nodes.entry(node).or_default().shards = rates(count).collect();
            }
            let second = nodes.map(|(node, operations)| {
                (node, RequestCounts { operations, spanning: spanning.min(operations) })
            });
            self.view.last_seconds.insert(0, second.collect());
        }

        fn first_moves(&mut self) -> Vec<(u16, u64)> {
            let mut moved = Vec::new();
            while let Some(due) = self.spreader.first_move(&self.table, &self.view) {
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
        assert_eq!([0, 1, 2].map(|id| scene.table.preferred_on(NodeId(id)).count()), [2; 3]);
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
            let mut leads = [0, 1, 2].map(|node| scene.table.preferred_on(NodeId(node)).count());
            leads.sort_unstable();
            assert!(leads[2] - leads[0] <= 1, "{rates:?}");
        }
    }
}
