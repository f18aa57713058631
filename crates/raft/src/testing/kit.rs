//! A group of three over the simulated network. Its disks and clocks are simulated too, unless [`Options`] names real ones.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, SystemClock, now};
use raftcache_base::runtime::sim_clock::SimClock;
use raftcache_base::runtime::task;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::sim::SimNetwork;
use raftcache_base::transport::{FrameKind, Handler, PeerRefusal, SharedTransport};
use raftcache_core::codec::forward::{Deferred, Operations, Request, Response, Results};
use raftcache_core::shard::machine::MachineConfig;
use raftcache_core::types::Level;
use raftcache_core::types::slot_set::SlotSet;
use raftcache_core::types::{
    Answer, Command, Condition, Consistency, Error, Expiry, Get, GroupId, LogKey, NodeId, Query,
    ReplicaId, Set, Value, ValueKind, Write,
};
use raftcache_storage::disk::RealDisk;
use raftcache_storage::fatal_entries::FatalEntries;
use raftcache_storage::health::Reporter;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::sim_files::SimFiles;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::tier::{ScratchLog, TierSettings, ValueLog};
use raftcache_storage::wal::Wal;
use raftcache_storage::wal::sim_wal::{SimDisk, SimWal};
use tokio_util::sync::CancellationToken;

pub use super::wire::{Calls, Tapped, Wire, WiredTransport};
use crate::election::heartbeat::Heartbeats;
use crate::log::spill::LogTier;
use crate::long_work::LongWork;
use crate::metrics::RaftMetrics;
use crate::replica::{ReplicaDeps, StartError};
use crate::replication::lost_replicas::LostReplicas;
use crate::replication::send_rate::SendRate;
use crate::settings::RaftSettings;
use crate::shard_group::ShardGroup;
use crate::tier::residency::Residency;

pub const GROUP: GroupId = GroupId(1);
/// The first members.
pub const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// What all walls show at first.
pub const WALL_MS: u64 = 1_800_000_000_000;

#[derive(Clone)]
pub struct NodeHandler {
    pub group: Arc<RwLock<Option<ShardGroup>>>,
    pub clock: Arc<ClusterClock>,
    pub further: Arc<RwLock<BTreeMap<GroupId, ShardGroup>>>,
}

impl Handler for NodeHandler {
    fn handle(
        &self,
        from: NodeId,
        id: GroupId,
        kind: FrameKind,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, PeerRefusal>> {
        if kind == FrameKind::Clock {
            let answer = self.clock.answer();
            return Box::pin(async move { Ok(answer) });
        }
        let group = self.further.read().get(&id).cloned().or_else(|| self.group.read().clone());
        Box::pin(async move {
            let group = group.ok_or_else(|| PeerRefusal("no such group".to_owned()))?;
            match kind {
                FrameKind::Forward => serve_reads(&group, payload).await,
                FrameKind::CrossShard => {
                    crate::cross_shard::serve(Some(group), GROUP, payload).await
                }
                _ => group.replica().handle(from, kind, payload).await,
            }
        })
    }
}

/// Serves forwarded reads as the service does.
async fn serve_reads(group: &ShardGroup, payload: Bytes) -> Result<Bytes, PeerRefusal> {
    let Request { epoch, operations, .. } = Request::decode(payload).expect("a request");
    let Operations::Reads { consistency, queries } = operations else { panic!("only reads") };
    let results = match group.read(queries, consistency, soon()).await {
        Ok((answers, freshness)) => {
            Results::Reads { answers, freshness, deferred: Deferred::default() }
        }
        Err(error) => Results::Failed(error),
    };
    Ok(Response { epoch, results, times: None, ran: None }.encode())
}

/// What outlives a crash of a node.
#[derive(Clone)]
pub struct Machinery {
    pub disk: Arc<SimDisk>,
    pub files: Arc<SimFiles>,
    pub clock: Arc<SimClock>,
}

#[derive(Clone)]
pub struct Options {
    pub seed: u64,
    pub settings: RaftSettings,
    pub bytes_max: u64,
    pub level: Level,
    /// With a write-ahead log on a simulated disk, so that nodes can restart.
    pub wal: bool,
    /// How long a flush of that disk takes.
    pub flush_delay: Duration,
    /// With a disk tier, and this much memory for values.
    pub tier_memory: Option<u64>,
    /// Whether log entries use that tier too.
    pub spills_log: bool,
    /// Without a tier: the memory for log entries, beyond which they spill to a scratch log.
    pub log_memory: Option<u64>,
    /// Only the replicas run: nodes do not compare clocks, frames pass no [`Wire`], and only a node with a write-ahead
    /// log syncs its snapshots.
    pub bare: bool,
    /// Real snapshot files below this directory, and the machine's clock.
    pub dir: Option<PathBuf>,
    /// A write-ahead log for each of [`NODES`], instead of `wal`.
    pub wals: Vec<Arc<dyn Wal>>,
    /// So many more groups share the nodes. They do not take part in crashes.
    pub further_groups: u32,
}

impl Options {
    pub fn bare(seed: u64, bytes_max: u64) -> Self {
        Options { seed, bytes_max, bare: true, ..Options::default() }
    }

