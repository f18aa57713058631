//! Whole clusters form over the simulated network, with real controller replicas, under virtual
//! time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::sim_clock::SimClock;
use raftcache_base::runtime::task;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_core::cluster::machine::alarms::{AckAlarms, AlarmKind, RaiseAlarm};
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, LoadScript, RegisterNode};
use raftcache_core::cluster::table::{NodeInfo, ReplicaPlacement, RoutingTable};
use raftcache_core::types::Level;
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{Error, GroupId, LogKey, NodeId, Reason, ReplicaId, SLOTS, ShardId};
use raftcache_raft::apply::state_machine::StateMachine;
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_raft::election::heartbeat::Heartbeats;
use raftcache_raft::long_work::LongWork;
use raftcache_raft::replica::ReplicaDeps;
use raftcache_raft::replication::lost_replicas::LostReplicas;
use raftcache_raft::replication::send_rate::SendRate;
use raftcache_raft::settings::RaftSettings;
use raftcache_storage::directory_level::MemoryLevel;
use raftcache_storage::health::Reporter;
use raftcache_storage::sim_files::SimFiles;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::sim_wal::{SimDisk, SimWal};
use tokio_util::sync::CancellationToken;

use crate::formation::founders::MemoryFounders;
use crate::formation::join_state::JoinState;
use crate::handle::{Controller, ControllerSettings};
use crate::host::{ControllerHost, HostError};
use crate::settings::Cluster;

struct NodeHandler(Controller);

impl Handler for NodeHandler {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        assert_eq!(group, GroupId::CONTROLLER);
        let controller = self.0.clone();
        async move {
            match kind {
                FrameKind::Hello
                | FrameKind::Control
                | FrameKind::Table
                | FrameKind::Level
                | FrameKind::Script
                | FrameKind::FollowSecret
                | FrameKind::Users => controller.handle(from, kind, payload).await,
                _ => {
                    let replica = controller.replica();
                    let replica = replica.ok_or_else(|| PeerRefusal("no replica".to_owned()))?;
                    replica.handle(from, kind, payload).await
                }
            }
        }
        .boxed()
    }
}

struct Host {
    node: NodeId,
    deps: ReplicaDeps,
    started: Arc<Mutex<BTreeSet<ReplicaId>>>,
}

impl ControllerHost for Host {
    fn last_replica(&self, founder: Option<ReplicaId>) -> BoxFuture<'_, Option<ReplicaId>> {
        std::future::ready(self.started.lock().last().copied().or(founder)).boxed()
    }

    fn delete(&self, _moved: BTreeSet<ReplicaId>) -> BoxFuture<'_, Result<(), HostError>> {
        std::future::ready(Ok(())).boxed()
    }

    fn open(&self, replica: ReplicaId) -> BoxFuture<'_, Result<ControllerGroup, HostError>> {
        let (node, deps) = (self.node, self.deps.clone());
        self.started.lock().insert(replica);
        let key = LogKey { group: GroupId::CONTROLLER, replica };
        async move {
            ControllerGroup::open(key, node, false, deps)
                .await
                .map_err(|error| Error::from(Reason::Internal { detail: error.to_string() }).into())
        }
        .boxed()
    }
}

/// What survives a crash of a node.
struct Store {
    store_id: u128,
    disk: Arc<SimDisk>,
    files: Arc<SimFiles>,
    founders: Arc<MemoryFounders>,
    started: Arc<Mutex<BTreeSet<ReplicaId>>>,
    incarnation: u64,
}

impl Store {
    fn new(store_id: u128, seed: u64) -> Self {
        let founders = Arc::new(MemoryFounders::default());
        let (disk, files) = (SimDisk::new(seed), SimFiles::new(seed));
        Store { store_id, disk, files, founders, started: Arc::default(), incarnation: 0 }
    }
}

struct World {
    network: SimNetwork,
    stores: BTreeMap<u64, Store>,
    up: BTreeMap<u64, (Controller, CancellationToken, tokio::task::JoinHandle<Option<()>>)>,
    seeds: Vec<String>,
}

