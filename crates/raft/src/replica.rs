//! One replica of one group: openraft, its log, its state machine, its frames.

mod backup;
mod confirm;
mod disk_pressure;
mod early_election;
mod first_vote;
pub mod holders;
mod large_reply;
mod lead;
mod leader_view;
mod lease;
mod log_stream;
pub mod members;
mod observe;
mod peer_frames;
mod shortened;
pub mod survivor;

use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use openraft::Raft;
use openraft::errors::{InitializeError, RaftError};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::{task, watch};
use raftcache_base::transport::SharedTransport;
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::collection::Relocator;
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Error, LogKey, NodeId, Reason, ReplicaId};
use raftcache_storage::fatal_entries::FatalEntries;
use raftcache_storage::health::Reporter;
use raftcache_storage::snapshot::files::{self, SnapshotFiles};
use raftcache_storage::wal::{self, Wal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::backup::Chunks;
use self::disk_pressure::DiskPressure;
pub(crate) use self::lead::{WriteResult, lost_in_stall};
pub(crate) use self::leader_view::LeaderView;
use self::leader_view::publish_leader_view;
pub use self::observe::{Leader, Progress};
use crate::apply::applied_machine::SharedMachine;
use crate::apply::replay_progress::ReplayProgress;
use crate::apply::state_machine::StateMachine;
use crate::apply::state_store::StateStore;
use crate::beat::WriteBeat;
use crate::election::heartbeat::{Beat, Heartbeats};
use crate::entry_timer::EntryTimer;
use crate::log::backup_retention::BackupRetention;
use crate::log::compactor;
use crate::log::spill::{LogSpill, LogTier};
use crate::log::store::LogStore;
use crate::log_clock::{AppliedTime, LogClock};
use crate::long_work::LongWork;
use crate::network::{NetworkContext, NetworkFactory};
use crate::reads::freshness::FreshnessTracker;
use crate::replication::copies::Copies;
use crate::replication::digests::Digests;
use crate::replication::lost_replicas::LostReplicas;
use crate::replication::send_rate::SendRate;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::RaftSettings;
use crate::snapshot::build::BuildStatus;
use crate::snapshot::data::snapshot_on_disk;
use crate::snapshot::receive::SnapshotReceiver;
use crate::snapshot::trigger::trigger_until_covered;
use crate::tier::cold_streams;
use crate::tier::replica_tier::ReplicaTier;
use crate::tier::residency::Residency;
use crate::types::{LogId, TypeConfig, replica_nodes, term_of};

/// The node's services that a replica uses.
#[derive(Clone, Debug)]
pub struct ReplicaDeps {
    pub transport: SharedTransport,
    /// The node's write-ahead log; `None` in `memory` durability.
    pub wal: Option<Arc<dyn Wal>>,
    /// `None` without a tier, and for the controller.
    pub log_tier: Option<LogTier>,
    pub files: Arc<SnapshotFiles>,
    /// Set for the shards of a node with a disk tier.
    pub residency: Option<Arc<Residency>>,
    /// Takes reports of disk failures.
    pub storage: Reporter,
    /// Lists replicas whose log is shorter than what they acknowledged.
    pub lost: LostReplicas,
    /// Set for the shards of a node with logs on a real disk.
    pub fatal_entries: Option<Arc<FatalEntries>>,
    /// The clocks of the node and of its cluster.
    pub clock: Arc<ClusterClock>,
    /// How fast the node sends snapshots.
    pub send_rate: SendRate,
    /// A new one for each start.
    pub replay: Arc<ReplayProgress>,
    pub heartbeats: Heartbeats,
    pub beat: WriteBeat,
    pub long_work: LongWork,
    pub settings: RaftSettings,
    pub metrics: Arc<Metrics>,
}

/// Why a replica could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be read, or is damaged: quarantine it, rejoin under a new replica id.
    #[error(transparent)]
    Wal(#[from] wal::Error),
    /// The replica ran before and its log is gone: it must never run again under this id.
    #[error("the log of replica {0} is gone")]
    LogLost(LogKey),
    /// The snapshot is not as it was written. As with a damaged log, no later start could do better.
    #[error(transparent)]
    SnapshotDamaged(files::Error),
    /// A setting openraft refuses.
    #[error("raft settings: {0}")]
    Settings(#[from] openraft::ConfigError),
    /// openraft could not recover its state.
    #[error("recovery: {0}")]
    Recovery(String),
    /// The snapshot or an entry of the log has hit a bug.
    #[error("the replay of its log panicked")]
    Panicked,
}

type RaftHandle<M> = Raft<TypeConfig, StateStore<M>>;

/// One replica of one group. Cheap to clone.
pub struct Replica<M: StateMachine> {
    inner: Arc<Inner<M>>,
}

impl<M: StateMachine> Clone for Replica<M> {
    fn clone(&self) -> Self {
        Replica { inner: Arc::clone(&self.inner) }
    }
}

impl<M: StateMachine> std::fmt::Debug for Replica<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Replica").field("key", &self.inner.key).finish()
    }
}

