//! Runs the replicas that the routing table places on this node.
//!
//! The controller starts and stops replicas through `roles.rs`, and `status.rs` reports on them. A replica does not run
//! if its log is shorter than it has acknowledged (`lost.rs`), or has a fatal entry (`held_replicas.rs`). The node
//! keeps the files of some replicas that it no longer serves (`leftovers.rs`), and can load one for a recovery
//! (`survivor.rs`), after it has checked them (`survivor_checks.rs`). `loading.rs` reports the progress of starts and copies, and `faults.rs` what is wrong.
//! `table_copy.rs` and `owner_survey.rs` serve a forced controller.

mod faults;
pub(crate) mod held_replicas;
pub(crate) mod leftovers;
mod loading;
pub(crate) mod lost;
pub(crate) mod owner_survey;
mod roles;
mod status;
mod survivor;
pub(crate) mod survivor_checks;
pub(crate) mod table_copy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::{Instant, SharedClock};
use raftcache_base::runtime::watch;
use raftcache_base::transport::SharedTransport;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::relay::RelayTransport;
use raftcache_controller::{HostError, JoinState};
use raftcache_core::cluster::reconcile::StartReplica;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{MachineConfig, versions_from};
use raftcache_core::types::{Error, LogKey, NodeId, Reason, ShardId};
use raftcache_raft::beat::WriteBeat;
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_raft::cross_shard::Participants;
use raftcache_raft::election::heartbeat::Heartbeats;
use raftcache_raft::log::spill::LogTier;
use raftcache_raft::long_work::LongWork;
use raftcache_raft::replica::{ReplicaDeps, StartError};
use raftcache_raft::replication::lost_replicas::LostReplicas;
use raftcache_raft::replication::send_rate::SendRate;
use raftcache_raft::settings::RaftSettings;
use raftcache_raft::shard_group::ShardGroup;
use raftcache_raft::tier::residency::Residency;
use raftcache_service::Registry;
use raftcache_service::hot_keys::HotKeys;
use raftcache_storage::fatal_entries::FatalEntries;
use raftcache_storage::health::{NodeStorage, Reporter};
use raftcache_storage::identity;
use raftcache_storage::replicas_started::ReplicasStarted;
use raftcache_storage::shortened_replicas::ShortenedReplicas;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::tier::ValueLog;
use raftcache_storage::wal::wal_slot::WalSlot;

