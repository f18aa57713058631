//! openraft's state machine: applies committed entries, and starts snapshot builds and installs between them.

mod catch_up;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLockReadGuard;
use prometheus::Histogram;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::{heavy, task, watch};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{LogKey, wire};
use raftcache_storage::fatal_entries::EntryMarker;
use raftcache_storage::health::Reporter;
use raftcache_storage::snapshot::files::{SnapshotEpoch, SnapshotFiles};
use tokio_util::sync::CancellationToken;

use crate::apply::applied_machine::{AppliedMachine, OnPanic, SharedMachine};
use crate::apply::deferred_drop::drop_elsewhere;
use crate::apply::machine_lock::MachineLock;
use crate::apply::replay_progress::ReplayProgress;
use crate::apply::state_machine::{Applied, Removed, StateMachine};
use crate::entry_timer::EntryTimer;
use crate::log::deferred::{DeferredReader, is_placeholder};
use crate::log::entry_codec::entry_bytes;
use crate::log::store::LogStore;
use crate::long_work::LongWork;
use crate::metrics::RaftMetrics;
use crate::replica::ReplicaDeps;
use crate::replication::digests::Digests;
use crate::safeguards::RaftSafeguards as _;
use crate::snapshot::build::{BuildStatus, SnapshotBuilder};
use crate::snapshot::data::{OnDemandBuild, SnapshotData, SnapshotOf, current_snapshot};
use crate::snapshot::install::{check_install, restore_file};
use crate::snapshot::meta::encode_meta;
use crate::snapshot::pace::{WalkPace, WalkState};
use crate::snapshot::replace::vacate_and_load;
use crate::tier::replica_tier::ReplicaTier;
use crate::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};

/// Entries that are applied before other tasks get the thread. At a start openraft replays the whole log without
/// waiting for anything: the node would not respond meanwhile, and its watchdog would kill it.
const APPLIED_IN_A_ROW_MAX: usize = 16;
/// How long apply runs before other tasks get the thread. An ordinary entry with 10,000 elements takes many milliseconds.
const APPLY_TURN_MAX: Duration = Duration::from_millis(2);
/// A smaller entry applies in about the time of a yield: see `StateStore::yield_to_append`.
const YIELD_BYTES_MIN: u64 = 2 * 1024;
/// A slower disk does not hold up apply.
const FLUSH_WAIT_MAX: Duration = Duration::from_millis(5);

/// openraft's view of the machine.
pub struct StateStore<M: StateMachine> {
    key: LogKey,
    /// Identifies this run of the replica to `SnapshotFiles`.
    pub(crate) life: SnapshotEpoch,
    pub(crate) builds: Arc<BuildStatus>,
    storage: Reporter,
    shared: SharedMachine<M>,
    tier: ReplicaTier,
    long_work: LongWork,
    files: Arc<SnapshotFiles>,
    digests: Arc<Digests>,
    /// Held while the current snapshot file and the machine change together. A tokio lock: held
    /// across file work.
    installing: Arc<tokio::sync::Mutex<()>>,
    /// If set, counts the evictions and expirations caused by entries that this node proposed. Every replica removes a
    /// cache entry, but the sum over the nodes counts it once.
    counted: Option<Arc<RaftMetrics>>,
    /// Times the apply of entries that this node proposed.
    timer: Option<Arc<EntryTimer>>,
    /// The log is in memory, so the replica never restarts from a snapshot. A file is written only when a follower
    /// needs one. Until then openraft gets a promise: metadata without a file, which lets it purge the log.
    on_demand: bool,
    /// Log id of the last promise: openraft may purge up to it.
    promised: Option<LogId>,
    /// The last build that was started for a follower.
    on_demand_build: Option<OnDemandBuild>,
    /// Has the entries behind placeholders, the budget of a walk, and the commit index.
    log: Option<LogStore>,
    /// The pace of the last walk, until apply finds that the walk has ended.
    pace: Option<Arc<WalkPace>>,
    /// The commit index after the last yield of `yield_to_append`.
    yielded_for: u64,
    /// Names the entry in which the node dies or panics.
    marker: Option<EntryMarker>,
    replay: Arc<ReplayProgress>,
    /// The last index of the replay, until the replica has caught up.
    replay_end: Option<u64>,
}