struct Inner<M: StateMachine> {
    key: LogKey,
    node: NodeId,
    raft: RaftHandle<M>,
    machine: SharedMachine<M>,
    log: LogStore,
    digests: Arc<Digests>,
    freshness: FreshnessTracker,
    receiver: Arc<SnapshotReceiver<M>>,
    context: NetworkContext,
    settings: RaftSettings,
    /// The leader and the quorum, as every report shows them.
    leader_view: watch::Receiver<LeaderView>,
    /// Term of openraft's own leadership, 0 if it has none: with a quorum or without.
    leads_term: AtomicU64,
    /// Term up to which there is no lease: the leadership was handed over.
    handed_over: AtomicU64,
    /// The voters that `confirm` asks first. Held for moments.
    fastest: parking_lot::Mutex<confirm::Fastest>,
    builds: Arc<BuildStatus>,
    /// Reasons for this replica not to lead.
    pressure: DiskPressure,
    /// Held for moments.
    last_append: parking_lot::Mutex<Option<early_election::LastAppend>>,
    /// Until then this replica neither votes nor campaigns.
    guard_until: Option<Instant>,
    /// The log is shorter than what was acknowledged: it neither votes nor campaigns any more.
    shortened: AtomicBool,
    lost: LostReplicas,
    long_work: LongWork,
    metrics: Arc<Metrics>,
    cancel: CancellationToken,
    tier: ReplicaTier,
    /// See `take_suspicion`.
    is_suspect: AtomicBool,
    tasks: TaskTracker,
}

impl<M: StateMachine> Replica<M> {
    /// Recovers the replica's state and starts it. A replica that has a log neither votes nor campaigns at first, for
    /// longer than any lease (`RaftSettings::restart_guard`). It has forgotten its promise, and could otherwise elect a
    /// new leader inside the old leader's lease. openraft's own wait covers neither early elections nor a restart with
    /// shorter time-outs.
    ///
    /// `ran_before` says that this replica id has been in use; then its log must be there. When this
    /// returns, a durable log holds at least a mark, so the caller may remember that it ran.
    pub(crate) async fn start(
        key: LogKey,
        node: NodeId,
        machine: M,
        ran_before: bool,
        deps: ReplicaDeps,
    ) -> Result<Self, StartError> {
        let tier = ReplicaTier::new(key, node, &deps);
        let log = open_log(key, ran_before, &deps, &tier).await?;
        let guard_until = guard_until(&log, &deps.settings);
        let digests = Arc::new(Digests::default());
        let (files, storage) = (Arc::clone(&deps.files), deps.storage.clone());
        let store = StateStore::new(key, machine, files, Arc::clone(&digests), storage);
        let store = store.on_node(&deps, &log, &tier);
        let (machine, builds, life) = (store.shared(), Arc::clone(&store.builds), store.life);
        let clock = log_clock(key.replica, &machine, &deps);
        let context = NetworkContext::new(
            key,
            (Arc::clone(&deps.transport), deps.send_rate.clone(), Copies::new(&deps.metrics)),
            (Arc::clone(&deps.files), Arc::clone(&builds)),
            Arc::clone(&digests),
            applied_of(&machine),
            log.clone(),
            (deps.lost.clone(), Arc::clone(&clock), &deps.settings),
        );
        let factory = NetworkFactory::<M> { context: context.clone(), machine: PhantomData };
        let config = deps.settings.openraft(format!("replica {key} on {node}"))?;
        let raft = replay(key, &deps, (config, factory), &log, store).await?;
        clock.set_members(raft.server_metrics());
        if let Some(until) = guard_until {
            context.quorum.start_at(until);
        }
        let (leader_view_tx, leader_view) = watch::channel(LeaderView::default());
        let receiver = SnapshotReceiver::new((key, life), &deps, machine.clone(), &context);
        let inner = Arc::new(Inner {
            key,
            node,
            raft,
            machine,
            log,
            digests,
            freshness: FreshnessTracker::new(deps.clock),
            receiver: Arc::new(receiver),
            context,
            settings: deps.settings,
            leader_view,
            leads_term: AtomicU64::new(0),
            handed_over: AtomicU64::new(0),
            fastest: parking_lot::Mutex::default(),
            builds,
            pressure: DiskPressure::default(),
            last_append: parking_lot::Mutex::default(),
            guard_until,
            shortened: AtomicBool::new(false),
            lost: deps.lost,
            long_work: deps.long_work,
            metrics: deps.metrics,
            cancel: tier.stopped.clone(),
            tier,
            is_suspect: AtomicBool::new(false),
            tasks: TaskTracker::new(),
        });
        Ok(Replica { inner }.run(&deps.heartbeats, leader_view_tx))
    }