impl World {
    fn new(nodes: u64) -> Self {
        raftcache_raft::runtime::seed_thread(11);
        let store = |node: u64| (node, Store::new(u128::from(node) * 100, node));
        World {
            network: SimNetwork::new(11),
            stores: (1..=nodes).map(store).collect(),
            up: BTreeMap::new(),
            seeds: (1..=nodes).map(|node| format!("n{node}")).collect(),
        }
    }

    fn start(&mut self, id: u64) {
        let (node, cancel) = (NodeId(id), CancellationToken::new());
        let store = self.stores.get_mut(&id).unwrap();
        store.incarnation += 1;
        let raft = RaftSettings::default();
        let beat = raft.heartbeat;
        let deps = ReplicaDeps {
            fatal_entries: None,
            log_tier: None,
            residency: None,
            transport: self.network.transport(node),
            wal: Some(SimWal::new(Arc::clone(&store.disk), Duration::from_millis(1))),
            files: Arc::new(SnapshotFiles::new(store.files.clone(), "/snapshots").unwrap()),
            storage: Reporter::unwatched(Metrics::new()),
            lost: LostReplicas::default(),
            clock: ClusterClock::new(SimClock::new(1_800_000_000_000)),
            long_work: LongWork::default(),
            send_rate: SendRate::new(u64::MAX),
            replay: Arc::default(),
            heartbeats: Heartbeats::start(beat, cancel.clone()),
            beat: Default::default(),
            settings: raft,
            metrics: Metrics::new(),
        };
        let settings = ControllerSettings {
            users: Arc::default(),
            node,
            info: NodeInfo {
                store_id: store.store_id,
                peer_addr: format!("n{id}"),
                grpc_addr: format!("n{id}:grpc"),
                http_addr: format!("n{id}:http"),
                zone: format!("z{id}"),
                resp_addr: String::new(),
                weight: 1,
            },
            incarnation: store.incarnation,
            lost: Vec::new(),
            last_replica: ReplicaId(0),
            shard_memory: 0,
            is_durable: false,
            cluster: Cluster {
                seeds: self.seeds.clone(),
                expected_nodes: 0,
                shard_size_max: 1 << 20,
                ..Cluster::default()
            },
            level_max: Level::MAX,
            directory: Arc::new(MemoryLevel::default()),
            seed: 5,
            clock: SimClock::new(1_700_000_000_000),
        };
        let transport = self.network.transport(node);
        let host = Arc::new(Host { node, deps, started: Arc::clone(&store.started) });
        let founders = Arc::clone(&store.founders) as Arc<dyn crate::FoundersStore>;
        let controller =
            Controller::open(settings, transport, host, founders, cancel.clone()).unwrap();
        self.network.register(node, Arc::new(NodeHandler(controller.clone())));
        let run = task::spawn("controller", controller.clone().run());
        self.up.insert(id, (controller, cancel, run));
    }

    async fn kill(&mut self, id: u64) {
        let (_, cancel, run) = self.up.remove(&id).unwrap();
        self.network.unregister(NodeId(id));
        cancel.cancel();
        assert_eq!(run.await.unwrap(), Some(()), "the controller ends without a panic");
        self.stores[&id].disk.crash();
        self.stores[&id].files.crash();
    }

    fn controller(&self, id: u64) -> &Controller {
        &self.up[&id].0
    }

    async fn stands(&self, id: u64, met: impl Fn(&JoinState) -> bool) {
        let mut join_state = self.controller(id).join_state();
        let found = tokio::time::timeout(Duration::from_secs(60), join_state.wait_for(met)).await;
        let found = found.map(|join_state| join_state.map(|join_state| join_state.clone()));
        let now = self.controller(id).join_state().borrow().clone();
        assert!(matches!(found, Ok(Ok(_))), "node {id} stands at {now:?}");
    }

    async fn registered(&self, id: u64) {
        self.stands(id, |join_state| matches!(join_state, JoinState::Registered { .. })).await;
    }

