//! openraft's state machine: a `StateMachine` behind a lock, with snapshots in files.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::RwLock;
use prometheus::Histogram;
use raftcache_core::testing::mutant::{Safeguard, taken_out};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;
use raftcache_core::types::{LogKey, wire};
use serde::{Deserialize, Serialize};

use super::builds::Builds;
use super::deferred_drop::drop_elsewhere;
use super::digests::Digests;
use super::machine::{Applied, Removed, Restorer, StateMachine};
use super::snapshot_checks::check_install;
use super::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::metrics::Metrics;
use crate::runtime::{task, watch};
use crate::storage::health::Reporter;
use crate::storage::snapshot_files::{Life, SnapshotFile, SnapshotFiles, SnapshotWriter};

/// Entries that are applied before other tasks get the thread. At a start openraft replays the whole log without
/// waiting for anything: the node would answer nobody meanwhile, and its watchdog would end it.
const APPLIED_IN_A_ROW_MAX: usize = 16;

/// The machine and how far it is applied, always changed together.
#[derive(Debug)]
pub struct AppliedMachine<M> {
    /// The machine.
    pub machine: M,
    /// Last applied log id.
    pub applied: Option<LogId>,
    /// Last applied membership.
    pub membership: StoredMembership,
    /// Snapshots installed since this process began: a builder whose machine was replaced must not
    /// commit what it has.
    pub installs: u64,
    /// The replica has stopped, and the rest of its log was applied past openraft (`Replica::leave_snapshot`).
    pub ended: bool,
}

/// Shared between openraft's apply task and our readers. A parking_lot lock: held for one entry or
/// one look, never across an await.
pub type SharedMachine<M> = Arc<RwLock<AppliedMachine<M>>>;

/// Snapshot metadata as stored in the file.
#[derive(Serialize, Deserialize)]
pub struct StoredMeta(pub SnapshotMeta);

/// A snapshot on its way in or out. All is boxed: every command within openraft is as large as this, and is copied
/// several times for each entry.
pub enum SnapshotData<M: StateMachine> {
    /// On disk, to be sent or restored from.
    File(Box<SnapshotFile>),
    /// A build that was given up, or one that is only begun when somebody needs it: there is no file.
    Nothing,
    /// On its way to the disk since it was asked for.
    Begun(Box<Walk>),
    /// Received and checked, to be installed.
    Received {
        /// Sealed, not yet published file.
        writer: Box<SnapshotWriter>,
        /// The machine it holds.
        machine: Box<M>,
    },
}

/// A walk that was begun for a follower. Clones follow the same one.
#[derive(Clone, Debug)]
pub struct Walk {
    meta: SnapshotMeta,
    /// Whether the file is there, once that is known.
    written: watch::Receiver<Option<bool>>,
}

impl Walk {
    /// Waits until the walk has ended.
    ///
    /// # Errors
    /// If no file was written.
    pub async fn written(mut self) -> Result<(), io::Error> {
        match self.written.wait_for(Option::is_some).await.map(|written| *written) {
            Ok(Some(true)) => Ok(()),
            Ok(_) | Err(_) => Err(io::Error::other("no snapshot could be written")),
        }
    }

    /// Whether it serves another follower: it is under way, or its file joins a log that was shortened up to
    /// `promised`. One that cannot be reached asks again and again.
    fn serves(&self, promised: Option<LogId>) -> bool {
        match *self.written.borrow() {
            None => true,
            Some(written) => written && self.meta.last_log_id >= promised,
        }
    }
}