/// Replicas of one node.
pub struct Host {
    pub(crate) node: NodeId,
    pub(crate) transport: SharedTransport,
    /// The transport of the service and the controller.
    pub(crate) relay: Arc<RelayTransport>,
    pub(crate) sentinel: Arc<raftcache_front::resp::sentinel::Sentinel>,
    pub(crate) client_peers: Arc<raftcache_front::resp::ClientPeers>,
    pub(crate) peer_space: crate::guards::peer_space::PeerSpace,
    pub(crate) lag: crate::guards::leader_guard::NodeLag,
    /// See `process_load`.
    pub(crate) is_cpu_busy: std::sync::atomic::AtomicBool,
    pub(crate) heartbeats: Heartbeats,
    pub(crate) beat: WriteBeat,
    pub(crate) send_rate: SendRate,
    pub(crate) long_work: LongWork,
    pub(crate) settings: RaftSettings,
    pub(crate) metrics: Arc<Metrics>,
    /// Write-ahead logs, which may be closed and reopened.
    pub(crate) storage: Arc<NodeStorage>,
    /// `None` without `tier.dir`.
    pub(crate) tier: Option<ValueLog>,
    pub(crate) log_tier: LogTier,
    /// Snapshots of the shards' replicas.
    pub(crate) shard_files: Arc<SnapshotFiles>,
    /// Snapshots of the controller's replica.
    pub(crate) control_files: Arc<SnapshotFiles>,
    /// Set if the node has a disk tier.
    pub(crate) residency: Option<Arc<Residency>>,
    pub(crate) clock: SharedClock,
    /// The node's clocks, compared with those of its peers.
    pub(crate) cluster_clock: Arc<ClusterClock>,
    pub(crate) registry: Registry<ShardGroup>,
    /// Held while a replica is started: blocking file work, so a plain lock on a blocking thread.
    pub(crate) started: Arc<Mutex<ReplicasStarted>>,
    /// The controller's replica, once it runs. Held briefly.
    pub(crate) controller: Mutex<Option<ControllerGroup>>,
    /// Health reporter of the storage as it was when that replica was opened. Held briefly.
    pub(crate) control_storage: Mutex<Option<Reporter>>,
    /// True once no replica may start any more. Starts of shard replicas share it, and a stop holds it alone, so that
    /// `stop_all` misses none. A tokio lock: held across the start.
    pub(crate) closed: tokio::sync::RwLock<bool>,
    /// Number of replicas stopped by a disk failure.
    pub(crate) stalled: std::sync::atomic::AtomicUsize,
    /// Stopped replicas that are not set aside or deleted yet; keeps their in-memory state until then. Held briefly.
    pub(crate) leaving: Mutex<BTreeMap<LogKey, ShardGroup>>,
    /// The set-aside replica that `shard recover` reads.
    pub(crate) recovering: raftcache_service::SurvivorCache,
    /// The checked replicas of closed shards. Held briefly.
    pub(crate) survivors: Mutex<BTreeMap<LogKey, raftcache_admin_model::SurvivorStatus>>,
    /// See `table_copy`. `None` once the node has a table. Held briefly.
    pub(crate) table_at_start: Mutex<Option<Arc<RoutingTable>>>,
    pub(crate) starts: loading::StartTracker,
    /// Replicas that must not run any more, with the reason. Held briefly.
    pub(crate) lost: Mutex<BTreeMap<LogKey, String>>,
    /// Replicas whose log is shorter than what they acknowledged: those here, and those of peers that
    /// this node leads.
    pub(crate) shortened: LostReplicas,
    /// The durable list of this node's shortened replicas. As for `started`: a plain lock on a blocking thread.
    pub(crate) shortened_on_disk: Arc<Mutex<ShortenedReplicas>>,
    /// See `held_replicas`.
    pub(crate) fatal_entries: Option<Arc<FatalEntries>>,
    /// Why held replicas make the node not ready. Held briefly.
    pub(crate) held_in_minority: Mutex<Vec<String>>,
    /// Local replicas that failed the memory check. Held briefly.
    pub(crate) damaged: Mutex<BTreeSet<LogKey>>,
    /// Remote shards with no connected majority, and since when. Held briefly.
    pub(crate) unreachable_since: Mutex<BTreeMap<ShardId, Instant>>,
    /// Set once, when the controller exists.
    pub(crate) table: OnceLock<watch::Receiver<Arc<RoutingTable>>>,
    pub(crate) join_state: OnceLock<watch::Receiver<JoinState>>,
    /// Set once, before the first shard starts.
    pub(crate) broker: OnceLock<Arc<Broker>>,
    pub(crate) hot_keys: OnceLock<Arc<HotKeys>>,
    /// For the recovery of cross-shard batches.
    pub(crate) participants: OnceLock<Weak<dyn Participants>>,
}

impl Host {
    pub(crate) fn controller_replica(&self) -> Option<ControllerGroup> {
        self.controller.lock().clone()
    }

    /// The group of this very replica, if it runs. The registry may hold another replica of that group.
    fn running_group(&self, key: LogKey) -> Option<ShardGroup> {
        self.registry.get(key.group).filter(|group| group.replica().key() == key)
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.join_state.get().is_some_and(|join_state| join_state.borrow().is_registered())
    }

