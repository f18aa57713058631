//! A node's handle to the controller, and the state that the other files of this module share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use raftcache_base::auth::KnownUsers;
use raftcache_base::runtime::clock::{Instant, SharedClock};
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_base::runtime::watch;
use raftcache_base::transport::{self, FrameKind, SharedTransport};
use raftcache_core::cluster::machine::{Founder, Recover};
use raftcache_core::cluster::table::{NodeInfo, RoutingTable};
use raftcache_core::types::{
    Error, GroupId, Level, NodeId, Reason, ReplicaId, RoutingEpoch, ShardId,
};
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_service::GatherAdvice;
use raftcache_storage::directory_level::DirectoryLevel;
use tokio::sync::{Notify, RwLock, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::formation::founders::{Founders, FoundersStore, saved_recovery};
use crate::formation::join_state::JoinState;
use crate::formation::{Formation, FormationStep};
use crate::host::ControllerHost;
use crate::settings::Cluster;
use crate::timing::WARN_EVERY;

/// Attempts for each node with a controller replica before other nodes are tried.
const ATTEMPTS_PER_REPLICA: usize = 3;
/// Commands for scripts or users that the leader has logged and not yet applied. Others wait behind no more than these.
const SCRIPT_WRITES_MAX: usize = 4;
/// Reads of scripts that the leader confirms at a time.
const SCRIPT_READS_MAX: usize = 32;

/// Who this node is and how its cluster should be formed.
#[derive(Clone, Debug)]
pub struct ControllerSettings {
    pub node: NodeId,
    /// The node's store id, addresses and zone. The store id must change when any of its logs is lost.
    pub info: NodeInfo,
    /// See `Cluster::shard_memory`.
    pub shard_memory: u64,
    /// The logs of the node's shards are on disk.
    pub is_durable: bool,
    /// The node's restart count: it grows with every start.
    pub incarnation: u64,
    /// Shard replicas that ran here in earlier incarnations and whose logs are gone.
    pub lost: Vec<ReplicaId>,
    pub cluster: Cluster,
    /// Random: a new cluster draws its hash seeds from it.
    pub seed: u64,
    /// Highest id of a replica that ever ran here. Tables of an abandoned controller have an older lineage.
    pub last_replica: ReplicaId,
    /// The highest level of the node's build.
    pub level_max: Level,
    pub directory: Arc<dyn DirectoryLevel>,
    /// For timestamps shown to operators. No decision depends on it.
    pub clock: SharedClock,
    pub users: Arc<KnownUsers>,
}

/// A node's handle to the controller. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) settings: ControllerSettings,
    pub(crate) transport: SharedTransport,
    pub(crate) host: Arc<dyn ControllerHost>,
    pub(crate) founders: Arc<dyn FoundersStore>,
    pub(crate) cancel: CancellationToken,
    /// Held briefly, never across an await.
    pub(crate) formation: Mutex<Formation>,
    /// Held while the founders are saved: one small file, written once for each data directory.
    pub(crate) saving: Mutex<()>,
    /// Wakes formation when a peer's hello arrives.
    pub(crate) hello_received: Notify,
    pub(crate) replica: watch::Sender<Option<ControllerGroup>>,
    pub(crate) table: watch::Sender<Arc<RoutingTable>>,
    pub(crate) join_state: watch::Sender<JoinState>,
    /// The newest epoch that a peer reported, and that peer.
    pub(crate) peer_epoch: watch::Sender<(RoutingEpoch, NodeId)>,
    /// The last known leader of the controller.
    pub(crate) leader_hint: watch::Sender<Option<NodeId>>,
    /// Set once the founders are saved.
    pub(crate) cluster_id: OnceLock<u128>,
    /// True once every seed was sent a hello after the founders were saved.
    pub(crate) greeted: watch::Sender<bool>,
    /// Notified when the cluster counts this running node as silent.
    pub(crate) register_again: Notify,
    /// The command that forces a new controller on this node, while that recovery is in progress.
    pub(crate) recovery: watch::Sender<Option<Arc<Recover>>>,
    /// Peer addresses of the nodes that sent a hello in this incarnation. Held briefly. Lock order: after `formation`.
    pub(crate) peer_addresses: Mutex<BTreeMap<NodeId, String>>,
    /// Limits the warnings about nodes of other clusters.
    pub(crate) foreign_warnings: LogLimit<NodeId>,
    /// Serializes the orders that create shards.
    pub(crate) shard_orders: ShardOrders,
    /// From the last reading of the load, if this node leads. Held for a copy.
    pub(crate) gather_advice: Mutex<Option<GatherAdvice>>,
    /// Since when fetching the routing table fails, and why. Held briefly.
    pub(crate) fetch_failure: Mutex<Option<(Instant, String)>>,
    /// When last asked, every node had the highest level of this build.
    pub(crate) all_upgraded: AtomicBool,
    /// Why the last attempt to raise the cluster to the floor failed. Held briefly.
    pub(crate) floor_obstacle: Mutex<Option<String>>,
    /// See `Controller::has_older_builds`. True until the nodes were asked.
    pub(crate) has_older_builds: AtomicBool,
    /// On the leader: `SCRIPT_WRITES_MAX` permits. Few callers wait, because each node bounds its own calls.
    pub(crate) script_writes: Semaphore,
    /// On the leader: `SCRIPT_READS_MAX` permits.
    pub(crate) script_reads: Semaphore,
    /// Held while this node reads, changes and proposes users, so tokio's.
    pub(crate) user_change: tokio::sync::Mutex<()>,
    /// Since this node registered, there was a moment when it had no users to import.
    pub(crate) has_imported: AtomicBool,
    /// See `NodeMemory::pressure`.
    pub(crate) memory_pressure: watch::Sender<u8>,
}