impl<M: StateMachine> StateStore<M> {
    /// A fresh machine; openraft installs the current snapshot and replays the log by itself.
    /// Begins another life of the replica among the snapshot files.
    pub fn new(
        key: LogKey,
        machine: M,
        files: Arc<SnapshotFiles>,
        digests: Arc<Digests>,
        storage: Reporter,
    ) -> Self {
        let (life, builds) = (files.next_epoch(key), Arc::default());
        let membership = StoredMembership::default();
        let fresh =
            AppliedMachine { machine, applied: None, membership, installs: 0, stopped: false };
        let installing = Arc::default();
        let shared = Arc::new(MachineLock::new(fresh));
        StateStore {
            key,
            life,
            builds,
            storage,
            shared,
            files,
            digests,
            installing,
            tier: ReplicaTier::default(),
            long_work: LongWork::default(),
            counted: None,
            timer: None,
            on_demand: false,
            promised: None,
            on_demand_build: None,
            log: None,
            pace: None,
            yielded_for: 0,
            marker: None,
            replay: Arc::default(),
            replay_end: None,
        }
    }

    /// Connects the store to its replica's log and tier, and to the node's services.
    pub(crate) fn on_node(self, deps: &ReplicaDeps, log: &LogStore, tier: &ReplicaTier) -> Self {
        StateStore {
            tier: tier.clone(),
            long_work: deps.long_work.clone(),
            counted: Some(Arc::new(deps.metrics.of::<RaftMetrics>().clone())),
            timer: Some(Arc::clone(log.timer())),
            on_demand: deps.wal.is_none(),
            log: Some(log.clone()),
            ..self
        }
    }

    pub(crate) fn with_marker(self, marker: Option<EntryMarker>) -> Self {
        StateStore { marker, ..self }
    }

    /// Handle for readers.
    pub fn shared(&self) -> SharedMachine<M> {
        Arc::clone(&self.shared)
    }

    /// Restores the machine of a snapshot and makes its file the current one.
    async fn restore(
        &self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData<M>,
    ) -> Result<M, io::Error> {
        match snapshot {
            SnapshotData::Received { writer, machine } => {
                self.files.offload(move || writer.publish()).await?;
                Ok(*machine)
            }
            SnapshotData::Verified { writer, file } => {
                // Published last, so that a restart never finds a snapshot that cannot be loaded.
                let loaded =
                    Box::pin(vacate_and_load(self.key, &self.shared, &self.files, file)).await;
                let machine = loaded.map_err(|error| self.tier.stop_unreadable(&error))?;
                self.files.offload(move || writer.publish()).await?;
                Ok(*machine)
            }
            SnapshotData::Nothing | SnapshotData::Building(_) => {
                Err(io::Error::other("no snapshot was built"))
            }
            SnapshotData::File(file) => {
                self.replay.on_snapshot_opened(meta.last_log_id, file.len);
                let (at, meta) = ((self.key, self.life), encode_meta(meta));
                let residency = self.tier.residency();
                let restored =
                    Box::pin(restore_file(&self.files, residency, at, meta, *file, &self.replay))
                        .await;
                // The file is intact, so the node starts the replica again when its tier has recovered.
                restored.map_err(|error| match error.kind() {
                    io::ErrorKind::Interrupted if residency.is_some() => {
                        self.tier.stop_unreadable(&error)
                    }
                    _ => error,
                })
            }
        }
    }