    async fn placed(&self, id: u64) -> Arc<RoutingTable> {
        let mut tables = self.controller(id).table();
        let placed = tables.wait_for(|table| !table.slots.is_empty());
        let table = tokio::time::timeout(Duration::from_secs(60), placed).await;
        Arc::clone(&table.expect("placed within a minute").unwrap())
    }

    /// Formed, registered, placed, and everybody shows the same table.
    async fn formed(&self) -> Arc<RoutingTable> {
        let mut tables = Vec::new();
        for id in self.up.keys() {
            self.registered(*id).await;
            tables.push(self.placed(*id).await);
        }
        assert!(tables.windows(2).all(|pair| pair[0].shards == pair[1].shards));
        assert_eq!(tables[0].slots.len(), usize::from(SLOTS));
        tables.swap_remove(0)
    }

    async fn end(mut self) {
        for id in self.up.keys().copied().collect::<Vec<_>>() {
            self.kill(id).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn one_three_and_five_nodes_form() {
    for (nodes, replicas) in [(1, 1), (3, 3), (5, 3)] {
        let mut world = World::new(nodes);
        (1..=nodes).for_each(|id| world.start(id));
        let table = world.formed().await;
        assert_eq!(table.nodes.len() as u64, nodes);
        assert!(table.shards.values().all(|shard| shard.replicas.len() == replicas));
        world.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn nodes_that_start_late_and_die_half_way_form_one_cluster() {
    for late in 1..=3u64 {
        let mut world = World::new(3);
        for id in (1..=3).filter(|id| *id != late) {
            world.start(id);
        }
        let waiting = |join_state: &JoinState| match join_state {
            JoinState::Forming { waiting_for } => waiting_for.contains(&format!("n{late}")),
            _ => false,
        };
        let early = late % 3 + 1;
        world.stands(early, waiting).await;
        world.start(late);
        // The first founder dies as soon as one node knows the cluster.
        let known = |join_state: &JoinState| !matches!(join_state, JoinState::Forming { .. });
        world.stands(1, known).await;
        world.kill(1).await;
        world.start(1);
        world.formed().await;
        world.end().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_cluster_keeps_its_table() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    let before = world.formed().await;
    for id in 1..=3 {
        world.kill(id).await;
    }
    // A majority is enough.
    world.start(3);
    world.start(2);
    let after = world.formed().await;
    assert_eq!((after.cluster_id, &after.shards), (before.cluster_id, &before.shards));
    world.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_founder_gets_new_replicas_and_a_newcomer_joins() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    let before = world.formed().await;

    world.kill(2).await;
    world.stores.insert(2, Store::new(222, 22));
    world.start(2);
    world.registered(2).await;
    let mut tables = world.controller(2).table();
    let told = tables.wait_for(|table| table.controller_replacing.is_some());
    let table = tokio::time::timeout(Duration::from_secs(60), told).await.unwrap().unwrap().clone();
    assert_eq!(
        table.lost,
        before.all_on(NodeId(2)).into_iter().collect(),
        "a blank one must not vote"
    );
    let joins = table.controller_replacing.as_ref().unwrap().joins;
    assert_eq!(joins.node, NodeId(2));
    let runs = || world.controller(2).replica().is_some_and(|r| r.key().replica == joins.replica);
    let until = now() + Duration::from_secs(60);
    while !runs() {
        assert!(now() < until, "the new one does not run");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    world.stores.insert(4, Store::new(400, 4));
    world.start(4);
    world.registered(4).await;
    let mut tables = world.controller(2).table();
    let joined = tables.wait_for(|table| table.nodes.contains_key(&NodeId(4)));
    tokio::time::timeout(Duration::from_secs(60), joined).await.expect("heard of it").unwrap();
    world.end().await;
}

#[tokio::test(start_paused = true)]
async fn commands_find_the_next_leader_and_replicas_agree() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    world.formed().await;
    let leads = |world: &World, id: u64| world.controller(id).replica().unwrap().is_leader();
    let leader = (1..=3).find(|id| leads(&world, *id)).unwrap();
    world.kill(leader).await;
    let other = leader % 3 + 1;
    let moved = NodeInfo { store_id: 700, peer_addr: "n7".to_owned(), ..NodeInfo::default() };
    let command = ClusterCommand::RegisterNode(RegisterNode {
        node: NodeId(7),
        info: moved,
        incarnation: 1,
        lost: Vec::new(),
        level: Level::MAX,
    });
    let controller = world.controller(other);
    let reply = controller.propose(&command, now() + Duration::from_secs(30)).await.unwrap();
    let ClusterReply::Done { epoch } = reply else { panic!("{reply:?}") };

    world.start(leader);
    world.registered(leader).await;
    for id in 1..=3 {
        let mut tables = world.controller(id).table();
        let caught_up = tables.wait_for(|table| table.epoch >= epoch);
        let caught_up = tokio::time::timeout(Duration::from_secs(60), caught_up).await;
        assert!(caught_up.expect("caught up within a minute").unwrap().nodes.len() == 4);
    }
    let digest = |id: u64| world.controller(id).replica().unwrap().with_machine(|m| m.digest());
    let until = now() + Duration::from_secs(60);
    while digest(1) != digest(2) || digest(2) != digest(3) {
        assert!(now() < until, "INV-3: {:?}", [1, 2, 3].map(digest));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.end().await;
}

/// Node 4 has no replica of the controller.
#[tokio::test(start_paused = true)]
async fn every_node_finds_a_loaded_script_across_a_change_of_leader() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    assert_eq!(world.formed().await.level, Level::MAX);
    world.stores.insert(4, Store::new(400, 4));
    world.start(4);
    world.registered(4).await;
    let soon = || now() + Duration::from_secs(30);
    let source = ScriptSource::new(Bytes::from_static(b"return 1"));
    let load = LoadScript { text: source.text.clone(), scripts_max: 9, bytes_max: 99 };
    let loaded_at = world.controller(4).load_script(load, soon()).await.unwrap();

    let leads = |id: &u64| world.controller(*id).replica().unwrap().is_leader();
    let leader = (1..=3).find(leads).unwrap();
    world.kill(leader).await;
    for id in (1..=4).rev().filter(|id| *id != leader) {
        let found = world.controller(id).find_script(source.sha, soon()).await.unwrap();
        assert_eq!(found.source.as_ref(), Some(&source), "node {id}");
    }

    world.controller(4).flush_scripts(soon()).await.unwrap();
    let flushed_at = world.controller(4).table().borrow().script_flush_epoch;
    let found = world.controller(4).find_script(source.sha, soon()).await.unwrap();
    assert!(found.source.is_none() && loaded_at < flushed_at && flushed_at <= found.epoch);

    // A node without a majority must not answer from its own replica.
    let other = leader % 3 + 1;
    world.kill(other).await;
    let failed = world.controller(other % 3 + 1).find_script(source.sha, soon()).await.unwrap_err();
    assert!(matches!(failed.reason, Reason::ReadFailed { .. }), "{failed}");
    world.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_repeated_load_and_a_read_of_the_table_log_nothing_but_need_a_majority() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    world.formed().await;
    let soon = || now() + Duration::from_secs(30);
    let load =
        |text: &'static str| LoadScript { text: text.into(), scripts_max: 99, bytes_max: 999 };
    for text in ["a", "b"] {
        world.controller(1).load_script(load(text), soon()).await.unwrap();
    }
    let leads = |id: &u64| world.controller(*id).replica().unwrap().is_leader();
    let leader = (1..=3).find(leads).unwrap();
    let replica = world.controller(leader).replica().unwrap();
    let digest = replica.with_machine(|machine| machine.digest());
    for id in 1..=3 {
        world.controller(id).load_script(load("a"), soon()).await.unwrap();
        world.controller(id).read_table(soon()).await.unwrap();
    }
    assert_eq!(replica.with_machine(|machine| machine.digest()), digest);

    world.controller(1).flush_scripts(soon()).await.unwrap();
    let flushed_at = world.controller(1).table().borrow().script_flush_epoch;
    assert_eq!(
        world.controller(2).read_table(soon()).await.unwrap().script_flush_epoch,
        flushed_at
    );
    world.controller(2).load_script(load("a"), soon()).await.unwrap();
    assert_eq!(replica.with_machine(|machine| machine.script_texts()), ["a"]);

    for id in (1..=3).filter(|id| *id != leader) {
        world.kill(id).await;
    }
    assert!(world.controller(leader).load_script(load("a"), soon()).await.is_err());
    assert!(world.controller(leader).read_table(soon()).await.is_err());
    world.end().await;
}

/// Waits until a node shows alarms of these ids.
async fn shows(world: &World, id: u64, ids: &[u64]) -> Arc<RoutingTable> {
    let shown = |table: &RoutingTable| -> Vec<u64> {
        table.alarms.active().iter().map(|alarm| alarm.id).collect()
    };
    let mut tables = world.controller(id).table();
    let met = tables.wait_for(|table| shown(table) == ids);
    let met = tokio::time::timeout(Duration::from_secs(60), met).await;
    let met = met.map(|table| Arc::clone(&table.unwrap()));
    let now = shown(&world.controller(id).table().borrow());
    met.unwrap_or_else(|_| panic!("node {id} shows {now:?}, not {ids:?}"))
}

/// Any node takes an alarm and its end, one without a replica of the controller as well; neither a
/// new leader nor a restart of all forgets it.
#[tokio::test(start_paused = true)]
async fn alarms_are_everywhere_until_they_are_acknowledged() {
    let mut world = World::new(3);
    (1..=3).for_each(|id| world.start(id));
    world.formed().await;
    world.stores.insert(4, Store::new(400, 4));
    world.start(4);
    world.registered(4).await;
    let raise = |shard: u16| RaiseAlarm {
        kind: AlarmKind::ReplicaLost,
        shard: ShardId(shard),
        replica: ReplicaPlacement { replica: ReplicaId(9), node: NodeId(1) },
    };
    let soon = || now() + Duration::from_secs(30);
    for (id, shard) in [(1, 0), (2, 1), (3, 2), (4, 3)] {
        world.controller(id).raise_alarm(raise(shard), soon()).await.unwrap();
    }
    for id in 1..=4 {
        let table = shows(&world, id, &[1, 2, 3, 4]).await;
        let at = table.alarms.active()[0].first_unix_ms;
        assert!(at >= 1_700_000_000_000, "by the clock of the leader: {at}");
    }
    let refused = world.controller(4).raise_alarm(raise(99), soon()).await.unwrap_err();
    assert!(matches!(refused.reason, Reason::InvalidArgument { field: "shard", .. }), "{refused}");

    let leads = |world: &World, id: u64| world.controller(id).replica().unwrap().is_leader();
    let leader = (1..=3).find(|id| leads(&world, *id)).unwrap();
    world.kill(leader).await;
    let ids = AckAlarms::Ids(vec![1, 3]);
    let left = world.controller(4).acknowledge(ids, soon()).await.unwrap();
    assert_eq!(left.iter().map(|alarm| alarm.id).collect::<Vec<_>>(), [2, 4]);
    let never = AckAlarms::Ids(vec![2, 5]);
    let refused = world.controller(4).acknowledge(never, soon()).await.unwrap_err();
    assert!(matches!(refused.reason, Reason::InvalidArgument { field: "ids", .. }), "{refused}");
    world.start(leader);
    for id in 1..=4 {
        shows(&world, id, &[2, 4]).await;
    }

    for id in 1..=4 {
        world.kill(id).await;
    }
    (1..=4).for_each(|id| world.start(id));
    for id in 1..=4 {
        shows(&world, id, &[2, 4]).await;
    }
    assert_eq!(world.controller(2).acknowledge(AckAlarms::All, soon()).await, Ok(Vec::new()));
    for id in 1..=4 {
        shows(&world, id, &[]).await;
    }
    world.end().await;
}