    fn start_group(
        &self,
        group: GroupId,
        node: NodeId,
        ran_before: bool,
        deps: ReplicaDeps,
    ) -> BoxFuture<'static, Result<ShardGroup, StartError>> {
        let machine = MachineConfig {
            bytes_max: self.bytes_max,
            hash_seed: 3,
            versions_from: 0,
            migrations_after: Default::default(),
            owned: SlotSet::all(),
            level: self.level,
        };
        let key = LogKey { group, replica: ReplicaId(node.0) };
        ShardGroup::start(key, node, machine, Default::default(), ran_before, deps)
    }
}

impl Default for Options {
    fn default() -> Self {
        Options {
            seed: 7,
            settings: RaftSettings::default(),
            bytes_max: 1 << 20,
            level: Level::MAX,
            wal: false,
            flush_delay: Duration::from_micros(500),
            tier_memory: None,
            spills_log: true,
            log_memory: None,
            bare: false,
            dir: None,
            wals: Vec::new(),
            further_groups: 0,
        }
    }
}

pub struct Cluster {
    pub options: Options,
    pub network: SimNetwork,
    pub groups: BTreeMap<NodeId, ShardGroup>,
    pub further: BTreeMap<NodeId, Vec<ShardGroup>>,
    pub clocks: BTreeMap<NodeId, Arc<SimClock>>,
    pub nodes: BTreeMap<NodeId, Machinery>,
    pub residencies: BTreeMap<NodeId, Arc<Residency>>,
    /// Frames of each sender.
    pub wires: BTreeMap<NodeId, Wire>,
    pub metrics: Arc<Metrics>,
    /// What the nodes found out, in one list.
    pub lost: LostReplicas,
    /// Used from a node's next start on.
    pub fatal_entries: BTreeMap<NodeId, Arc<FatalEntries>>,
    pub cancel: CancellationToken,
}

impl Cluster {
    pub async fn start(settings: RaftSettings, bytes_max: u64) -> Self {
        Cluster::with(Options { settings, bytes_max, ..Options::default() }).await
    }

    pub async fn with(options: Options) -> Self {
        let seed = options.seed;
        if options.dir.is_none() {
            crate::runtime::seed_thread(seed);
        }
        let mut cluster = Cluster {
            options,
            network: SimNetwork::new(seed),
            groups: BTreeMap::new(),
            further: BTreeMap::new(),
            clocks: BTreeMap::new(),
            nodes: BTreeMap::new(),
            residencies: BTreeMap::new(),
            wires: BTreeMap::new(),
            metrics: Metrics::new(),
            lost: LostReplicas::default(),
            fatal_entries: BTreeMap::new(),
            cancel: CancellationToken::new(),
        };
        for id in 1..=3u64 {
            cluster.join(NodeId(id)).await;
        }
        let members: Vec<_> = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
        for group in [&cluster.groups[&NodeId(1)]].into_iter().chain(&cluster.further[&NodeId(1)]) {
            group.replica().initialize(&members).await.unwrap();
        }
        cluster
    }