    /// Call between applies: the builder walks the state exactly at `applied`.
    fn builder(&mut self, walks: bool) -> SnapshotBuilder<M> {
        let budget = self.log.as_ref().and_then(LogStore::snapshot_memory_bytes);
        let pace = Arc::new(WalkPace::new(budget.unwrap_or(u64::MAX)));
        let mut state = self.shared.write();
        let steps = self.counted.as_ref().map(|metrics| metrics.snapshot_step_seconds.clone());
        if walks {
            let _timed = steps.as_ref().map(Histogram::start_timer);
            state.machine.snapshot_begin();
            self.builds.backups.on_walk_begun(state.applied.map_or(0, |id| id.index));
            self.pace = Some(Arc::clone(&pace));
        }
        let meta =
            SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() };
        SnapshotBuilder {
            key: self.key,
            life: self.life,
            builds: Arc::clone(&self.builds),
            storage: self.storage.clone(),
            shared: Arc::clone(&self.shared),
            files: Arc::clone(&self.files),
            tier: self.tier.clone(),
            meta,
            installs: state.installs,
            installing: Arc::clone(&self.installing),
            walks,
            pace,
            steps,
        }
    }

    /// Lets a follower first answer the append that committed `index`: the leader waits for that answer, not for apply.
    /// Apply then runs while the leader applies and replies. One wait serves all that is committed, so apply cannot fall behind.
    async fn yield_to_append(&mut self, index: u64) {
        let Some(log) = self.log.as_ref().filter(|_| index > self.yielded_for) else { return };
        if log.is_durable() {
            _ = Box::pin(tokio::time::timeout(FLUSH_WAIT_MAX, log.earlier_flushes())).await;
        }
        tokio::task::yield_now().await;
        self.yielded_for = log.committed().map_or(0, |id| id.index);
    }

    /// Waits until the walk lets an entry of `bytes` apply. Abandons a stuck walk, which frees its memory.
    async fn keep_pace(&mut self, bytes: u64) {
        let Some(pace) = &self.pace else { return };
        match pace.admit(bytes).await {
            WalkState::Running => return,
            WalkState::Ended => {}
            WalkState::Abandoned => {
                let mut state = self.shared.write();
                // Otherwise the walk is that of `Replica::leave_snapshot`.
                if !state.stopped {
                    state.machine.snapshot_end();
                }
            }
        }
        self.pace = None;
    }

    /// Starts to write a snapshot for a follower. Requests during the build share it.
    fn begin_on_demand(&mut self) -> Option<SnapshotOf<M>> {
        self.shared.read().applied?;
        let (promised, is_damaged) = (self.promised, self.builds.is_file_damaged());
        let build = match self.on_demand_build.take().filter(|it| it.serves(promised, is_damaged)) {
            Some(build) => build,
            None => {
                let builder = self.builder(true);
                let (done, written) = watch::channel(None);
                let build = OnDemandBuild { meta: builder.meta.clone(), written };
                // Not in the follower's task, which may be dropped: `snapshot_end` must be called.
                drop(task::spawn("snapshot", async move {
                    let built = task::guarded("snapshot", builder.build_or_report()).await;
                    done.send_replace(Some(built.is_some_and(|built| built.is_some())));
                }));
                build
            }
        };
        self.on_demand_build = Some(build.clone());
        Some(Snapshot {
            meta: build.meta.clone(),
            snapshot: SnapshotData::Building(Box::new(build)),
        })
    }

    /// openraft stops the replica for good after such an error. If the disk failed, and not just this file, the storage
    /// restarts and the replica with it.
    fn fatal(&self, error: io::Error) -> io::Error {
        // A damaged file, or a replica that was stopped meanwhile.
        let own = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Interrupted);
        if !own {
            let text = format!("snapshot of {}: {error}", self.key);
            self.storage.failed("snapshot", &text, error.kind());
        }
        error
    }

    /// Applies an entry on the runtime. `None` if it is long: nothing has changed then.
    fn apply_short(&self, entry: &Entry, own: bool) -> Result<Option<Applied>, io::Error> {
        if matches!(&entry.payload, EntryPayload::Normal(payload) if M::is_long_entry(&payload.0)) {
            return Ok(None);
        }
        let index = entry.log_id.index;
        let timed = self.timer.as_ref().filter(|_| own).map(|timer| (timer, now()));
        let result = {
            let mut state = self.shared.write();
            // Dropped before the lock, so that every reader of a partial entry sees it.
            let _guard = OnPanic(|| on_panic(&self.tier.broken, self.marker.as_ref(), index));
            let counted = self.counted.as_deref().filter(|_| own);
            let (key, tier, digests) = (self.key, &self.tier, &self.digests);
            EntryTimer::measure(self.timer.as_deref().filter(|_| own), index, || {
                apply_locked(&mut *state, key, tier, digests, counted, entry, M::apply_if_short)
            })?
        };
        let Some((applied, dropped)) = result else { return Ok(None) };
        if let Some((timer, began)) = timed {
            timer.on_applied(index, began, now());
        }
        drop_elsewhere(&self.files, dropped);
        Ok(Some(applied))
    }

    /// Runs `StateMachine::prebuild`. The shard serves reads meanwhile.
    async fn prebuild(&self, entry: &Entry) -> Option<Box<dyn Send>> {
        let EntryPayload::Normal(payload) = &entry.payload else { return None };
        let (shared, payload) = (self.shared(), payload.0.clone());
        shared.is_prebuilding.store(true, Ordering::Relaxed);
        let turn = self.long_work.turn_to_build().await;
        let (broken, marker, index) =
            (self.tier.broken.clone(), self.marker.clone(), entry.log_id.index);
        let run = move || {
            let _guard = OnPanic(|| on_panic(&broken, marker.as_ref(), index));
            let read = || RwLockReadGuard::map(shared.read(), |state| &state.machine);
            let built = M::prebuild(read, payload);
            shared.is_prebuilding.store(false, Ordering::Relaxed);
            built.map(|built| (built, turn))
        };
        Some(Box::new(heavy::run(run).await?))
    }

    /// Applies a long entry outside the runtime. The shard serves reads until it is this entry's turn.
    async fn apply_long(&self, entry: Entry, own: bool) -> Result<Applied, io::Error> {
        let (key, index, began) = (self.key, entry.log_id.index, now());
        let _working = self.long_work.begin(key.group);
        // The proposer has done that before it proposed.
        let prebuilt = if own { None } else { self.prebuild(&entry).await };
        let turn = self.long_work.turn_to_apply().await;
        let (tier, digests) = (self.tier.clone(), Arc::clone(&self.digests));
        let counted = self.counted.as_ref().filter(|_| own).cloned();
        let (marker, timer) = (self.marker.clone(), self.timer.clone().filter(|_| own));
        let apply = move |state: &mut AppliedMachine<M>| {
            let (_turn, _guard) =
                (turn, OnPanic(|| on_panic(&tier.broken, marker.as_ref(), index)));
            let always = |machine: &mut M, index, payload| machine.apply(index, payload).map(Some);
            EntryTimer::measure(timer.as_deref(), index, || {
                apply_locked(state, key, &tier, &digests, counted.as_deref(), &entry, always)
            })
        };
        let (applied, dropped) =
            self.shared.write_long(apply).await?.expect("`always` declines nothing");
        drop_elsewhere(&self.files, prebuilt);
        if let Some(timer) = self.timer.as_ref().filter(|_| own) {
            timer.on_applied(index, began, now());
        }
        drop_elsewhere(&self.files, dropped);
        Ok(applied)
    }
}