    fn run(self, heartbeats: &Heartbeats, leader_view: watch::Sender<LeaderView>) -> Self {
        self.inner.tier.on_started();
        heartbeats.join(Arc::downgrade(&self.inner) as Weak<dyn Beat>);
        self.spawn_tasks(leader_view);
        self.spawn_restarted("early election", early_election::watch_refusals);
        self.spawn_restarted("lease renewal", lease::renew_on_demand);
        self
    }

    fn spawn_restarted<F>(&self, name: &'static str, run: fn(Weak<Inner<M>>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (this, cancel) = (Arc::downgrade(&self.inner), self.inner.cancel.clone());
        self.inner.tasks.spawn(task::inherited(name, async move {
            cancel.run_until_cancelled(task::restarted(name, || run(this.clone()))).await;
        }));
    }

    fn spawn_tasks(&self, leader_view: watch::Sender<LeaderView>) {
        let inner = &self.inner;
        let (this, cancel) = (Arc::downgrade(inner), inner.cancel.clone());
        inner.tasks.spawn(task::inherited("leader watch", async move {
            let watch =
                task::restarted("leader watch", || publish_leader_view(&this, &leader_view));
            cancel.run_until_cancelled(watch).await;
            if let Some(inner) = this.upgrade().filter(|inner| inner.tier.broken.is_cancelled()) {
                inner.is_suspect.fetch_or(inner.tier.failure().is_none(), Ordering::Relaxed);
                leader_view.send_replace(LeaderView::default());
                // openraft would go on leading until its next entry.
                if let Err(error) = inner.raft.shutdown().await {
                    tracing::error!(replica = %inner.key, %error, "replica did not stop cleanly");
                }
            }
        }));
        let (this, guard) = (Arc::downgrade(inner), inner.guard_until);
        let cancel = inner.cancel.clone();
        let restart_guard = task::guarded("restart guard", async move {
            if let Some(until) = guard {
                cancel.run_until_cancelled(tokio::time::sleep_until(until)).await;
            }
            if let Some(inner) = this.upgrade() {
                Replica { inner }.update_campaigning();
            }
        });
        inner.tasks.spawn(task::inherited("restart guard", restart_guard));
        let cancel = inner.cancel.clone();
        let (raft, context, machine) =
            (inner.raft.clone(), inner.context.clone(), Arc::clone(&inner.machine));
        let (log_bytes, builds) = (inner.settings.log_bytes(), Arc::clone(&inner.builds));
        let readers = Arc::clone(&inner.metrics.backup_readers);
        let backups = BackupRetention { readers, shard: inner.key.group.shard() };
        inner.tasks.spawn(task::inherited("compactor", async move {
            let compact = || {
                let (raft, context, machine) =
                    (raft.clone(), context.clone(), Arc::clone(&machine));
                let (builds, backups) = (Arc::clone(&builds), backups.clone());
                async move {
                    let Err(stopped) =
                        compactor::run(raft, context, machine, log_bytes, builds, backups).await;
                    tracing::debug!(%stopped, "the compactor ends with Raft");
                }
            };
            let compact = machine.between_long_entries(task::restarted("compactor", compact));
            cancel.run_until_cancelled(compact).await;
        }));
        if inner.log.has_tier() {
            let (log, cancel) = (inner.log.clone(), inner.cancel.clone());
            inner.tasks.spawn(task::inherited("log spiller", async move {
                let spiller = task::restarted("log spiller", || log.run_spiller());
                cancel.run_until_cancelled(spiller).await;
            }));
        }
    }