/// openraft's view of the machine.
pub struct StateStore<M: StateMachine> {
    key: LogKey,
    /// Of the replica, among the snapshot files.
    life: Life,
    builds: Arc<Builds>,
    storage: Reporter,
    shared: SharedMachine<M>,
    files: Arc<SnapshotFiles>,
    digests: Arc<Digests>,
    /// Held while the current snapshot file and the machine change together. A tokio lock: held
    /// across file work.
    installing: Arc<tokio::sync::Mutex<()>>,
    /// Counts what the entries of this node remove, if anything does.
    counted: Option<Arc<Metrics>>,
    /// The log is in memory, and nobody ever starts from a snapshot of this replica: it is only written for a
    /// follower that needs one. Until then a snapshot is a promise, by which openraft shortens the log.
    on_demand: bool,
    /// Up to where the last promise lets openraft shorten the log.
    promised: Option<LogId>,
    /// The last one that was begun for a follower.
    walk: Option<Walk>,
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
        let (life, builds) = (files.enter(key), Arc::default());
        let membership = StoredMembership::default();
        let fresh =
            AppliedMachine { machine, applied: None, membership, installs: 0, ended: false };
        let installing = Arc::default();
        let shared = Arc::new(RwLock::new(fresh));
        StateStore {
            key,
            life,
            builds,
            storage,
            shared,
            files,
            digests,
            installing,
            counted: None,
            on_demand: false,
            promised: None,
            walk: None,
        }
    }

    /// Snapshots are written when a follower needs one, if `on_demand`.
    pub fn on_demand(self, on_demand: bool) -> Self {
        StateStore { on_demand, ..self }
    }

    /// Counts in `metrics` what goes from the machine by entries that this node proposed: summed over the nodes,
    /// every entry that went is there once, although each replica removes it.
    pub fn counting(self, metrics: &Arc<Metrics>) -> Self {
        StateStore { counted: Some(Arc::clone(metrics)), ..self }
    }

    /// What becomes of the snapshots built here.
    pub fn builds(&self) -> Arc<Builds> {
        Arc::clone(&self.builds)
    }

    /// Of the replica, among the snapshot files.
    pub fn life(&self) -> Life {
        self.life
    }

    /// Handle for readers.
    pub fn shared(&self) -> SharedMachine<M> {
        Arc::clone(&self.shared)
    }

    /// The machine in a snapshot, whose file is the current one when this returns.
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
            SnapshotData::Nothing | SnapshotData::Begun(_) => {
                Err(io::Error::other("no snapshot was built"))
            }
            SnapshotData::File(file) => {
                let (files, at) = (Arc::clone(&self.files), (self.key, self.life));
                let meta = encode_meta(meta);
                self.files.offload(move || restore_file(&files, at, meta, *file)).await
            }
        }
    }

    /// To be called between applies: what it walks is the state exactly at `applied`.
    fn builder(&self, walks: bool) -> SnapshotBuilder<M> {
        let mut state = self.shared.write();
        let steps = self.counted.as_ref().map(|metrics| metrics.snapshot_step_seconds.clone());
        if walks {
            let _timed = steps.as_ref().map(Histogram::start_timer);
            state.machine.snapshot_begin();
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
            meta,
            installs: state.installs,
            installing: Arc::clone(&self.installing),
            walks,
            steps,
        }
    }

    /// The snapshot that a follower needs, from now on on its way to the disk. Those that ask while it is share it.
    fn begin_walk(&mut self) -> Option<SnapshotOf<M>> {
        self.shared.read().applied?;
        let promised = self.promised;
        let walk = match self.walk.take().filter(|walk| walk.serves(promised)) {
            Some(walk) => walk,
            None => {
                let builder = self.builder(true);
                let (done, written) = watch::channel(None);
                let walk = Walk { meta: builder.meta.clone(), written };
                // Not the follower's task: the machine must hear that the walk has ended.
                drop(task::spawn("snapshot", async move {
                    let built = task::guarded("snapshot", builder.build_or_report()).await;
                    done.send_replace(Some(built.is_some_and(|built| built.is_some())));
                }));
                walk
            }
        };
        self.walk = Some(walk.clone());
        Some(Snapshot { meta: walk.meta.clone(), snapshot: SnapshotData::Begun(Box::new(walk)) })
    }

    /// openraft ends the replica for good after such an error; if it is the disk's and not the
    /// file's, the storage begins another life, and the replica in it.
    fn fatal(&self, error: io::Error) -> io::Error {
        // A damaged file, or a replica that was stopped meanwhile.
        let own = matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::Interrupted);
        if !own {
            let text = format!("snapshot of {}: {error}", self.key);
            self.storage.failed("snapshot", &text, error.kind());
        }
        error
    }

    fn apply_one(&self, entry: Entry, own: bool) -> Result<Applied, io::Error> {
        let (applied, dropped) = self.apply_locked(entry, own)?;
        drop_elsewhere(&self.files, dropped);
        Ok(applied)
    }

    fn apply_locked(
        &self,
        entry: Entry,
        own: bool,
    ) -> Result<(Applied, Option<Box<dyn Send>>), io::Error> {
        let mut state = self.shared.write();
        // openraft's shutdown does not wait for its worker, which may still have entries to apply.
        if state.ended {
            return Err(io::Error::other(format!("replica {} has stopped", self.key)));
        }
        let before = state.machine.removed();
        let index = entry.log_id.index;
        assert!(state.applied.is_none_or(|id| id.index < index), "entries apply once, in order");
        let applied = match entry.payload {
            EntryPayload::Blank => Applied::Nothing,
            EntryPayload::Normal(payload) => {
                state.machine.apply(index, payload.0).map_err(|e| damaged(self.key, index, &e))?
            }
            EntryPayload::Membership(membership) => {
                state.membership = StoredMembership::new(Some(entry.log_id), membership);
                Applied::Nothing
            }
        };
        state.applied = Some(entry.log_id);
        if let Some(metrics) = self.counted.as_ref().filter(|_| own) {
            let Removed { evicted, expired } = state.machine.removed();
            metrics.leader_evictions.inc_by(evicted - before.evicted);
            metrics.leader_expirations.inc_by(expired - before.expired);
        }
        if Digests::is_checkpoint(index) {
            self.digests.record(index, state.machine.digest());
        }
        Ok((applied, state.machine.take_dropped()))
    }
}

