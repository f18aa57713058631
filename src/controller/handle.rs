//! The controller as a node sees it: propose commands, follow the routing table, answer peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_core::cluster::machine::{Founder, Recover};
use raftcache_core::cluster::table::{NodeInfo, RoutingTable};
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId, RoutingEpoch, ShardId};
use tokio::sync::{Notify, RwLock};
use tokio_util::sync::CancellationToken;

use super::formation::{Formation, Verdict};
use super::founders::{Founders, FoundersStore, saved_recovery};
use super::host::ControllerHost;
use super::settings::Cluster;
use super::standing::Standing;
use super::timing::TELL_EVERY;
use crate::raft::cluster_machine::ClusterStateMachine;
use crate::raft::replica::Replica;
use crate::runtime::clock::{Instant, SharedClock};
use crate::runtime::log_limit::LogLimit;
use crate::runtime::watch;
use crate::transport::SharedTransport;

/// How often each node that should know the controller's leader is asked before any other.
const PATIENCE: usize = 3;

/// Who this node is and how its cluster should be formed.
#[derive(Clone, Debug)]
pub struct ControllerSettings {
    /// This node.
    pub node: NodeId,
    /// Its store, addresses and zone. The store id must change when any of its logs is lost.
    pub info: NodeInfo,
    /// Its restart count: larger in every life.
    pub incarnation: u64,
    /// Replicas of shards that ran here in earlier lives and whose logs are gone.
    pub lost: Vec<ReplicaId>,
    /// How its cluster is formed.
    pub cluster: Cluster,
    /// Random: a new cluster draws its hash seeds from it.
    pub seed: u64,
    /// Highest id of a replica that ever ran here. Tables of a controller that was given up before are older.
    pub last_replica: ReplicaId,
    /// Tells people when something happened; nothing is decided by it.
    pub clock: SharedClock,
}

/// The controller as a node sees it. Cheap to clone.
#[derive(Clone)]
pub struct Controller {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) settings: ControllerSettings,
    pub(super) transport: SharedTransport,
    pub(super) host: Arc<dyn ControllerHost>,
    pub(super) founders: Arc<dyn FoundersStore>,
    pub(super) cancel: CancellationToken,
    /// Held for a look, never across an await.
    pub(super) formation: Mutex<Formation>,
    /// Held while the founders are saved (one small file, once in a node's life).
    pub(super) saving: Mutex<()>,
    /// Wakes formation when a peer's hello changed what is known.
    pub(super) called: Notify,
    pub(super) replica: watch::Sender<Option<Replica<ClusterStateMachine>>>,
    pub(super) table: watch::Sender<Arc<RoutingTable>>,
    pub(super) standing: watch::Sender<Standing>,
    /// Newest epoch a peer spoke of, and that peer.
    pub(super) rumour: watch::Sender<(RoutingEpoch, NodeId)>,
    /// Leader of the controller as last heard of.
    pub(super) hint: watch::Sender<Option<NodeId>>,
    /// Name of the cluster, once the founders are saved.
    pub(super) cluster_id: OnceLock<u128>,
    /// Every seed was asked once who it is, since the cluster is known.
    pub(super) greeted: watch::Sender<bool>,
    /// The cluster counts this node as silent, and it is not.
    pub(super) register_again: Notify,
    /// The command with which the controller begins anew here, while that is under way.
    pub(super) recovery: watch::Sender<Option<Arc<Recover>>>,
    /// Peer addresses of nodes that said hello in this life. Held for a look, and taken after `formation` where both
    /// are.
    pub(super) heard: Mutex<BTreeMap<NodeId, String>>,
    /// Nodes of other clusters that were told of.
    pub(super) foreign_told: LogLimit<NodeId>,
    /// Keeps orders that create shards apart.
    pub(super) shard_orders: ShardOrders,
    /// Since when this node fails to get the routing table, and why. Held for a look.
    pub(super) fetch_failure: Mutex<Option<(Instant, String)>>,
}

/// The shards that a node has read.
#[derive(Debug)]
pub(super) struct ShardsRead {
    pub(super) shards: BTreeSet<ShardId>,
    pub(super) at: Instant,
}

/// The locks are tokio's: both are held while a proposal is under way.
#[derive(Debug, Default)]
pub(super) struct ShardOrders {
    /// Held by the order that this node gives: the leader keeps one read for each node.
    pub(super) giving: tokio::sync::Mutex<()>,
    /// On the leader. Shared by proposals about migrations, exclusive for those that depend on the set of shards.
    pub(super) reads: RwLock<BTreeMap<NodeId, ShardsRead>>,
}