    pub fn key(&self) -> LogKey {
        self.inner.key
    }

    /// Log time at this replica.
    pub(crate) fn clock(&self) -> &Arc<LogClock> {
        &self.inner.context.clock
    }

    pub fn timer(&self) -> &EntryTimer {
        self.inner.log.timer()
    }

    pub fn tier(&self) -> &ReplicaTier {
        &self.inner.tier
    }

    /// Reads the cold values of a migration's part or of a listing.
    ///
    /// # Errors
    /// A value cannot be read. The replica logs why, and stops.
    pub async fn fill_stream<T>(&self, output: Unfilled<T>) -> Result<T, Error> {
        cold_streams::fill(&self.inner.tier, output).await.map_err(|_| Reason::Stopping.into())
    }

    /// One step of a defragmentation: copies log entries below the index `end`. Returns the next `end`.
    pub fn relocate_log(&self, end: u64, step: &mut Relocator) -> Option<u64> {
        self.inner.log.relocate(end, step)
    }

    pub(crate) fn set_log_shares(&self, shares: usize) {
        self.inner.log.set_shares(shares);
    }

    /// Sizes the log on disk for the writes of so many default shards (`RoutingTable::slot_shares`).
    pub fn set_slot_shares(&self, shares: usize, quota_bytes: u64) {
        let bytes = self.inner.settings.log_bytes_for_slots(shares, quota_bytes);
        self.inner.log.set_slots_budget(bytes);
    }

    pub fn settings(&self) -> &RaftSettings {
        &self.inner.settings
    }

    /// Makes these replicas the first members. Safe to call on several of them and again.
    pub async fn initialize(&self, members: &[(ReplicaId, NodeId)]) -> Result<(), Error> {
        match self.inner.raft.initialize(replica_nodes(members.iter().copied())).await {
            // Not allowed: it has a log or a vote already, so it belongs to a group.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(internal(error)),
        }
    }

    /// True once the group has members.
    pub async fn is_initialized(&self) -> Result<bool, Error> {
        self.inner.raft.is_initialized().await.map_err(internal)
    }

    /// Builds a snapshot now and waits until it covers what was applied before the call.
    pub async fn snapshot_now(&self, deadline: Instant) -> Result<(), Error> {
        let covered = trigger_until_covered(&self.inner.raft, self.applied_index());
        let Ok(covered) = tokio::time::timeout_at(deadline, covered).await else {
            let detail = "no snapshot could be written in time".to_owned();
            return Err(Reason::ReadFailed { detail }.into());
        };
        covered.map(drop).map_err(internal)
    }

    /// Purges the log up to the last snapshot, so that a follower behind it needs the snapshot.
    #[cfg(any(test, feature = "testing"))]
    pub async fn purge_to_snapshot(&self) -> Result<(), Error> {
        let index = self.progress().snapshot_index;
        self.inner.raft.trigger().purge_log(index).await.map_err(internal)
    }

    /// Stops the replica and awaits its tasks.
    pub async fn shutdown(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        if let Err(error) = self.inner.raft.shutdown().await {
            tracing::error!(replica = %self.inner.key, %error, "replica did not stop cleanly");
        }
        self.inner.tasks.wait().await;
    }
}

/// Starts openraft, which loads the snapshot and applies the committed entries. A panic ends only this start.
async fn replay<M: StateMachine>(
    key: LogKey,
    deps: &ReplicaDeps,
    (config, factory): (Arc<openraft::Config>, NetworkFactory<M>),
    log: &LogStore,
    store: StateStore<M>,
) -> Result<RaftHandle<M>, StartError> {
    let committed = log.committed().map_or(0, |id| id.index);
    let marker = deps.fatal_entries.as_ref().map(|it| it.marker(key, committed, log.last_index()));
    let (machine, store) = (store.shared(), store.with_marker(marker.clone()));
    let store = store.with_replay(&deps.replay, committed);
    deps.replay.on_log_read(log, applied_of(&machine));
    if let Some(marker) = &marker {
        marker.on_replay_begun();
    }
    let start = Box::pin(Raft::new(key.replica, config, factory, log.clone(), store));
    let started = task::guarded("replay", start).await;
    if let Some(marker) = &marker {
        marker.on_replay_ended(machine.applied().map_or(0, |id| id.index));
    }
    match started {
        Some(Ok(raft)) => Ok(raft),
        Some(Err(fatal)) => Err(not_recovered(key, &deps.files, fatal.to_string()).await),
        None => Err(StartError::Panicked),
    }
}