/// An entry that cannot be applied.
pub(super) fn damaged(key: LogKey, index: u64, error: &wire::Error) -> io::Error {
    let message = format!("replica {key}: entry {index} cannot be decoded: {error}");
    io::Error::new(io::ErrorKind::InvalidData, message)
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
        let mut count = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            // Only who proposed an entry waits for what comes of it.
            let applied = self.apply_one(entry, responder.is_some())?;
            // Every responder is answered, or the proposer would wait for ever.
            if let Some(responder) = responder
                && !taken_out(Safeguard::ApplyAnswer)
            {
                responder.send(applied);
            }
            count += 1;
            if count % APPLIED_IN_A_ROW_MAX == 0 {
                tokio::task::yield_now().await;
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
        let _installing = self.installing.lock().await;
        let next = match &snapshot {
            SnapshotData::Received { machine, .. } => Some(machine.as_ref()),
            SnapshotData::File(_) | SnapshotData::Nothing | SnapshotData::Begun(_) => None,
        };
        // Invariant: log id and log time of the machine only grow. What would take them back ends
        // this replica, not the node.
        check_install(&self.shared.read(), meta.last_log_id, next).map_err(|detail| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {detail}", self.key))
        })?;
        let mut machine = self.restore(meta, snapshot).await.map_err(|error| self.fatal(error))?;
        self.digests.clear();
        let mut state = self.shared.write();
        machine.take_over(&state.machine);
        *state = AppliedMachine {
            machine,
            applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            installs: state.installs + 1,
            ended: state.ended,
        };
        drop(state);
        self.walk = None;
        reached(Probe::SnapshotInstalled);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<SnapshotOf<M>>, io::Error> {
        if self.on_demand {
            return Ok(self.begin_walk());
        }
        current_snapshot(&self.files, self.key).await.map_err(|error| self.fatal(error))
    }
}

/// openraft's snapshot of such a machine.
pub type SnapshotOf<M> = openraft::alias::SnapshotOf<TypeConfig, SnapshotData<M>>;

/// The current snapshot file with the metadata stored in it.
pub async fn current_snapshot<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
) -> Result<Option<SnapshotOf<M>>, io::Error> {
    let look = Arc::clone(files);
    let Some(file) = files.offload(move || look.current(key)).await? else {
        return Ok(None);
    };
    let meta = stored_meta(key, &file)?;
    Ok(Some(Snapshot { meta, snapshot: SnapshotData::File(Box::new(file)) }))
}

/// The file of a snapshot, and of which state it is. One that was only begun is waited for; another may have been written
/// since.
pub(super) async fn stored<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
    snapshot: SnapshotOf<M>,
) -> Result<(SnapshotMeta, SnapshotFile), io::Error> {
    let walk = match snapshot.snapshot {
        SnapshotData::File(file) => return Ok((snapshot.meta, *file)),
        SnapshotData::Begun(walk) => walk,
        SnapshotData::Received { .. } | SnapshotData::Nothing => {
            return Err(io::Error::other("only stored snapshots are sent"));
        }
    };
    walk.written().await?;
    let current = current_snapshot::<M>(files, key).await?;
    match current.map(|current| (current.meta, current.snapshot)) {
        Some((meta, SnapshotData::File(file))) => Ok((meta, *file)),
        _ => Err(io::Error::other("the snapshot is gone")),
    }
}

/// The metadata in a snapshot file.
pub(super) fn stored_meta(key: LogKey, file: &SnapshotFile) -> Result<SnapshotMeta, io::Error> {
    let meta = postcard::from_bytes(&file.meta);
    let StoredMeta(meta) = meta
        .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, format!("replica {key}: {e}")))?;
    Ok(meta)
}

/// Log id of the snapshot on the disk.
pub async fn snapshot_on_disk<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    key: LogKey,
) -> Result<Option<LogId>, io::Error> {
    let current = current_snapshot::<M>(files, key).await?;
    Ok(current.and_then(|snapshot| snapshot.meta.last_log_id))
}

