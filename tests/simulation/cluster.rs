//! Whole nodes over a simulated network, simulated disks and clocks of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Clock as _, now};
use raftcache_base::runtime::random::Random;
use raftcache_base::runtime::sim_clock::SimClock;
use raftcache_base::runtime::sim_process::SimProcess;
use raftcache_base::runtime::task;
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal};
use raftcache_controller as controller;
use raftcache_controller::formation::founders::{FoundersStore as _, MemoryFounders};
use raftcache_core::cluster::defaults;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, Form};
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable, ShardPlacement};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Command, Generation, GroupId, Level, NodeId, ShardId, Write};
use raftcache_front::resp::in_memory::run_sentinel;
use raftcache_node::config::{self, Addresses, Config};
use raftcache_node::{Environment, Node};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::settings::RaftSettings;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_service::metrics::ServiceMetrics;
use raftcache_service::{NodeStatus, ReplicaStatus, SharedService};
use raftcache_storage::directory_level::{DirectoryLevel as _, MemoryLevel};
use raftcache_storage::health::{NodeStorage, StorageHealth};
use raftcache_storage::sim_files::{SimFiles, SimFilesBackup};
use raftcache_storage::wal::Wal;
use raftcache_storage::wal::sim_wal::{DiskCopy, SimDisk, SimWal};
use raftcache_storage::wal::wal_slot::WalSlot;
use tokio_util::sync::CancellationToken;

use crate::capacity::pressure;
use crate::disks::until;
use crate::fills::Leading;
use crate::life_files::LifeFiles;
use crate::plan::{Bug, Plan};
use crate::source_link::SimDialer;

/// A copy of the shards' logs and snapshots of a node.
pub type Backup = (DiskCopy, SimFilesBackup);

/// Where a node keeps the snapshots of shards.
const SNAPSHOTS: &str = "/data/snapshots";

/// Room that a simulated disk must have.
pub const RESERVE_BYTES: u64 = 1 << 20;

/// Serves frames as tasks of the node: while it is paused they wait, as they would in its sockets.
struct LifeHandler {
    build: Level,
    handler: Arc<dyn Handler>,
    process: SimProcess,
}

impl Handler for LifeHandler {
    fn handle(
        &self,
        from: NodeId,
        group: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        if self.build < Level::MAX {
            crate::upgrades::assert_readable(self.build, kind, &payload);
        }
        let handler = Arc::clone(&self.handler);
        let handle = async move { handler.handle(from, group, kind, payload).await };
        Box::pin(self.process.task("frame", handle))
    }
}

/// Disks on which nothing was ever written.
fn blank_disks(random: &mut Random, bug: Bug) -> (Arc<SimDisk>, Arc<SimDisk>, Arc<SimFiles>) {
    let shard_disk = SimDisk::new(random.bits());
    shard_disk.set_skip_fsync(bug == Bug::SkipFsync);
    shard_disk.set_keep_unflushed(!matches!(bug, Bug::SkipFsync | Bug::AckBeforeFlush));
    (shard_disk, SimDisk::new(random.bits()), SimFiles::new(random.bits()))
}

/// What survives a crash of a node.
struct Store {
    store_id: u128,
    shard_disk: Arc<SimDisk>,
    control_disk: Arc<SimDisk>,
    files: Arc<SimFiles>,
    founders: Arc<MemoryFounders>,
    directory: Arc<MemoryLevel>,
    /// The highest level of the build that the next start runs.
    build: Level,
    /// `cluster.linearizable_reads` in its configuration.
    reads: Option<LinearizableReads>,
    clock: Arc<SimClock>,
    true_clock: Arc<SimClock>,
    incarnation: u64,
    /// Starts of the node, on whatever disks: no two lives draw the same random numbers.
    lives: u64,
}

