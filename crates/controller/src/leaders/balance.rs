//! Leader balance: transfers each leadership to the replica that the table prefers, or that `stand_ins` names.
//! Transfers are paced, except those that an operator asks for. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::types::{GroupId, LogKey, NodeId, ReplicaId};
use raftcache_service::hot_keys::HotView;

use crate::leaders::stand_ins::StandIns;

/// A leadership must have lasted this long before it is transferred, to avoid flapping.
const STABLE: Duration = Duration::from_secs(10);
/// A leadership must have lasted this long before it goes to the master. By then the Sentinels have named the master,
/// and its clients have reconnected.
const STABLE_FOR_MASTER: Duration = Duration::from_secs(2);
/// Pause between two leadership transfers of this node.
const TRANSFER_PAUSE: Duration = Duration::from_secs(2);

/// A group this node leads.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leadership {
    pub term: u64,
    /// Other voters that answer and whose log is nearly up to date.
    pub caught_up: Vec<ReplicaId>,
    /// Members that do not answer now, while a majority does.
    pub unheard: Vec<ReplicaId>,
    /// The leader sends a snapshot. Another leader would start that copy over.
    pub is_copying: bool,
}

/// Remembers how long leaderships have lasted.
#[derive(Debug, Default)]
pub struct Balancer {
    since: BTreeMap<LogKey, (u64, Instant)>,
    last: Option<Instant>,
    was_last_to_master: bool,
    /// The preferred leader of each group in the last table.
    preferred: BTreeMap<LogKey, ReplicaId>,
    /// Groups whose preferred leader has changed.
    changed: BTreeSet<LogKey>,
    stand_ins: StandIns,
}

impl Balancer {
    /// Notes where the clients are, for the next `pick`. Without this call, only the table counts.
    pub fn observe_clients(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        view: &HotView,
        master: Option<NodeId>,
    ) {
        self.stand_ins.observe(now, table, view, master);
    }

    /// The next transfer that is due, as (local replica, new leader). The caller performs it. The next one is due after
    /// a pause, unless this node is in maintenance, the preferred leader has changed, or the transfer goes to the master.
    pub fn pick(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        leading: &BTreeMap<LogKey, Leadership>,
    ) -> Option<(LogKey, ReplicaId)> {
        self.update_preferred(table, leading);
        self.stand_ins.update(table, &leading.keys().copied().collect());
        self.since.retain(|key, (term, _)| leading.get(key).is_some_and(|l| l.term == *term));
        for (key, leadership) in leading {
            self.since.entry(*key).or_insert((leadership.term, now));
        }
        let is_paused = self.last.is_some_and(|last| now < last + TRANSFER_PAUSE);
        let has_lasted = |key: &LogKey, time: Duration| {
            self.since.get(key).is_some_and(|(_, at)| now >= *at + time)
        };
        let is_urgent = |key: &LogKey| {
            let here = node_of(table, *key);
            self.changed.contains(key) || here.is_some_and(|node| table.maintenance.contains(&node))
        };
        let (key, to, is_stand_in) = leading.iter().find_map(|(key, leadership)| {
            let is_caught_up = |replica: &ReplicaId| leadership.caught_up.contains(replica);
            let stand_in = self.stand_ins.target(table, *key, &leadership.unheard);
            let stand_in = stand_in.filter(|to| *to == key.replica || is_caught_up(to));
            let to = stand_in.or(self.preferred.get(key).copied())?;
            let is_due = match stand_in {
                Some(_) => {
                    has_lasted(key, STABLE_FOR_MASTER) && !self.stand_ins.is_cooling(key.group)
                }
                None => has_lasted(key, STABLE) && !is_paused,
            };
            let may = is_urgent(key) || (is_due && !leadership.is_copying);
            let is_wanted = to != key.replica && is_caught_up(&to);
            (may && is_wanted).then_some((*key, to, stand_in.is_some()))
        })?;
        if is_stand_in {
            self.stand_ins.on_transfer(key.group, now);
        }
        // A failed transfer is retried only after another `STABLE`.
        self.since.remove(&key);
        self.changed.remove(&key);
        self.last = Some(now);
        self.was_last_to_master = is_stand_in;
        Some((key, to))
    }

    /// Whether the next transfer may follow at once: the last one went to the master, or another preference has changed.
    pub fn may_continue(&self) -> bool {
        self.was_last_to_master || !self.changed.is_empty()
    }