/// The set of shards that a node read before it sends an order (see `shard_orders`).
#[derive(Debug)]
pub(crate) struct ShardsRead {
    pub(crate) shards: BTreeSet<ShardId>,
    pub(crate) at: Instant,
}

/// The locks are tokio's: both are held while a proposal is in flight.
#[derive(Debug, Default)]
pub(crate) struct ShardOrders {
    /// Held while this node runs an order: the leader keeps only one read for each node.
    pub(crate) in_progress: tokio::sync::Mutex<()>,
    /// On the leader. Shared by migrations and registrations, exclusive for proposals that depend on the shards or nodes.
    pub(crate) reads: RwLock<BTreeMap<NodeId, ShardsRead>>,
}

impl Controller {
    /// Loads the node's saved state. Nothing runs before `Controller::run`.
    ///
    /// # Errors
    /// The saved founders cannot be read.
    pub fn open(
        settings: ControllerSettings,
        transport: SharedTransport,
        host: Arc<dyn ControllerHost>,
        founders: Arc<dyn FoundersStore>,
        cancel: CancellationToken,
    ) -> std::io::Result<Self> {
        let me = Founder { node: settings.node, store_id: settings.info.store_id };
        let (cluster, saved) = (&settings.cluster, founders.load()?);
        let formation = Formation::new(me, cluster.seeds.clone(), cluster.expected(), saved);
        let recovery = saved_recovery(founders.as_ref())?;
        let forming = JoinState::Forming { waiting_for: "start".to_owned() };
        let inner = Inner {
            transport,
            host,
            founders,
            cancel,
            formation: Mutex::new(formation),
            saving: Mutex::new(()),
            hello_received: Notify::new(),
            replica: watch::Sender::new(None),
            table: watch::Sender::new(Arc::new(RoutingTable::default())),
            join_state: watch::Sender::new(forming),
            peer_epoch: watch::Sender::new((RoutingEpoch(0), settings.node)),
            leader_hint: watch::Sender::new(None),
            cluster_id: OnceLock::new(),
            greeted: watch::Sender::new(false),
            register_again: Notify::new(),
            recovery: watch::Sender::new(recovery),
            peer_addresses: Mutex::default(),
            foreign_warnings: LogLimit::new(WARN_EVERY),
            shard_orders: ShardOrders::default(),
            gather_advice: Mutex::default(),
            fetch_failure: Mutex::default(),
            all_upgraded: AtomicBool::new(false),
            floor_obstacle: Mutex::default(),
            has_older_builds: AtomicBool::new(true),
            script_writes: Semaphore::new(SCRIPT_WRITES_MAX),
            script_reads: Semaphore::new(SCRIPT_READS_MAX),
            user_change: tokio::sync::Mutex::default(),
            has_imported: AtomicBool::new(false),
            memory_pressure: watch::Sender::new(0),
            settings,
        };
        let controller = Controller { inner: Arc::new(inner) };
        controller.publish_cluster_id();
        Ok(controller)
    }

    /// Publishes the cluster id once the founders are saved. The id never changes afterwards.
    fn publish_cluster_id(&self) {
        let settled = self.inner.formation.lock().settled().map(Founders::cluster_id);
        if let Some(id) = settled {
            let known = *self.inner.cluster_id.get_or_init(|| id);
            assert_eq!(known, id, "a node belongs to one cluster");
            self.inner.transport.set_cluster(id);
        }
    }