/// One life of a node.
pub struct Life {
    pub id: u64,
    pub service: SharedService,
    pub process: SimProcess,
    pub metrics: Arc<Metrics>,
    /// What the network gives its frames to.
    pub handler: Arc<dyn Handler>,
    /// Cancelled at the crash, before anything else: who waits for an answer gets none.
    pub dead: CancellationToken,
    files_dead: Arc<AtomicBool>,
    /// Taken at the crash.
    node: Mutex<Option<Node>>,
}

impl Life {
    /// Runs `work` as a request to this node. Gives `None` if the node crashes first.
    pub fn serve<F: Future>(&self, work: F) -> impl Future<Output = Option<F::Output>> {
        let work = self.process.task("request", work);
        async {
            tokio::select! {
                biased;
                () = self.dead.cancelled() => None,
                done = work => Some(done),
            }
        }
    }
}

/// The cluster. Shared by clients and nemesis, all in one thread.
pub struct Cluster {
    pub plan: Plan,
    pub network: SimNetwork,
    /// To the cluster that this one follows.
    pub dialer: Arc<SimDialer>,
    /// Both locks are held for moments, never across an await.
    stores: Mutex<BTreeMap<u64, Store>>,
    lives: Mutex<BTreeMap<u64, Arc<Life>>>,
    metrics: Mutex<Vec<Arc<Metrics>>>,
    lost: Mutex<BTreeSet<u64>>,
}

impl Drop for Cluster {
    /// The network holds the nodes and they hold the network: nothing of a run would be freed.
    fn drop(&mut self) {
        self.ids().into_iter().for_each(|id| self.network.unregister(NodeId(id)));
    }
}

impl Cluster {
    /// Nodes on empty disks, none of which runs yet.
    pub fn new(plan: Plan) -> Arc<Self> {
        let mut random = Random::new(plan.seed ^ 0x0c10_57e4);
        let network = SimNetwork::new(random.bits());
        network.set_delay(plan.delay.clone());
        network.set_drop_probability(plan.drop_probability);
        network.set_reordering(plan.reorder);
        let mut stores = BTreeMap::new();
        for id in 1..=plan.nodes {
            let [clock, true_clock] = [1_800_000_000_000; 2].map(SimClock::new);
            let apart = plan.walls_differ_ms();
            clock.jump((random.bits() % (2 * apart + 1)) as i64 - apart as i64);
            let (shard_disk, control_disk, files) = blank_disks(&mut random, plan.bug);
            let store = Store {
                store_id: u128::from(random.bits()) << 64 | u128::from(id),
                shard_disk,
                control_disk,
                files,
                founders: Arc::default(),
                directory: Arc::default(),
                build: plan.first_build,
                reads: None,
                clock,
                true_clock,
                incarnation: 0,
                lives: 0,
            };
            stores.insert(id, store);
        }
        Arc::new(Cluster {
            plan,
            network,
            dialer: Arc::default(),
            stores: Mutex::new(stores),
            lives: Mutex::default(),
            metrics: Mutex::default(),
            lost: Mutex::default(),
        })
    }

    pub fn ids(&self) -> Vec<u64> {
        (1..=self.plan.nodes).collect()
    }

    pub fn others(&self, of: u64) -> Vec<u64> {
        (1..=self.plan.nodes).filter(|id| *id != of).collect()
    }

    pub fn isolate(&self, id: u64) {
        let others: Vec<NodeId> = self.others(id).into_iter().map(NodeId).collect();
        self.network.partition(&[&[NodeId(id)], &others]);
    }

    /// The node hears nobody, while all hear it.
    pub fn deafen(&self, id: u64) {
        self.others(id).into_iter().for_each(|other| self.network.cut(NodeId(other), NodeId(id)));
    }

    pub fn process(&self, id: u64) -> SimProcess {
        self.life(id).expect("it runs").process.clone()
    }

    /// As an upgrade that is interrupted after it has reached this node.
    pub async fn raise_directory(&self, id: u64, to: Level) {
        let directory = Arc::clone(&self.stores.lock()[&id].directory);
        directory.raise(to).await.unwrap();
    }