    /// A replica's dependencies, valid until the storage is reopened.
    pub(crate) fn deps(
        &self,
        slot: Option<&WalSlot>,
        files: &Arc<SnapshotFiles>,
    ) -> Result<ReplicaDeps, Error> {
        let wal = slot.map(WalSlot::get).transpose();
        Ok(ReplicaDeps {
            transport: Arc::clone(&self.transport),
            wal: wal.map_err(|error| disk_failed(&error))?,
            files: Arc::clone(files),
            residency: None,
            log_tier: None,
            fatal_entries: None,
            storage: self.storage.health.reporter(),
            lost: self.shortened.clone(),
            clock: Arc::clone(&self.cluster_clock),
            send_rate: self.send_rate.clone(),
            replay: Arc::default(),
            long_work: self.long_work.clone(),
            heartbeats: self.heartbeats.clone(),
            beat: self.beat.clone(),
            settings: self.settings.clone(),
            metrics: Arc::clone(&self.metrics),
        })
    }

    /// True if the shards' replicas have a log.
    pub(crate) fn durable(&self) -> bool {
        self.storage.shard_wal.is_some()
    }

    pub(crate) async fn ran_before(&self, key: LogKey) -> bool {
        let started = Arc::clone(&self.started);
        self.shard_files.offload(move || started.lock().contains(key)).await
    }

    pub(crate) async fn remember_started(
        &self,
        key: LogKey,
        storage: &Reporter,
    ) -> Result<(), Error> {
        let started = Arc::clone(&self.started);
        let remembered = self.shard_files.offload(move || started.lock().insert(key)).await;
        remembered.map(|_| ()).map_err(|error| {
            storage.failed("files", &error, error_kind(&error));
            disk_failed(&error)
        })
    }

    /// Starts a replica. If its log is lost, records that durably.
    pub(crate) async fn start(&self, start: &StartReplica) -> Result<(), HostError> {
        let result = self.try_start(start).await;
        if let Err(HostError::LogLost(key)) = result {
            let started = Arc::clone(&self.started);
            let recorded = self.shard_files.offload(move || started.lock().mark_lost(&[key])).await;
            recorded.map_err(|error| disk_failed(&error))?;
        }
        result
    }

    /// Whether the replica must never run here again.
    async fn ended_before(&self, key: LogKey) -> bool {
        let started = Arc::clone(&self.started);
        let ended = move || {
            let started = started.lock();
            started.is_lost(key) || started.is_set_aside(key)
        };
        self.shard_files.offload(ended).await
    }

    async fn try_start(&self, start: &StartReplica) -> Result<(), HostError> {
        let closed = self.closed.read().await;
        let key = start.key;
        if *closed {
            return Err(HostError::Failed(Reason::Stopping.into()));
        }
        if self.running_group(key).is_some() {
            return Ok(());
        }
        if self.is_shortened(key) {
            return Err(HostError::LogLost(key));
        }
        let durable = self.durable();
        if durable && let Some(stall) = self.storage.health.stall() {
            // The guard may have stopped the others a moment ago; whatever stalls after this line
            // waits for `closed` and stops this one as well.
            return Err(HostError::Failed(disk_failed(&stall.why)));
        }
        let deps = self.deps(self.storage.shard_wal.as_deref(), &self.shard_files)?;
        let deps = ReplicaDeps {
            residency: self.residency.clone(),
            log_tier: Some(self.log_tier.clone()),
            fatal_entries: self.fatal_entries.clone(),
            ..deps
        };
        let storage = deps.storage.clone();
        let ran_before = self.ran_before(key).await;
        if ran_before && !durable {
            return Err(self.log_lost(key, "its log was in memory".to_owned()));
        }
        if self.ended_before(key).await {
            return Err(self.log_lost(key, "its log was gone, or set aside, before".to_owned()));
        }
        let machine = MachineConfig {
            bytes_max: start.bytes_max,
            hash_seed: start.hash_seed,
            owned: start.genesis.slots.clone(),
            versions_from: versions_from(start.genesis.version_epoch),
            migrations_after: start.genesis.migrations_after,
            level: start.genesis.level,
        };
        let settings = (start.genesis.eviction.into(), (*start.genesis.role).clone());
        let _shown = ran_before.then(|| self.starts.begin(start.shard, &deps.replay));
        let group = ShardGroup::start(key, self.node, machine, settings, ran_before, deps).await;
        let group = group.map_err(|error| self.start_error(key, &error, &storage))?;
        if !ran_before {
            // A durable log holds a mark by now, so an empty one can be told from a lost one. No peer has reached the
            // replica yet: frames find it only in the registry.
            if let Err(error) = self.remember_started(key, &storage).await {
                group.shutdown().await;
                return Err(error.into());
            }
        }
        if let Some(tables) = self.table.get() {
            group.set_tables(tables);
        }
        if let Some(broker) = self.broker.get() {
            group.set_broker(broker);
        }
        if let Some(participants) = self.participants.get() {
            group.set_participants(start.generation, Weak::clone(participants));
        }
        self.registry.insert(key.group, group);
        Ok(())
    }