    /// Records each group's preferred leader, and where it has changed.
    fn update_preferred(&mut self, table: &RoutingTable, leading: &BTreeMap<LogKey, Leadership>) {
        self.preferred.retain(|key, _| leading.contains_key(key));
        self.changed.retain(|key| leading.contains_key(key));
        for key in leading.keys() {
            let Some(now) = preferred(table, *key) else {
                self.preferred.remove(key);
                continue;
            };
            if self.preferred.insert(*key, now).is_some_and(|before| before != now) {
                self.changed.insert(*key);
            }
        }
    }
}

/// The node of a replica; `None` if the table does not list it.
fn node_of(table: &RoutingTable, key: LogKey) -> Option<NodeId> {
    let mut placed = table.group(key.group)?.placed.iter();
    Some(placed.find(|placed| placed.replica == key.replica)?.node)
}

/// The replica that should lead the group of `key`; `None` if the table does not list `key`, or no replica may lead.
fn preferred(table: &RoutingTable, key: LogKey) -> Option<ReplicaId> {
    let node = node_of(table, key)?;
    // The controller has no preferred leader, but must not be led from a node in maintenance.
    if key.group == GroupId::CONTROLLER && !table.maintenance.contains(&node) {
        return Some(key.replica);
    }
    let group = table.group(key.group)?;
    let may = |placed: &&ReplicaPlacement| {
        !table.lost.contains(&placed.replica)
            && !table.maintenance.contains(&placed.node)
            && !group.shrink_removes(placed.replica)
    };
    group.placed.iter().find(may).map(|placed| placed.replica)
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock;
    use raftcache_core::cluster::resize::Resize;
    use raftcache_core::cluster::table::{NodeInfo, Replacing, ShardPlacement};
    use raftcache_core::testing::mutant::{Safeguard, disable};
    use raftcache_core::types::{Generation, Level, NodeId, ShardId};
    use raftcache_service::hot_keys::NodeActivity;

    use super::*;
    use crate::safeguards::ControllerSafeguards as _;

    fn key(shard: u16, replica: u64) -> LogKey {
        LogKey { group: GroupId::of_shard(ShardId(shard)), replica: ReplicaId(replica) }
    }

    /// Shard `s` has replicas 10s+1, 10s+2, 10s+3 on nodes 1, 2, 3.
    fn table(shards: u16) -> RoutingTable {
        let replicas = |shard: u16| {
            (1..=3u64)
                .map(|node| ReplicaPlacement {
                    replica: ReplicaId(u64::from(shard) * 10 + node),
                    node: NodeId(node),
                })
                .collect()
        };
        let placement = |shard| ShardPlacement::new(Generation(1), 0, 0, replicas(shard));
        let shards = (0..shards).map(|shard| (ShardId(shard), placement(shard))).collect();
        RoutingTable { shards, ..RoutingTable::default() }
    }

    fn leads(key: LogKey, term: u64, caught_up: &[u64]) -> (LogKey, Leadership) {
        let caught_up = caught_up.iter().map(|replica| ReplicaId(*replica)).collect();
        (key, Leadership { term, caught_up, unheard: Vec::new(), is_copying: false })
    }

    #[tokio::test(start_paused = true)]
    async fn gives_back_when_stable_and_caught_up_one_at_a_time() {
        let table = table(2);
        let mut balancer = Balancer::default();
        let start = clock::now();
        let leading = BTreeMap::from([leads(key(0, 2), 1, &[1, 3]), leads(key(1, 12), 1, &[11])]);
        assert_eq!(balancer.pick(start, &table, &leading), None);
        assert_eq!(balancer.pick(start + STABLE / 2, &table, &leading), None);
        let stable = start + STABLE;
        assert_eq!(balancer.pick(stable, &table, &leading), Some((key(0, 2), ReplicaId(1))));
        assert_eq!(balancer.pick(stable, &table, &leading), None, "one at a time");
        let later = stable + TRANSFER_PAUSE;
        assert_eq!(balancer.pick(later, &table, &leading), Some((key(1, 12), ReplicaId(11))));
        // The first failed: it waits until it has been stable again.
        assert_eq!(balancer.pick(later + TRANSFER_PAUSE, &table, &leading), None);
        let again = later + STABLE + TRANSFER_PAUSE;
        assert_eq!(balancer.pick(again, &table, &leading), Some((key(0, 2), ReplicaId(1))));
    }

    #[tokio::test(start_paused = true)]
    async fn keeps_what_is_preferred_lagging_lost_or_of_a_new_term() {
        let mut table = table(1);
        let start = clock::now();
        let pick =
            |table: &RoutingTable, first: (LogKey, Leadership), then: (LogKey, Leadership)| {
                let mut balancer = Balancer::default();
                balancer.pick(start, table, &BTreeMap::from([first]));
                balancer.pick(start + STABLE, table, &BTreeMap::from([then]))
            };
        let preferred = leads(key(0, 1), 1, &[2, 3]);
        assert_eq!(pick(&table, preferred.clone(), preferred), None);
        let mut copying = leads(key(0, 2), 1, &[1]);
        copying.1.is_copying = true;
        assert_eq!(pick(&table, copying.clone(), copying), None);
        let lagging = leads(key(0, 2), 1, &[3]);
        assert_eq!(pick(&table, lagging.clone(), lagging), None);
        let foreign = leads(key(0, 99), 1, &[1]);
        assert_eq!(pick(&table, foreign.clone(), foreign), None);
        let (old, new) = (leads(key(0, 2), 1, &[1]), leads(key(0, 2), 2, &[1]));
        assert_eq!(pick(&table, old.clone(), new), None);
        assert_eq!(pick(&table, old.clone(), old.clone()), Some((key(0, 2), ReplicaId(1))));
        table.lost.insert(ReplicaId(1));
        assert_eq!(pick(&table, old.clone(), old), None, "2 is the first that is not lost");
    }

    #[tokio::test(start_paused = true)]
    async fn never_transfers_to_a_replica_that_a_shrink_removes() {
        let (mut table, mut balancer, start) = (table(1), Balancer::default(), clock::now());
        let leading = BTreeMap::from([leads(key(0, 2), 1, &[1, 3])]);
        assert_eq!(balancer.pick(start, &table, &leading), None);
        let id = ReplicaPlacement { replica: ReplicaId(9), node: NodeId(0) };
        let resize = Some(Resize::Shrink(vec![ReplicaId(1), ReplicaId(2)]));
        let shrink = Replacing { resize, ..Replacing::new(id, id.replica) };
        table.shards.get_mut(&ShardId(0)).unwrap().replacing = Some(shrink);
        table.lost.insert(ReplicaId(3));
        assert_eq!(balancer.pick(start + STABLE, &table, &leading), None);
        table.lost.clear();
        assert_eq!(
            balancer.pick(start + STABLE, &table, &leading),
            Some((key(0, 2), ReplicaId(3)))
        );
    }

    /// Node 3 leads shard 0 of two, and node 1 is preferred but silent. Node 2 is the master.
    struct Failover {
        table: RoutingTable,
        view: HotView,
        leadership: Leadership,
        balancer: Balancer,
        time: Instant,
    }

    impl Failover {
        fn new() -> Self {
            let info = NodeInfo { store_id: 1, ..NodeInfo::default() };
            let table = RoutingTable {
                level: Level::MAX,
                nodes: (1..=3).map(|id| (NodeId(id), info.clone())).collect(),
                ..table(2)
            };
            let nodes = (1..=3).map(|id| (NodeId(id), NodeActivity::default())).collect();
            let view = HotView { nodes, ..HotView::default() };
            let leadership =
                Leadership { unheard: vec![ReplicaId(1)], ..leads(key(0, 3), 1, &[2]).1 };
            Failover { table, view, leadership, balancer: Balancer::default(), time: clock::now() }
        }

        /// Node 1 has returned, and `node` gets 20 operations a second.
        fn with_clients_at(node: u64) -> Self {
            let mut scene = Failover { leadership: leads(key(0, 3), 1, &[1, 2]).1, ..Self::new() };
            scene.node(node).spans.operations = 20;
            scene
        }

        fn node(&mut self, id: u64) -> &mut NodeActivity {
            self.view.nodes.entry(NodeId(id)).or_default()
        }

        /// Returns the transfers as (second, new leader). None of them succeeds.
        fn run(&mut self, seconds: u64) -> Vec<(u64, u64)> {
            let leading = BTreeMap::from([(key(0, 3), self.leadership.clone())]);
            let mut transfers = Vec::new();
            for second in 0..seconds {
                self.balancer.observe_clients(self.time, &self.table, &self.view, Some(NodeId(2)));
                let due = self.balancer.pick(self.time, &self.table, &leading);
                transfers.extend(due.map(|(_, to)| (second, to.0)));
                self.time += Duration::from_secs(1);
            }
            transfers
        }
    }

    #[test]
    fn a_stand_in_goes_to_the_master_and_cools_down() {
        assert_eq!(Failover::new().run(60), [(2, 2), (32, 2)]);
        assert_eq!(Failover::with_clients_at(2).run(30), [(2, 2)], "after a quick restart");
    }

    #[test]
    fn stand_ins_go_to_the_master_without_a_pause() {
        let Failover { table, view, mut balancer, time, .. } = Failover::new();
        let stand_in = |shard, first: u64| {
            let (key, leadership) = leads(key(shard, first + 2), 1, &[first + 1]);
            (key, Leadership { unheard: vec![ReplicaId(first)], ..leadership })
        };
        let leading = BTreeMap::from([stand_in(0, 1), stand_in(1, 11)]);
        balancer.observe_clients(time, &table, &view, Some(NodeId(2)));
        assert_eq!(balancer.pick(time, &table, &leading), None);
        let due = time + STABLE_FOR_MASTER;
        for (from, to) in [(key(0, 3), 2), (key(1, 13), 12)] {
            assert_eq!(balancer.pick(due, &table, &leading), Some((from, ReplicaId(to))));
            assert!(balancer.may_continue());
        }
        assert_eq!(balancer.pick(due, &table, &leading), None);
    }

    #[test]
    fn without_the_cool_down_a_stand_in_is_passed_on_again_and_again() {
        let _disabled = disable(Safeguard::LeaderCooldown);
        assert_eq!(Failover::new().run(60).len(), 20);
    }

    #[test]
    fn a_stand_in_stays_with_its_clients_until_they_have_long_left() {
        let mut scene = Failover::with_clients_at(3);
        assert_eq!(scene.run(600), []);
        scene.node(3).spans.operations = 0;
        assert_eq!(scene.run(35), [(29, 1)]);
    }

    #[test]
    fn operators_overload_and_routing_clients_send_a_stand_in_back() {
        let obstacles: [fn(&mut Failover); 5] = [
            |it| it.table.shards.values_mut().for_each(|of| of.is_leader_pinned = true),
            |it| it.table.balancing.keeps_leaders_spread = true,
            |it| it.view.nodes.values_mut().for_each(|of| of.process.cpu_percent = 90),
            |it| it.node(1).process.has_routing_clients = true,
            |it| it.node(1).spans.operations = 11,
        ];
        for (at, obstacle) in obstacles.into_iter().enumerate() {
            for node in [2, 3] {
                let mut scene = Failover::with_clients_at(node);
                obstacle(&mut scene);
                assert_eq!(scene.run(15), [(10, 1)], "obstacle {at}, node {node}");
            }
        }
    }

    #[test]
    fn clients_hold_no_leader_that_the_controller_moves() {
        let mut scene = Failover::with_clients_at(3);
        let swap = |it: &mut Failover| {
            it.table.shards.get_mut(&ShardId(0)).unwrap().replicas.swap(0, 2);
        };
        swap(&mut scene);
        assert_eq!(scene.run(15), []);
        swap(&mut scene);
        assert_eq!(scene.run(15), [(0, 1), (11, 1)]);
    }

    /// Somebody waits for it: neither for the leadership to be stable nor for a pause.
    #[tokio::test(start_paused = true)]
    async fn what_an_operator_wants_is_due_at_once() {
        let mut table = table(3);
        let (mut balancer, now) = (Balancer::default(), clock::now());
        let leading = [0, 1, 2].map(|shard| {
            let other = u64::from(shard) * 10;
            leads(key(shard, other + 1), 1, &[other + 2, other + 3])
        });
        let leading = BTreeMap::from(leading);
        assert_eq!(balancer.pick(now, &table, &leading), None);
        for shard in [0, 1] {
            table.shards.get_mut(&ShardId(shard)).unwrap().replicas.swap(0, 2);
        }
        assert_eq!(balancer.pick(now, &table, &leading), Some((key(0, 1), ReplicaId(3))));
        assert!(balancer.may_continue());
        assert_eq!(balancer.pick(now, &table, &leading), Some((key(1, 11), ReplicaId(13))));
        assert!(!balancer.may_continue());
        assert_eq!(balancer.pick(now, &table, &leading), None);
        // In maintenance it leads nothing.
        table.maintenance.insert(NodeId(1));
        assert_eq!(balancer.pick(now, &table, &leading), Some((key(0, 1), ReplicaId(3))));
        let rest = BTreeMap::from([leads(key(2, 21), 1, &[22, 23])]);
        assert_eq!(balancer.pick(now, &table, &rest), Some((key(2, 21), ReplicaId(22))));
    }
}