/// A function that returns the machine's applied log id.
fn applied_of<M: StateMachine>(
    machine: &SharedMachine<M>,
) -> Arc<dyn Fn() -> Option<LogId> + Send + Sync> {
    let machine = Arc::clone(machine);
    Arc::new(move || machine.applied())
}

/// Until when a replica that ran before neither votes nor campaigns.
fn guard_until(log: &LogStore, settings: &RaftSettings) -> Option<Instant> {
    let ran = !log.is_pristine() && !is_disabled(Safeguard::RestartGuard);
    // Otherwise replicas that restart together would campaign together, and split the vote.
    let jitter = || (settings.heartbeat / 5).mul_f64(crate::runtime::draw());
    ran.then(|| now() + settings.restart_guard() + jitter())
}

/// The log clock of a replica, which reads its machine's applied state.
fn log_clock<M: StateMachine>(
    own: ReplicaId,
    machine: &SharedMachine<M>,
    deps: &ReplicaDeps,
) -> Arc<LogClock> {
    let machine = Arc::clone(machine);
    let applied = move || {
        let (applied, log_time_ms, wall_offset_ms) = machine.figure(
            |state| (state.applied, state.machine.log_time_ms(), state.machine.wall_offset_ms()),
            |summary, applied| (applied, summary.log_time_ms, summary.wall_offset_ms),
        );
        AppliedTime { term: applied.map_or(0, |id| term_of(&id)), log_time_ms, wall_offset_ms }
    };
    let cluster = Arc::clone(&deps.clock);
    Arc::new(LogClock::new(own, millis(deps.settings.heartbeat), cluster, Box::new(applied)))
}

/// Opens a replica's log and aligns it with the snapshot on the disk. A durable log holds at least a mark afterwards.
async fn open_log(
    key: LogKey,
    ran_before: bool,
    deps: &ReplicaDeps,
    tier: &ReplicaTier,
) -> Result<LogStore, StartError> {
    let spill = deps.log_tier.clone().map(|logs| LogSpill::new(logs, tier.clone()));
    let (log, is_fresh) = LogStore::recover(key, deps.wal.clone(), &deps.files, spill).await?;
    if ran_before && is_fresh {
        // A blank restart loses acknowledged writes (INV-2).
        return Err(StartError::LogLost(key));
    }
    log.mark_begun().await?;
    if deps.wal.is_some() {
        match snapshot_on_disk(&deps.files, key).await {
            Ok(Some(last)) => log.follow_snapshot(last).await?,
            Ok(None) => {}
            Err(error) => return Err(not_recovered(key, &deps.files, error.to_string()).await),
        }
    }
    Ok(log)
}

/// Tells a damaged snapshot from other reasons by reading it once more: openraft keeps only the text of an error.
async fn not_recovered(key: LogKey, files: &Arc<SnapshotFiles>, why: String) -> StartError {
    let reader = Arc::clone(files);
    match files.offload(move || reader.verify(key)).await {
        Err(damage @ files::Error::Damaged { .. }) if !is_disabled(Safeguard::DamagedSnapshot) => {
            StartError::SnapshotDamaged(damage)
        }
        Ok(()) | Err(_) => StartError::Recovery(why),
    }
}

impl<M: StateMachine> Beat for Inner<M> {
    fn leads(&self) -> bool {
        // Without a quorum as well: that is how it gets one again.
        self.leads_term.load(Ordering::Acquire) > 0
    }

    fn on_tick(&self) {
        self.enable_early_elections();
    }

    fn beat(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Fails only when the replica is stopping.
            if let Err(error) = self.raft.trigger().heartbeat().await {
                tracing::debug!(replica = %self.key, %error, "no heartbeat");
            }
        })
    }
}

fn internal(error: impl std::fmt::Display) -> Error {
    Reason::Internal { detail: error.to_string() }.into()
}