    /// The node runs a build of this level from its next start on, if its directory allows it.
    pub fn install(&self, id: u64, build: Level) {
        self.stores.lock().get_mut(&id).expect("a node of this cluster").build = build;
    }

    /// Forms the cluster as an old release did. The running builds lack the floor, so they would never form it.
    pub async fn form_at(&self, level: Level) {
        let saved = || self.stores.lock()[&1].founders.load().unwrap();
        until("the founders are known", || saved().is_some()).await;
        let (founders, settings) = (saved().unwrap(), self.config(1).cluster);
        let form = Form {
            cluster_id: founders.cluster_id(),
            founders: founders.members().to_vec(),
            nodes_min: settings.expected_nodes,
            shards: settings.first_shards(),
            replicas: settings.replicas,
            bytes_max: settings.shard_bytes(),
            reads: settings.linearizable_reads,
            on_majority_loss: defaults::on_majority_loss(level, self.plan.durable),
            pop_delivery: defaults::pop_delivery(level),
            seed: self.plan.seed,
            eviction: settings.eviction_config(0, level),
            level,
        };
        self.propose(ClusterCommand::Form(form)).await;
    }

    /// Has the controller apply a command, without the checks of an operator's order.
    pub async fn propose(&self, command: ClusterCommand) {
        let life = self.life(1).expect("it runs");
        let controller = life.node.lock().as_ref().expect("it runs").controller().clone();
        let reply = controller.propose(&command, now() + Duration::from_secs(60)).await;
        assert!(matches!(reply, Ok(ClusterReply::Done { .. })), "{reply:?}");
    }

    /// Sets the node's kind of reads in its configuration, and like `CONFIG SET` if it runs.
    pub fn set_reads(&self, id: u64, reads: LinearizableReads) {
        self.stores.lock().get_mut(&id).expect("a node of this cluster").reads = Some(reads);
        if let Some(life) = self.life(id) {
            life.service.set_linearizable_reads(reads);
        }
    }

    /// Starts a node on what its last life left.
    pub async fn start(&self, id: u64) {
        let (environment, files_dead) = self.environment(id);
        let (metrics, build) = (Arc::clone(&environment.metrics), environment.level_max);
        let (process, config) = (SimProcess::default(), self.config(id));
        let node = process.task("start", Node::start(&config, environment)).await;
        let node = node.expect("a node starts");
        self.metrics.lock().push(Arc::clone(&metrics));
        let handler =
            Arc::new(LifeHandler { build, handler: node.handler(), process: process.clone() });
        self.network.register(NodeId(id), handler.clone());
        let service = node.service().clone();
        let life = Life {
            id,
            service,
            process,
            metrics,
            handler,
            dead: CancellationToken::new(),
            files_dead,
            node: Mutex::new(Some(node)),
        };
        assert!(self.lives.lock().insert(id, Arc::new(life)).is_none(), "n{id} runs already");
    }

    /// Makes the node a Sentinel until it crashes.
    pub fn start_sentinel(&self, id: u64) {
        let (life, config) = (self.life(id).expect("it runs"), self.config(id));
        let node = life.node.lock();
        let node = node.as_ref().expect("it runs");
        let (monitor, metrics) = (node.sentinel_monitor(&config, None), Arc::clone(node.metrics()));
        let run =
            run_sentinel(monitor, life.service.clone(), NodeId(id), metrics, life.dead.clone());
        drop(task::spawn("sentinel monitor", run));
    }