/// Metadata as stored in the file and sent ahead of the chunks.
pub fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    postcard::to_stdvec(&StoredMeta(meta.clone())).expect("metadata is plain data").into()
}

/// Restores from a stored file, and keeps a copy of it unless it is the current snapshot already
/// (as it is when openraft recovers).
fn restore_file<M: StateMachine>(
    files: &SnapshotFiles,
    (key, life): (LogKey, Life),
    meta: Bytes,
    mut file: SnapshotFile,
) -> Result<M, io::Error> {
    let is_current = files.current(key)?.is_some_and(|current| current.meta == meta);
    let mut copy = if is_current { None } else { Some(files.begin(key, life, "copied")?) };
    let machine = read_chunks(key, &mut file, |chunk| match &mut copy {
        Some(copy) => Ok(copy.append_chunk(chunk.clone())?),
        None => Ok(()),
    })?;
    if let Some(copy) = copy {
        copy.commit(meta)?;
    }
    Ok(machine)
}

/// Restores a machine from a file, and shows `each` chunk.
pub(super) fn read_chunks<M: StateMachine>(
    key: LogKey,
    file: &mut SnapshotFile,
    mut each: impl FnMut(&Bytes) -> Result<(), io::Error>,
) -> Result<M, io::Error> {
    let mut restorer = M::Restorer::default();
    let invalid =
        |e: wire::Error| io::Error::new(io::ErrorKind::InvalidData, format!("replica {key}: {e}"));
    while let Some(chunk) = file.next_chunk()? {
        each(&chunk)?;
        restorer.push(chunk).map_err(invalid)?;
    }
    restorer.finish().map_err(invalid)
}

/// Walks the machine in chunks, between applies, into a file.
pub struct SnapshotBuilder<M: StateMachine> {
    key: LogKey,
    life: Life,
    builds: Arc<Builds>,
    storage: Reporter,
    shared: SharedMachine<M>,
    files: Arc<SnapshotFiles>,
    meta: SnapshotMeta,
    /// Of the machine that is walked.
    installs: u64,
    installing: Arc<tokio::sync::Mutex<()>>,
    /// Else it only promises.
    walks: bool,
    /// Seconds for which a step keeps the machine from its group.
    steps: Option<Histogram>,
}

impl<M: StateMachine> RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder<M> {
    type SnapshotData = SnapshotData<M>;

    /// Never fails: openraft would stop the replica for good, and all that is lost is one snapshot.
    /// The log stays, the compactor tries again.
    async fn build_snapshot(&mut self) -> Result<SnapshotOf<M>, io::Error> {
        if !self.walks {
            return Ok(Snapshot { meta: self.meta.clone(), snapshot: SnapshotData::Nothing });
        }
        // openraft takes what is not newer than its last for nothing new.
        let none = || Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotData::Nothing };
        let built = self.build_or_report().await;
        self.builds.ended(built.is_none());
        Ok(built.unwrap_or_else(none))
    }
}

impl<M: StateMachine> SnapshotBuilder<M> {
    async fn build_or_report(&self) -> Option<SnapshotOf<M>> {
        let built = self.build().await;
        let report = |error: &io::Error| {
            self.storage.hiccup("snapshot", &format!("snapshot of {}: {error}", self.key));
        };
        built.inspect_err(report).ok()
    }

    async fn build(&self) -> Result<SnapshotOf<M>, io::Error> {
        let result = self.walk().await;
        let dropped = {
            let mut state = self.shared.write();
            if state.installs == self.installs {
                let _timed = self.steps.as_ref().map(Histogram::start_timer);
                state.machine.snapshot_end();
            }
            state.machine.take_dropped()
        };
        drop_elsewhere(&self.files, dropped);
        result?;
        // The one just built, or the one that was installed meanwhile.
        let current = current_snapshot(&self.files, self.key).await?;
        current.ok_or_else(|| io::Error::other("the snapshot just written is gone"))
    }