#[cold]
fn on_panic(broken: &CancellationToken, marker: Option<&EntryMarker>, index: u64) {
    broken.cancel();
    if let Some(marker) = marker {
        marker.on_panic(index);
    }
}

/// The result of an entry, and its garbage.
type AppliedWithGarbage = (Applied, Option<Box<dyn Send>>);

/// `None` if `apply` declines the payload.
fn apply_locked<M: StateMachine>(
    state: &mut AppliedMachine<M>,
    key: LogKey,
    tier: &ReplicaTier,
    digests: &Digests,
    counted: Option<&RaftMetrics>,
    entry: &Entry,
    apply: impl FnOnce(&mut M, u64, Bytes) -> Result<Option<Applied>, wire::Error>,
) -> Result<Option<AppliedWithGarbage>, io::Error> {
    // openraft's shutdown does not wait for its worker, which may still have entries to apply.
    if state.stopped {
        return Err(io::Error::other(format!("replica {key} has stopped")));
    }
    let before = state.machine.removed();
    let index = entry.log_id.index;
    assert!(state.applied.is_none_or(|id| id.index < index), "entries apply once, in order");
    if !matches!(entry.payload, EntryPayload::Normal(_)) {
        state.machine.skip_to(index);
    }
    let applied = match &entry.payload {
        EntryPayload::Blank => {
            state.machine.begin_term();
            Applied::Nothing
        }
        EntryPayload::Normal(payload) => {
            match tier.apply(key, index, || apply(&mut state.machine, index, payload.0.clone()))? {
                Some(applied) => applied,
                None => return Ok(None),
            }
        }
        EntryPayload::Membership(membership) => {
            state.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            Applied::Nothing
        }
    };
    state.applied = Some(entry.log_id);
    if let Some(metrics) = counted {
        let Removed { evicted, expired, expired_fields } = state.machine.removed();
        metrics.leader_evictions.inc_by(evicted - before.evicted);
        metrics.leader_expirations.inc_by(expired - before.expired);
        metrics.leader_field_expirations.inc_by(expired_fields - before.expired_fields);
    }
    if Digests::is_checkpoint(index) {
        digests.record(index, state.machine.digest());
    }
    Ok(Some((applied, state.machine.take_garbage())))
}