    fn environment(&self, id: u64) -> (Environment, Arc<AtomicBool>) {
        let mut stores = self.stores.lock();
        let store = stores.get_mut(&id).expect("a node of this cluster");
        // As a real build, an older one does not start on a raised directory.
        store.build = store.build.max(store.directory.level());
        store.incarnation += 1;
        store.lives += 1;
        let files_dead = Arc::new(AtomicBool::new(false));
        let disk = LifeFiles { files: Arc::clone(&store.files), dead: Arc::clone(&files_dead) };
        let metrics = Metrics::new();
        let health = StorageHealth::new(Arc::clone(&metrics), false);
        let slot = |name, disk: &Arc<SimDisk>, flush| {
            let (engine, disk) = (SimWal::new(Arc::clone(disk), flush), Arc::clone(disk));
            let again = move || Ok(SimWal::open_on(&disk, flush)? as Arc<dyn Wal>);
            WalSlot::new(name, engine, &health, Box::new(again))
        };
        let control_wal = slot("controller", &store.control_disk, Duration::from_millis(1));
        let shard_wal = self.plan.durable.then(|| slot("wal", &store.shard_disk, self.plan.flush));
        let storage = Arc::new(NodeStorage {
            disk: Arc::new(disk),
            data_dir: PathBuf::from("/data"),
            reserve_bytes: RESERVE_BYTES,
            control_wal,
            shard_wal,
            identity: None,
            health: Arc::clone(&health),
            set_aside_replicas_max: 64,
        });
        let mut random = Random::new(self.plan.seed ^ (id << 40) ^ (store.lives << 20));
        let environment = Environment {
            transport: self.network.transport(NodeId(id)),
            dialer: self.dialer.clone(),
            clock: store.clock.clone(),
            storage,
            founders: store.founders.clone(),
            level_max: store.build,
            directory: store.directory.clone(),
            store_id: store.store_id,
            incarnation: store.incarnation,
            seed: self.plan.seed,
            session_seed: u128::from(random.bits()) << 64 | u128::from(random.bits()),
            metrics,
            memory: pressure::memory_gauge(&self.plan, id),
        };
        (environment, files_dead)
    }

    fn config(&self, id: u64) -> Config {
        let own_reads = self.stores.lock()[&id].reads;
        let mut config = Config {
            durability: if self.plan.durable {
                config::Durability::Wal
            } else {
                config::Durability::Memory
            },
            node: config::Node { id, zone: format!("z{id}"), ..config::Node::default() },
            advertise: Addresses {
                peer: format!("n{id}"),
                grpc: format!("n{id}:grpc"),
                http: format!("n{id}:http"),
                ..Addresses::default()
            },
            cluster: controller::Cluster {
                seeds: (1..=self.plan.founders()).map(|id| format!("n{id}")).collect(),
                expected_nodes: self.plan.founders() as u16,
                shards: self.plan.shards,
                replicas: self.plan.founders().min(self.plan.replicas) as u16,
                shard_size_max: self.plan.shard_bytes,
                linearizable_reads: own_reads.unwrap_or(self.plan.reads),
                sets_reads: own_reads.is_some(),
                // The default is left unnamed, so that a cluster can form at an older level.
                eviction: Some(self.plan.eviction).filter(|policy| !policy.spares_kept_keys()),
                on_majority_loss: self.plan.on_majority_loss,
                ..controller::Cluster::default()
            },
            raft: RaftSettings {
                snapshot_log_size: self.plan.snapshot_log_size,
                feed_ring_size: self.plan.feed_ring_size,
                ..RaftSettings::default()
            },
            ..Config::default()
        };
        // No exporter runs: `spans` takes them.
        config.tracing.endpoint = "simulated".to_owned();
        config.tracing.sample_ratio = raftcache_base::trace::Ratio::percent(5);
        config.memory.verify_every = Duration::from_secs(10);
        if let Some(writes_max) = self.plan.script_writes_max {
            config.limits.script_writes_max = writes_max;
        }
        if self.plan.maxmemory > 0 {
            pressure::configure(&mut config, &self.plan);
        }
        if self.plan.tier {
            crate::tiered::configure(&mut config, self.plan.seed);
        }
        config
    }