impl Controller {
    /// Goes on with what the node had saved. Nothing runs before `Controller::run`.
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
        let forming = Standing::Forming { waiting_for: "start".to_owned() };
        let inner = Inner {
            transport,
            host,
            founders,
            cancel,
            formation: Mutex::new(formation),
            saving: Mutex::new(()),
            called: Notify::new(),
            replica: watch::Sender::new(None),
            table: watch::Sender::new(Arc::new(RoutingTable::default())),
            standing: watch::Sender::new(forming),
            rumour: watch::Sender::new((RoutingEpoch(0), settings.node)),
            hint: watch::Sender::new(None),
            cluster_id: OnceLock::new(),
            greeted: watch::Sender::new(false),
            register_again: Notify::new(),
            recovery: watch::Sender::new(recovery),
            heard: Mutex::default(),
            foreign_told: LogLimit::new(TELL_EVERY),
            shard_orders: ShardOrders::default(),
            fetch_failure: Mutex::default(),
            settings,
        };
        let controller = Controller { inner: Arc::new(inner) };
        controller.know_cluster();
        Ok(controller)
    }

    /// From the time on when the founders are saved, peers hear of the cluster and it does not change.
    fn know_cluster(&self) {
        let settled = self.inner.formation.lock().settled().map(Founders::cluster_id);
        if let Some(id) = settled {
            let known = *self.inner.cluster_id.get_or_init(|| id);
            assert_eq!(known, id, "a node belongs to one cluster");
            self.inner.transport.set_cluster(id);
        }
    }

    /// Saves the founders this node decided on or was told of, if there is something to save.
    /// Only then it tells them or votes. False if they could not be saved. Without `decide` only
    /// what it was told counts: a decision is made at the end of a round, on fresh answers.
    pub(super) fn adopt(&self, decide: bool) -> bool {
        let _saving = self.inner.saving.lock();
        let verdict = self.inner.formation.lock().verdict();
        let founders = match verdict {
            Verdict::Adopt(founders) => founders,
            Verdict::Found(founders) if decide => founders,
            _ => return true,
        };
        match self.inner.founders.save(&founders) {
            Ok(()) => {
                let nodes: Vec<u64> = founders.members().iter().map(|node| node.node.0).collect();
                let cluster = format!("{:032x}", founders.cluster_id());
                tracing::info!(cluster, founders = ?nodes, "the cluster is known");
                self.inner.formation.lock().settle(founders);
                self.know_cluster();
                true
            }
            Err(error) => {
                let waiting_for = format!("the founders to be saved: {error}");
                tracing::warn!(%error, "cannot save the founders");
                self.stand(Standing::Forming { waiting_for });
                false
            }
        }
    }

    pub(super) fn stand(&self, standing: Standing) {
        self.inner.standing.send_if_modified(|now| {
            // Nothing that goes on elsewhere makes a failure good.
            let changed = !now.is_final() && *now != standing;
            if changed {
                // What is waited for is told by `keep_telling`.
                match &standing {
                    Standing::Registered { epoch } => {
                        tracing::info!(epoch = epoch.0, "registered with the cluster");
                    }
                    Standing::StoreLost { known, why } => {
                        let known = format!("{known:032x}");
                        tracing::error!(
                            known,
                            why,
                            "the cluster knows this node with another store"
                        );
                    }
                    standing => tracing::debug!(?standing, "not registered"),
                }
                *now = standing;
            }
            changed
        });
    }

    pub(super) fn fail(&self, problem: String) {
        tracing::error!(problem, "this node cannot take part in its cluster");
        self.stand(Standing::Failed { problem });
    }

    pub(super) fn refuse(&self, problem: String) {
        tracing::error!(problem, "this node can never join its cluster");
        self.stand(Standing::Refused { problem });
    }

    /// The cluster this node belongs to; 0 while it knows none.
    pub fn cluster_id(&self) -> u128 {
        self.inner.cluster_id.get().copied().unwrap_or(0)
    }

    /// The routing table, newest known here.
    pub fn table(&self) -> watch::Receiver<Arc<RoutingTable>> {
        self.inner.table.subscribe()
    }

    /// Where this node stands with its cluster.
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.inner.standing.subscribe()
    }

    /// The controller's replica on this node, if it holds one and it runs.
    pub fn replica(&self) -> Option<Replica<ClusterStateMachine>> {
        self.inner.replica.borrow().clone()
    }

    /// A peer spoke of an epoch; if it is newer than the one here, the table is fetched from it.
    pub fn saw_epoch(&self, from: NodeId, epoch: RoutingEpoch) {
        if epoch > self.inner.table.borrow().epoch {
            self.inner.rumour.send_if_modified(|rumour| {
                let newer = epoch > rumour.0;
                if newer {
                    *rumour = (epoch, from);
                }
                newer
            });
        }
    }

    /// A node that holds a replica of the controller, another one each turn. Before that is known, any that may: a
    /// founder, or one that said hello.
    pub(super) fn some_peer(&self, turn: usize) -> Option<NodeId> {
        let mut nodes: Vec<NodeId> =
            self.inner.table.borrow().controller.iter().map(|replica| replica.node).collect();
        if nodes.is_empty() {
            let formation = self.inner.formation.lock();
            let founders = formation.settled().map(|founders| founders.members());
            let founders = founders.unwrap_or_default().iter().map(|founder| founder.node);
            let heard = self.inner.heard.lock();
            nodes = founders
                .chain(heard.keys().copied())
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect();
        }
        if turn >= PATIENCE * nodes.len() {
            // They may be gone, and the table old.
            let others = self.inner.table.borrow().nodes.keys().copied().collect::<Vec<_>>();
            nodes.extend(others.into_iter().chain(self.inner.heard.lock().keys().copied()));
        }
        nodes.retain(|node| *node != self.node());
        nodes.get(turn.checked_rem(nodes.len())?).copied()
    }

    /// Whether the node is this one, or this one has a connection to it.
    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        node == self.node() || self.inner.transport.is_connected(node)
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.inner.settings.node
    }
}

pub(super) fn internal(detail: String) -> Error {
    Reason::Internal { detail }.into()
}

#[cfg(test)]
pub(super) mod tests;