    /// Starts a new node, whose replica is no member of the group yet.
    pub async fn join(&mut self, node: NodeId) {
        let (seed, clock) = (self.options.seed ^ node.0, SimClock::new(WALL_MS));
        self.clocks.insert(node, Arc::clone(&clock));
        let (disk, files) = (SimDisk::new(seed), SimFiles::new(seed));
        self.nodes.insert(node, Machinery { disk, files, clock });
        self.wires.insert(node, Wire::default());
        self.start_node(node, false).await.unwrap();
    }

    /// Starts a node on what its disk holds.
    pub async fn start_node(&mut self, node: NodeId, ran_before: bool) -> Result<(), StartError> {
        let machinery = self.nodes[&node].clone();
        let settings = self.options.settings.clone();
        let wal: Option<Arc<dyn Wal>> = if self.options.wal {
            Some(SimWal::new(machinery.disk, self.options.flush_delay))
        } else {
            self.options.wals.get(node.0 as usize - 1).cloned()
        };
        let (clock, files) = match &self.options.dir {
            Some(dir) => (
                ClusterClock::new(Arc::new(SystemClock)),
                SnapshotFiles::new(Arc::new(RealDisk), dir.join(node.to_string())),
            ),
            None => (
                ClusterClock::new(machinery.clock),
                SnapshotFiles::new(machinery.files, "/snapshots"),
            ),
        };
        let mut files = files.unwrap();
        if self.options.bare && wal.is_none() {
            files = files.without_sync();
        }
        let (group, further) = Default::default();
        let handler = NodeHandler { group, further, clock: Arc::clone(&clock) };
        self.network.register(node, Arc::new(handler.clone()));
        let transport = self.connect(node, &clock);
        let interval = settings.heartbeat;
        let residency = self.open_tier(node).await;
        let tier = residency.as_ref().zip(self.options.tier_memory);
        let tier = tier.filter(|_| self.options.spills_log);
        let log_tier = tier.map(|(of, bytes)| LogTier::new(of.log().clone(), bytes / 8, 1 << 30));
        let deps = ReplicaDeps {
            log_tier: log_tier.or(self.open_scratch(node).await),
            residency,
            transport,
            wal,
            files: Arc::new(files),
            storage: Reporter::unwatched(Arc::clone(&self.metrics)),
            lost: self.lost.clone(),
            fatal_entries: self.fatal_entries.get(&node).cloned(),
            clock,
            long_work: LongWork::default(),
            send_rate: SendRate::new(u64::MAX),
            replay: Arc::default(),
            heartbeats: Heartbeats::start(interval, self.cancel.clone()),
            beat: Default::default(),
            settings,
            metrics: Arc::clone(&self.metrics),
        };
        let start = |group| self.options.start_group(group, node, ran_before, deps.clone());
        let group = start(GROUP).await?;
        *handler.group.write() = Some(group.clone());
        for id in (1..=self.options.further_groups).map(|more| GroupId(GROUP.0 + more)) {
            let further = start(id).await?;
            handler.further.write().insert(id, further);
        }
        self.groups.insert(node, group);
        self.further.insert(node, handler.further.read().values().cloned().collect());
        Ok(())
    }

    fn connect(&self, node: NodeId, clock: &Arc<ClusterClock>) -> SharedTransport {
        if self.options.bare {
            return self.network.transport(node);
        }
        let transport =
            WiredTransport { inner: self.network.transport(node), wire: self.wires[&node].clone() };
        let ids: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        // The clocks of a node that crashes end with its network.
        let (peers, all) = (self.network.transport(node), move || ids.clone());
        let metrics = Arc::clone(&self.metrics);
        let run = Arc::clone(clock).run(node, peers, all, metrics, self.cancel.clone());
        drop(task::spawn("clocks", run));
        Arc::new(transport)
    }

    async fn open_scratch(&self, node: NodeId) -> Option<LogTier> {
        let (bytes, disk) = (self.options.log_memory?, self.nodes[&node].files.clone());
        let scratch = ScratchLog::new(disk, "/scratch".into(), self.cancel.clone()).await;
        Some(LogTier::on_scratch(scratch, bytes))
    }