    /// The node loses power: nothing it does from now on reaches a peer, a disk or a client.
    pub fn crash(&self, id: u64) {
        let Some(life) = self.lives.lock().remove(&id) else { return };
        life.dead.cancel();
        self.network.unregister(NodeId(id));
        life.files_dead.store(true, Ordering::SeqCst);
        {
            let stores = self.stores.lock();
            let store = &stores[&id];
            store.shard_disk.crash();
            store.control_disk.crash();
            store.files.crash();
        }
        if !self.plan.durable {
            self.lost.lock().insert(id);
        }
        // What is left is a ghost without hands; it is told to end so that it costs nothing.
        let ghost = life.node.lock().take().expect("a life ends once");
        drop(task::spawn("ghost", ghost.stop()));
    }

    /// Crashes the nodes together, and starts them again.
    pub async fn restart(&self, ids: &[u64]) {
        ids.iter().for_each(|id| self.crash(*id));
        for id in ids {
            self.start(*id).await;
        }
    }

    /// The node's shard logs are gone, as after damage, and it notices that at its next start.
    pub fn lose_logs(&self, id: u64) {
        assert!(self.life(id).is_none(), "only of a node that is down");
        self.stores.lock()[&id].shard_disk.wipe();
    }

    /// Test of the tests: the node's shard logs, and its memory of having had any, are gone.
    pub fn wipe_logs(&self, id: u64) {
        assert!(self.life(id).is_none(), "only of a node that is down");
        let mut stores = self.stores.lock();
        let store = stores.get_mut(&id).expect("a node of this cluster");
        store.shard_disk.wipe();
        store.files = SimFiles::new(self.plan.seed);
    }

    /// The disks of a node are replaced by blank ones, and everything that it knew is gone.
    pub fn replace_disks(&self, id: u64, random: &mut Random) {
        assert!(self.life(id).is_none(), "only of a node that is down");
        let mut stores = self.stores.lock();
        let store = stores.get_mut(&id).expect("a node of this cluster");
        (store.shard_disk, store.control_disk, store.files) = blank_disks(random, self.plan.bug);
        store.store_id = u128::from(random.bits()) << 64 | u128::from(id);
        (store.founders, store.directory, store.incarnation) = (Arc::default(), Arc::default(), 0);
        drop(stores);
        self.lost.lock().insert(id);
    }

    pub fn files(&self, id: u64) -> Arc<SimFiles> {
        Arc::clone(&self.stores.lock()[&id].files)
    }

    /// Changes the bytes of each snapshot of a shard on a node's disk.
    pub fn damage_snapshots(&self, id: u64, change: fn(&mut Vec<u8>)) {
        let files = self.files(id);
        let mut snapshots = files.paths();
        snapshots.retain(|path| path.starts_with(SNAPSHOTS));
        assert!(!snapshots.is_empty(), "n{id} has no snapshot");
        snapshots.iter().for_each(|path| files.corrupt(path, change).unwrap());
    }

    /// What the shards' logs and snapshots of a node hold now.
    pub fn backup(&self, id: u64) -> Backup {
        let stores = self.stores.lock();
        let store = &stores[&id];
        (store.shard_disk.copy(), store.files.backup(Path::new(SNAPSHOTS)))
    }

    /// An operator puts an older copy of them back. The controller's log stays.
    pub fn restore(&self, id: u64, backup: &Backup) {
        assert!(self.life(id).is_none(), "only of a node that is down");
        let stores = self.stores.lock();
        let store = &stores[&id];
        store.shard_disk.restore(backup.0.clone());
        store.files.restore(&backup.1);
        drop(stores);
        self.lost.lock().insert(id);
    }

    /// Every group begins again: no replica is lost any more.
    pub fn all_begin_again(&self) {
        self.lost.lock().clear();
    }