impl<M: StateMachine> RaftStateMachine<TypeConfig> for StateStore<M> {
    type SnapshotData = SnapshotData<M>;
    type SnapshotBuilder = SnapshotBuilder<M>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.shared.read();
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut count, mut turn_began) = (0, now());
        let mut deferred = DeferredReader::default();
        while let Some(next) = entries.next().await {
            let (mut entry, responder) = next?;
            if is_placeholder(&entry)
                && let Some(log) = &self.log
            {
                entry = deferred.read(log, entry.log_id).await?;
            }
            if responder.is_none() && entry_bytes(&entry) >= YIELD_BYTES_MIN {
                self.yield_to_append(entry.log_id.index).await;
            }
            if self.pace.is_some() {
                self.keep_pace(entry_bytes(&entry)).await;
            }
            let mark = match &self.marker {
                Some(marker) if marker.covers(entry.log_id.index) => {
                    Some(Box::new(Box::pin(marker.mark(entry.log_id.index)).await))
                }
                _ => None,
            };
            // Only an entry that this node proposed has a responder.
            let (own, has_tier) = (responder.is_some(), self.tier.residency().is_some());
            let pins = match &entry.payload {
                EntryPayload::Normal(payload) if has_tier => {
                    self.tier.pin_for_apply(&self.shared, &payload.0).await?
                }
                _ => Vec::new(),
            };
            let applied = match self.apply_short(&entry, own)? {
                Some(applied) => applied,
                None => Box::pin(self.apply_long(entry, own)).await?,
            };
            drop(pins);
            if let Some(mark) = mark {
                mark.on_applied();
            }
            // Every responder is answered, or the proposer would wait for ever.
            if let Some(responder) = responder
                && !is_disabled(Safeguard::ApplyAnswer)
            {
                responder.send(applied);
            }
            if has_tier {
                let values = self.shared.write().machine.take_new_values();
                self.tier.after_apply(values, own).await?;
            }
            if self.replay_end.is_some() {
                Box::pin(self.check_caught_up()).await;
            }
            count += 1;
            // A simulation's time passes only while other tasks can run.
            let is_late = now() - turn_began >= APPLY_TURN_MAX && !heavy::runs_in_place();
            if count % APPLIED_IN_A_ROW_MAX == 0 || is_late {
                tokio::task::yield_now().await;
                turn_began = now();
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        let builder = self.builder(!self.on_demand);
        self.promised = builder.meta.last_log_id;
        builder
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData<M>,
    ) -> Result<(), io::Error> {
        let _installing = Arc::clone(&self.installing).lock_owned().await;
        let next = match &snapshot {
            SnapshotData::Received { machine, .. } => Some(machine.as_ref()),
            SnapshotData::File(_)
            | SnapshotData::Verified { .. }
            | SnapshotData::Nothing
            | SnapshotData::Building(_) => None,
        };
        // Invariant: log id and log time of the machine only grow. A snapshot that would take them back stops this
        // replica, not the node.
        check_install(&self.shared.read(), meta.last_log_id, next).map_err(|detail| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {detail}", self.key))
        })?;
        let machine = self.restore(meta, snapshot).await.map_err(|error| self.fatal(error))?;
        let mut machine = *self.index_restored(Box::new(machine), meta).await;
        self.digests.clear();
        let replaced = {
            let mut state = self.shared.write();
            machine.take_over(&state.machine);
            machine.skip_to(meta.last_log_id.map_or(0, |id| id.index));
            let installed = AppliedMachine {
                machine,
                applied: meta.last_log_id,
                membership: meta.last_membership.clone(),
                installs: state.installs + 1,
                stopped: state.stopped,
            };
            Box::new(std::mem::replace(&mut *state, installed))
        };
        if self.tier.residency().is_some() {
            // Each cold value releases its record.
            drop_elsewhere(&self.files, Some(replaced));
        } else {
            // Awaited, so that the next transfer never finds two machines in memory (INV-8).
            self.files.offload(move || drop(replaced)).await;
        }
        self.on_demand_build = None;
        self.pace = None;
        if let Some(metrics) = &self.counted {
            metrics.snapshots_installed.inc();
        }
        reached(Probe::SnapshotInstalled);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<M>>, io::Error> {
        if self.on_demand {
            return Ok(self.begin_on_demand());
        }
        let current = current_snapshot(&self.files, self.key).await;
        // A replica that runs has the state in memory, so only this transfer fails.
        if let Err(error) = &current
            && error.kind() == io::ErrorKind::InvalidData
            && self.shared.applied().is_some()
        {
            self.builds.on_read_failed(error);
            let meta = SnapshotMeta::default();
            return Ok(Some(Snapshot { meta, snapshot: SnapshotData::Nothing }));
        }
        current.map_err(|error| self.fatal(error))
    }
}

#[cfg(test)]
mod tests;