    async fn open_tier(&mut self, node: NodeId) -> Option<Arc<Residency>> {
        let bytes_max = self.options.tier_memory?;
        let settings = TierSettings { dir: "/tier".into(), ..TierSettings::default() };
        let (disk, metrics) =
            (self.nodes[&node].files.clone(), self.metrics.of::<StorageMetrics>().tier.clone());
        let log = ValueLog::open(disk, &settings, metrics.clone(), self.cancel.clone()).await;
        let residency = Residency::start(log.unwrap(), bytes_max, metrics, self.cancel.clone());
        self.residencies.insert(node, Arc::clone(&residency));
        Some(residency)
    }

    /// The node loses power.
    pub async fn crash(&mut self, node: NodeId) {
        self.network.unregister(node);
        self.nodes[&node].disk.crash();
        self.nodes[&node].files.crash();
        if let Some(group) = self.groups.remove(&node) {
            group.shutdown().await;
        }
    }

    pub fn others(&self, node: NodeId) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|n| *n != node).collect()
    }

    /// Cuts a node off from all others.
    pub fn isolate(&self, node: NodeId) {
        self.network.partition(&[&[node], &self.others(node)]);
    }

    /// A leader that a majority acknowledges, among those not in `without`.
    pub async fn leader(&self, without: &[NodeId]) -> (NodeId, ShardGroup) {
        let deadline = now() + Duration::from_secs(60);
        loop {
            for (node, group) in &self.groups {
                if !without.contains(node)
                    && group.replica().is_leader()
                    && group.replica().barrier(now() + Duration::from_secs(2)).await.is_ok()
                {
                    return (*node, group.clone());
                }
            }
            let seed = self.options.seed;
            assert!(now() < deadline, "no leader within a minute (seed {seed})");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until `condition` holds.
    pub async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = now() + Duration::from_secs(60);
        while !condition(self) {
            let seed = self.options.seed;
            assert!(now() < deadline, "not within a minute: {what} (seed {seed})");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn wait_equal(&self) {
        let deadline = now() + Duration::from_secs(60);
        loop {
            let states: Vec<_> = self
                .groups
                .values()
                .map(|g| g.replica().with_applied(|m, _, i| (i, m.digest(), m.recency_digest())))
                .collect();
            if states.windows(2).all(|w| w[0] == w[1]) {
                return;
            }
            let seed = self.options.seed;
            assert!(now() < deadline, "replicas did not become equal: {states:?} (seed {seed})");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until all replicas stand at one index; their digests must then agree (INV-3).
    pub async fn wait_same_index(&self) {
        let deadline = now() + Duration::from_secs(60);
        loop {
            let states: Vec<(u64, u64)> = self
                .groups
                .values()
                .map(|g| g.replica().with_applied(|m, _, index| (index, m.digest())))
                .collect();
            if states.windows(2).all(|w| w[0].0 == w[1].0) {
                assert!(states.windows(2).all(|w| w[0] == w[1]), "INV-3: {states:?}");
                return;
            }
            assert!(now() < deadline, "replicas did not reach one index: {states:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub fn digest_mismatches(&self) -> u64 {
        self.metrics.of::<RaftMetrics>().digest_mismatches.get()
    }

    pub async fn shutdown(&self) {
        for group in self.groups.values() {
            group.shutdown().await;
        }
        self.cancel.cancel();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.cancel.cancel();
    }
}

pub fn set(key: &str, value: &str, expiry: Expiry) -> Write {
    Write {
        request_id: None,
        command: Command::Set(Set::new(
            Bytes::copy_from_slice(key.as_bytes()),
            Value { data: Bytes::copy_from_slice(value.as_bytes()), kind: ValueKind::Text },
            expiry,
            Condition::Always,
        )),
    }
}

pub fn soon() -> Instant {
    now() + Duration::from_secs(5)
}

pub async fn put(group: &ShardGroup, key: &str, value: &str) -> Result<(), Error> {
    group.write(vec![set(key, value, Expiry::Never)], soon()).await.map(|_| ())
}

pub async fn get(
    group: &ShardGroup,
    key: &str,
    consistency: Consistency,
) -> Result<Option<Bytes>, Error> {
    let query = Query::Get(Get { key: Bytes::copy_from_slice(key.as_bytes()) });
    let (answers, _) = group.read(vec![query], consistency, soon()).await?;
    Ok(answers.into_iter().next().and_then(Answer::into_found).map(|f| f.value.data))
}