    /// Nodes that lost their replicas of shards and have not all of them again.
    pub fn lost(&self) -> BTreeSet<u64> {
        let statuses = self.statuses();
        let mut lost = self.lost.lock();
        lost.retain(|id| !statuses.iter().any(|status| status.node.0 == *id && status.ready));
        lost.clone()
    }

    /// The node's disk answers every change with this error from now on; `None` ends it.
    pub fn set_disk(&self, id: u64, failing: Option<std::io::ErrorKind>) {
        let stores = self.stores.lock();
        let store = &stores[&id];
        store.shard_disk.set_failing(failing);
        store.control_disk.set_failing(failing);
        store.files.set_failing(failing);
    }

    /// See `SimDisk::set_slowdown`.
    pub fn slow_disk(&self, id: u64, slowdown: Duration) {
        let stores = self.stores.lock();
        stores[&id].shard_disk.set_slowdown(slowdown);
        stores[&id].control_disk.set_slowdown(slowdown);
    }

    pub fn shard_disks(&self) -> Vec<Arc<SimDisk>> {
        self.stores.lock().values().map(|store| Arc::clone(&store.shard_disk)).collect()
    }

    /// Room left on the node's disk; `None` is not known.
    pub fn set_free_bytes(&self, id: u64, bytes: Option<u64>) {
        self.stores.lock()[&id].files.set_free_bytes(bytes);
    }

    pub fn jump_clock(&self, id: u64, delta_ms: i64) {
        self.stores.lock()[&id].clock.jump(delta_ms);
    }

    /// Whether most wall clocks agree, with a margin for the nodes' measurements.
    pub fn has_wall_time(&self) -> bool {
        let mut walls = Vec::from_iter(self.stores.lock().values().map(|of| of.clock.wall_ms()));
        walls.sort_unstable();
        walls.windows(walls.len() / 2 + 1).any(|most| most[most.len() - 1] - most[0] < 450)
    }

    /// Steps all wall clocks to the true time. Jumps and wrong rates leave them apart.
    pub fn align_clocks(&self) {
        for store in self.stores.lock().values() {
            store.clock.jump((store.true_clock.wall_us() - store.clock.wall_us()) / 1_000);
        }
    }

    pub fn set_clock_rate(&self, id: u64, rate_ppm: u64) {
        self.stores.lock()[&id].clock.set_rate(rate_ppm);
    }

    pub fn life(&self, id: u64) -> Option<Arc<Life>> {
        self.lives.lock().get(&id).cloned()
    }

    pub fn running(&self) -> Vec<u64> {
        self.lives.lock().keys().copied().collect()
    }

    pub fn statuses(&self) -> Vec<NodeStatus> {
        let lives: Vec<_> = self.lives.lock().values().cloned().collect();
        lives.iter().map(|life| life.service.status()).collect()
    }

    /// The replicas of all running nodes.
    pub fn replicas(&self) -> Vec<ReplicaStatus> {
        self.statuses().into_iter().flat_map(|status| status.replicas).collect()
    }

    /// The shard groups of all running nodes: node and group, in order.
    pub fn groups(&self) -> Vec<(u64, ShardGroup)> {
        let lives: Vec<_> = self.lives.lock().values().cloned().collect();
        let groups = |life: &Arc<Life>| {
            let id = life.id;
            life.service.registry().all().into_iter().map(move |(_, group)| (id, group))
        };
        lives.iter().flat_map(groups).collect()
    }

    /// Has every group write something of no consequence.
    pub async fn tick_everywhere(&self) {
        for (_, group) in self.groups() {
            if group.replica().is_leader() {
                let tick = Write { request_id: None, command: Command::Tick };
                // A leader that is none any more writes nothing; another one does next time.
                drop(group.write(vec![tick], now() + Duration::from_secs(1)).await);
            }
        }
    }