    /// Writes and commits the file, unless a snapshot of the leader replaces the machine first:
    /// then that one is the newer, and what was walked is no state of the new machine.
    async fn walk(&self) -> Result<(), io::Error> {
        let (files, key, life) = (Arc::clone(&self.files), self.key, self.life);
        let mut writer = self.files.offload(move || files.begin(key, life, "built")).await?;
        loop {
            let chunk = {
                let mut state = self.shared.write();
                if state.installs != self.installs {
                    return Ok(());
                }
                let _timed = self.steps.as_ref().map(Histogram::start_timer);
                state.machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES)
            };
            let Some(chunk) = chunk else { break };
            writer =
                self.files.offload(move || writer.append_chunk(chunk).map(|()| writer)).await?;
            // The group goes on between two chunks.
            tokio::task::yield_now().await;
        }
        let _not_installing = self.installing.lock().await;
        if self.shared.read().installs == self.installs {
            let meta = encode_meta(&self.meta);
            self.files.offload(move || writer.commit(meta)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;
    use raftcache_core::types::{GroupId, NodeId, ReplicaId};

    use super::*;
    use crate::raft::cluster_machine::ClusterStateMachine;
    use crate::raft::types::{ReplicaNode, log_id};
    use crate::storage::sim_files::SimFiles;

    fn store() -> StateStore<ClusterStateMachine> {
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        let files = Arc::new(SnapshotFiles::new(SimFiles::new(1), "/snapshots").unwrap());
        let storage = Reporter::unwatched(Metrics::new());
        StateStore::new(key, ClusterStateMachine::default(), files, Arc::default(), storage)
    }

    /// As many as openraft replays in one call.
    async fn apply_64(store: &mut StateStore<ClusterStateMachine>) -> Result<(), io::Error> {
        let blank =
            |index| Ok((Entry { log_id: log_id(1, index), payload: EntryPayload::Blank }, None));
        store.apply(futures_util::stream::iter((1..=64).map(blank))).await
    }

    #[tokio::test]
    async fn entries_that_are_left_when_the_replica_has_ended_are_not_applied() {
        let mut store = store();
        let shared = store.shared();
        let leave = async {
            let mut state = shared.write();
            (state.applied, state.ended) = (Some(log_id(1, 70)), true);
        };
        let (applied, ()) = tokio::join!(biased; apply_64(&mut store), leave);
        assert!(applied.unwrap_err().to_string().ends_with("has stopped"));
        assert_eq!(shared.read().applied, Some(log_id(1, 70)));
    }

    #[tokio::test]
    async fn other_tasks_run_while_a_log_is_replayed() {
        let mut store = store();
        let shared = store.shared();
        let other = async { shared.read().applied };
        let (replayed, seen) = tokio::join!(biased; apply_64(&mut store), other);
        replayed.unwrap();
        assert_eq!(seen, Some(log_id(1, APPLIED_IN_A_ROW_MAX as u64)));
        assert_eq!(shared.read().applied, Some(log_id(1, 64)));
    }

    /// A follower that cannot be reached asks without end, and many may ask.
    #[tokio::test(start_paused = true)]
    async fn on_demand_the_machine_is_walked_once_for_each_promise() {
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        let files = Arc::new(SnapshotFiles::new(SimFiles::new(1), "/snapshots").unwrap());
        let storage = Reporter::unwatched(Metrics::new());
        let machine = ClusterStateMachine::default();
        let store = StateStore::new(key, machine, Arc::clone(&files), Arc::default(), storage);
        let mut store = store.on_demand(true);
        assert!(store.get_current_snapshot().await.unwrap().is_none(), "nothing is applied");
        let apply = |store: &StateStore<_>, index| {
            let entry = Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
            store.apply_one(entry, false).unwrap();
        };
        let mut given = Vec::new();
        for index in 1..=6 {
            apply(&store, index);
            if index == 4 {
                let promise = store.get_snapshot_builder().await.build_snapshot().await.unwrap();
                assert_eq!(promise.meta.last_log_id, Some(log_id(1, 4)));
            }
            let Snapshot { meta, snapshot } = store.get_current_snapshot().await.unwrap().unwrap();
            let SnapshotData::Begun(walk) = snapshot else { panic!("it is begun") };
            walk.written().await.unwrap();
            given.push(meta.last_log_id.unwrap().index);
        }
        assert_eq!(given, [1, 1, 1, 4, 4, 4]);
        assert_eq!(files.keys().unwrap(), [key]);
    }

    /// openraft's own types in postcard. A change needs a new format of data directories
    /// (`storage::identity`) and a new peer protocol.
    #[test]
    fn the_bytes_of_metadata_are_golden() {
        let nodes = BTreeMap::from([(ReplicaId(5), ReplicaNode { node: NodeId(6) })]);
        let voters = vec![BTreeSet::from([ReplicaId(5)])];
        let membership = Membership::new(voters, nodes).expect("valid membership");
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(3, 300)),
            last_membership: StoredMembership::new(Some(log_id(1, 2)), membership),
        };
        let golden = "0103ac02 010102 010105 010506 00".replace(' ', "");
        assert_eq!(wire::hex(&encode_meta(&meta)), golden);
    }
}