    fn start_error(&self, key: LogKey, error: &StartError, storage: &Reporter) -> HostError {
        match error {
            // The disk failed meanwhile, whatever the error: the log is judged after the disk is reopened.
            other if storage.is_over() => HostError::Failed(disk_failed(other)),
            StartError::LogLost(_) => self.log_lost(key, "its log is gone".to_owned()),
            StartError::Wal(wal) if wal.is_damage() => self.log_lost(key, wal.to_string()),
            StartError::SnapshotDamaged(damage) => self.log_lost(key, damage.to_string()),
            // Log or snapshot were unreadable, so this process treats the replica as lost. The cluster is not told:
            // they may be readable after a restart.
            StartError::Recovery(why) => {
                self.lost.lock().insert(key, why.clone());
                HostError::Unreadable(key)
            }
            // A panic in an entry holds the replica instead, which an operator can recover from.
            StartError::Panicked if !self.check_hold(key) => {
                self.lost.lock().insert(key, error.to_string());
                HostError::Unreadable(key)
            }
            other => HostError::Failed(Reason::Internal { detail: other.to_string() }.into()),
        }
    }

    fn log_lost(&self, key: LogKey, why: String) -> HostError {
        self.lost.lock().insert(key, why);
        HostError::LogLost(key)
    }

    pub(crate) async fn stop(&self, key: LogKey) {
        let _alone = self.closed.write().await;
        if let Some(group) = self.running_group(key) {
            self.registry.remove(key.group);
            group.shutdown().await;
        }
    }

    /// Stops a durable replica and releases its log. The driver then starts it again.
    pub(crate) async fn stop_for_restart(&self, key: LogKey) {
        // Held to the end: a start must not read the log before its last changes.
        let _alone = self.closed.write().await;
        let Some(group) = self.running_group(key) else { return };
        self.registry.remove(key.group);
        group.shutdown().await;
        let Some(Ok(wal)) = self.storage.shard_wal.as_ref().map(|slot| slot.get()) else { return };
        let (sender, released) = tokio::sync::oneshot::channel();
        wal.release(key, Box::new(move |result| drop(sender.send(result))));
        // A store that has failed is reported by its slot. Reopening it releases all logs.
        if let Ok(Err(error)) = released.await {
            tracing::debug!(replica = %key, %error, "the log is not released");
        }
    }

    /// Stops every shard replica. With `for_good`, none starts again.
    pub(crate) async fn stop_all(&self, for_good: bool) -> usize {
        let mut closed = self.closed.write().await;
        *closed |= for_good;
        let groups = self.registry.all();
        for (id, _) in groups.iter().filter(|_| !for_good) {
            self.registry.remove(*id);
        }
        join_all(groups.iter().map(|(_, group)| group.shutdown())).await;
        groups.len()
    }
}

/// A failure of the disk before anything was proposed.
pub(crate) fn disk_failed(error: &(impl std::fmt::Display + ?Sized)) -> Error {
    Reason::StorageFailed { detail: error.to_string() }.into()
}

fn error_kind(error: &identity::Error) -> std::io::ErrorKind {
    match error {
        identity::Error::Io(error) => error.kind(),
        identity::Error::InUse(_)
        | identity::Error::Damaged { .. }
        | identity::Error::Newer { .. }
        | identity::Error::OtherNode { .. }
        | identity::Error::Format { .. } => std::io::ErrorKind::InvalidData,
    }
}