    /// Who leads the group of a key with the highest term, as the nodes believe. Nobody while slots move.
    pub fn leading(&self, key: &[u8]) -> Leading {
        let table = self.table().filter(|table| table.migrations.is_empty())?;
        let lives: Vec<_> = self.lives.lock().values().cloned().collect();
        // By the newest table: a node that is cut off may still lead the shard that the key has left.
        let shard = table.owner(slot_of(key))?;
        let leader = |life: &Arc<Life>| {
            let group = life.service.registry().get(GroupId::of_shard(shard))?;
            let leader = group.replica().leader().filter(|_| group.replica().is_leader())?;
            Some((leader.term, life.id, table.last_migration))
        };
        lives.iter().filter_map(leader).max()
    }

    /// The newest that any running node knows.
    pub fn table(&self) -> Option<Arc<RoutingTable>> {
        let lives: Vec<_> = self.lives.lock().values().cloned().collect();
        lives.iter().map(|life| life.service.table()).max_by_key(|table| table.epoch)
    }

    /// The node that leads a group, as the nodes believe.
    pub fn leader_of(&self, group: GroupId) -> Option<u64> {
        let replicas = self.statuses().into_iter().flat_map(|status| {
            let node = status.node.0;
            status.replicas.into_iter().map(move |replica| (node, replica))
        });
        let leads = replicas.filter(|(_, r)| r.group == group && r.role == "leader");
        leads.max_by_key(|(_, replica)| replica.term).map(|(node, _)| node)
    }

    /// Slots that are on their way to another shard, or are to go there.
    pub fn slots_left(&self) -> usize {
        let moves = |table: Arc<RoutingTable>| {
            let migrations = table.migrations.values();
            let moving: usize = migrations.map(|migration| migration.slots.len()).sum();
            table.slots_to_move().max(moving)
        };
        self.table().map_or(0, moves)
    }

    fn placements(&self) -> Vec<ShardPlacement> {
        self.table().map_or_else(Vec::new, |table| table.shards.values().cloned().collect())
    }

    /// Generation of each shard, as the node with the newest table knows it.
    pub fn generations(&self) -> BTreeMap<ShardId, Generation> {
        let table = self.table();
        let shards = table.iter().flat_map(|table| &table.shards);
        shards.map(|(shard, placement)| (*shard, placement.generation)).collect()
    }

    /// Replicas that are on their way to another node.
    pub fn moving(&self) -> usize {
        let lives: Vec<_> = self.lives.lock().values().cloned().collect();
        let controller =
            lives.iter().any(|life| life.service.table().controller_replacing.is_some());
        let shards = self.placements();
        shards.iter().filter(|shard| shard.replacing.is_some()).count() + usize::from(controller)
    }

    /// Whether a replica was replaced since the shards' present generations began.
    pub fn has_replaced(&self) -> bool {
        self.placements().iter().any(|shard| shard.initialized || shard.replacing.is_some())
    }

    /// Terms of all groups, added up: each is an election, or an attempt at one.
    pub fn terms(&self) -> u64 {
        let mut terms: BTreeMap<GroupId, u64> = BTreeMap::new();
        for replica in self.replicas() {
            let term = terms.entry(replica.group).or_default();
            *term = replica.term.max(*term);
        }
        terms.values().sum()
    }

    /// INV-3 at run time: replicas that differed from their leader, over all lives.
    pub fn digest_mismatches(&self) -> u64 {
        self.counted(|metrics| metrics.of::<RaftMetrics>().digest_mismatches.get())
    }

    /// The sum of a counter over all lives of all nodes.
    pub fn counted(&self, counter: impl Fn(&Metrics) -> u64) -> u64 {
        self.metrics.lock().iter().map(|metrics| counter(metrics)).sum()
    }

    pub fn mitigations(&self, strategy: &str) -> u64 {
        let all = self.metrics.lock();
        let counters =
            all.iter().map(|metrics| &metrics.of::<ServiceMetrics>().hot_key_mitigations);
        counters.map(|counter| counter.with_label_values(&[strategy]).get()).sum()
    }
}