    /// Saves the founders that this node chose or received, if any. The node announces them or votes only afterwards.
    /// Returns false if they are not saved yet. Without `decide` only received founders count: the node chooses at the end of a
    /// round, on fresh answers.
    pub(crate) fn adopt(&self, decide: bool) -> bool {
        let _saving = self.inner.saving.lock();
        let next_step = self.inner.formation.lock().next_step();
        let founders = match next_step {
            FormationStep::Adopt(founders) => founders,
            FormationStep::Found(founders) if decide => founders,
            _ => return true,
        };
        // A node that joins imports no users. That is saved first, or its next start would take its settings for a
        // member's changed ones.
        let store_id = self.inner.settings.info.store_id;
        let is_founder = founders.get(self.node()).is_some_and(|it| it.store_id == store_id);
        if !is_founder && !self.users().skip_import() {
            let waiting_for = "the file `users` to be saved".to_owned();
            self.set_join_state(JoinState::Forming { waiting_for });
            return false;
        }
        match self.inner.founders.save(&founders) {
            Ok(()) => {
                let nodes: Vec<u64> = founders.members().iter().map(|node| node.node.0).collect();
                let cluster = format!("{:032x}", founders.cluster_id());
                tracing::info!(cluster, founders = ?nodes, "the cluster is known");
                self.inner.formation.lock().settle(founders);
                self.publish_cluster_id();
                true
            }
            Err(error) => {
                let waiting_for = format!("the founders to be saved: {error}");
                tracing::warn!(%error, "cannot save the founders");
                self.set_join_state(JoinState::Forming { waiting_for });
                false
            }
        }
    }

    pub(crate) fn set_join_state(&self, join_state: JoinState) {
        self.inner.join_state.send_if_modified(|now| {
            // A failure is final.
            let changed = !now.is_final() && *now != join_state;
            if changed {
                // `log_waits` logs what the node waits for.
                match &join_state {
                    JoinState::Registered { epoch } => {
                        tracing::info!(epoch = epoch.0, "registered with the cluster");
                    }
                    JoinState::StoreLost { known, why } => {
                        let known = format!("{known:032x}");
                        tracing::error!(
                            known,
                            why,
                            "the cluster knows this node with another store"
                        );
                    }
                    join_state => tracing::debug!(?join_state, "not registered"),
                }
                *now = join_state;
            }
            changed
        });
    }

    pub(crate) fn fail(&self, problem: String) {
        tracing::error!(problem, "this node cannot take part in its cluster");
        self.set_join_state(JoinState::Failed { problem });
    }

    pub(crate) fn refuse(&self, problem: String) {
        tracing::error!(problem, "this node can never join its cluster");
        self.set_join_state(JoinState::Refused { problem });
    }

    /// The cluster this node belongs to; 0 while it knows none.
    pub fn cluster_id(&self) -> u128 {
        self.inner.cluster_id.get().copied().unwrap_or(0)
    }

    /// The newest routing table that this node has.
    pub fn table(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.inner.table.subscribe()
    }

    /// How far this node has joined its cluster.
    pub fn join_state(&self) -> watch::Receiver<JoinState> {
        self.inner.join_state.subscribe()
    }

    /// The controller's replica on this node, if it holds one and it runs.
    pub fn replica(&self) -> Option<ControllerGroup> {
        self.inner.replica.borrow().clone()
    }

    /// Records an epoch that a peer reported. If it is newer than the local one, the table is fetched from that peer.
    pub fn saw_epoch(&self, from: NodeId, epoch: RoutingEpoch) {
        if epoch > self.inner.table.borrow().epoch {
            self.inner.peer_epoch.send_if_modified(|peer_epoch| {
                let newer = epoch > peer_epoch.0;
                if newer {
                    *peer_epoch = (epoch, from);
                }
                newer
            });
        }
    }

    /// A node with a controller replica, a different one each turn. Without a routing table, any node that may have
    /// one: a founder, or a node that sent a hello.
    pub(crate) fn some_peer(&self, turn: usize) -> Option<NodeId> {
        let mut nodes: Vec<NodeId> =
            self.inner.table.borrow().controller.iter().map(|replica| replica.node).collect();
        if nodes.is_empty() {
            let formation = self.inner.formation.lock();
            let founders = formation.settled().map(|founders| founders.members());
            let founders = founders.unwrap_or_default().iter().map(|founder| founder.node);
            let peer_addresses = self.inner.peer_addresses.lock();
            nodes = founders
                .chain(peer_addresses.keys().copied())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
        }
        if turn >= ATTEMPTS_PER_REPLICA * nodes.len() {
            // Those nodes may be gone, and the table may be stale.
            let others = self.inner.table.borrow().nodes.keys().copied().collect::<Vec<_>>();
            nodes
                .extend(others.into_iter().chain(self.inner.peer_addresses.lock().keys().copied()));
        }
        nodes.retain(|node| *node != self.node());
        nodes.get(turn.checked_rem(nodes.len())?).copied()
    }

    /// Whether the node is this one, or this one has a connection to it.
    pub(crate) fn is_connected(&self, node: NodeId) -> bool {
        node == self.node() || self.inner.transport.is_connected(node)
    }

    pub(crate) fn call_peer(
        &self,
        peer: NodeId,
        kind: FrameKind,
        payload: Bytes,
        until: Instant,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        self.inner.transport.call(peer, GroupId::CONTROLLER, kind, payload, until)
    }

    pub fn users(&self) -> &Arc<KnownUsers> {
        &self.inner.settings.users
    }

    pub fn node(&self) -> NodeId {
        self.inner.settings.node
    }
}

pub(crate) fn internal(detail: String) -> Error {
    Reason::Internal { detail }.into()
}

#[cfg(test)]
pub(crate) mod tests;
