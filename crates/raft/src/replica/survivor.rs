//! Recovers the state that a stopped replica left on the disk, and saves that of an in-memory replica.

use std::io;
use std::sync::Arc;

use openraft::{EntryPayload, RaftLogReader as _};
use raftcache_core::shard::tiered::PinnedValue;
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;
use raftcache_storage::fatal_entries::EntryMarker;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::{self, LogAccess, Wal};
use tokio::sync::{Semaphore, mpsc};

use super::{Replica, StateMachine};
use crate::apply::applied_machine::{AppliedMachine, SharedMachine};
use crate::apply::machine_lock::MachineLock;
use crate::log::recovery::for_each_entry;
use crate::snapshot::install::FileRestore;
use crate::snapshot::meta::{encode_meta, stored_meta};
use crate::tier::cold_streams::fill;
use crate::tier::replica_tier::{ReplicaTier, unloaded};
use crate::tier::residency::Residency;
use crate::types::{Entry, LogId, Payload, SnapshotMeta, StoredMembership, term_of};

/// Entries that are read from the disk ahead of apply.
const READ_AHEAD_ENTRIES: usize = 8;

/// Restores the replica's snapshot, or starts from `empty`, and applies all later entries of its log. That includes
/// uncommitted entries: it is no longer known which were acknowledged. It skips the fatal entries of `marker`, and ends
/// at a damaged record.
///
/// # Errors
/// If a disk fails, the snapshot is damaged, or the tier has no room for it.
pub async fn recover_machine<M: StateMachine>(
    key: LogKey,
    files: &Arc<SnapshotFiles>,
    wal: Option<Arc<dyn Wal>>,
    residency: Option<&Arc<Residency>>,
    marker: Option<&EntryMarker>,
    empty: Box<M>,
) -> Result<M, io::Error> {
    let (mut machine, mut applied, directory) = (empty, None, Arc::clone(files));
    if let Some(file) = files.offload(move || directory.current(key)).await? {
        applied = stored_meta(key, &file)?.last_log_id;
        *machine = FileRestore::new(key, file, None, residency).run(files, residency).await?;
    }
    let membership = StoredMembership::default();
    let state = Arc::new(MachineLock::new(AppliedMachine {
        machine: *machine,
        applied,
        membership,
        installs: 0,
        stopped: true,
    }));
    // A simulated disk is read in place, where the reader cannot wait.
    let ahead = if files.is_simulated() { Semaphore::MAX_PERMITS } else { READ_AHEAD_ENTRIES };
    let (sender, mut entries) = mpsc::channel(ahead);
    let read = files.offload(move || {
        let Some(wal) = wal else { return Ok(()) };
        let damage = for_each_entry_after(key, wal.as_ref(), applied, |entry| {
            let sent =
                sender.try_send(entry).or_else(|full| sender.blocking_send(full.into_inner()));
            sent.map_err(|_| io::ErrorKind::Interrupted.into())
        })?;
        if let Some(error) = damage {
            tracing::warn!(replica = %key, %error, "recovering a replica only up to its damage");
        }
        Ok::<_, io::Error>(())
    });
    let replay = async {
        // No replica runs that an unreadable value could stop.
        let tier = ReplicaTier::default();
        let mut next_index = applied.map_or(0, |id| id.index + 1);
        while let Some(entry) = entries.recv().await {
            let index = entry.log_id.index;
            let apply = apply_behind(key, &state, (&tier, residency), entry);
            apply_unless_fatal(marker, index, apply).await?;
            next_index = index + 1;
        }
        // The log has no place for these, so they share the index after its end.
        while let Some(entry) = owed_entry(&state) {
            let apply = apply_behind(key, &state, (&tier, residency), entry);
            if !apply_unless_fatal(marker, next_index, apply).await? {
                break;
            }
        }
        Ok::<_, io::Error>(())
    };
    tokio::try_join!(biased; read, replay)?;
    Ok(Arc::into_inner(state).expect("the replay has ended").into_inner().machine)
}

/// Visits the entries that continue `snapshot`, and returns the damage that ended them. The damage may hide that the
/// snapshot has replaced entries of an earlier term.
fn for_each_entry_after(
    key: LogKey,
    wal: &dyn Wal,
    snapshot: Option<LogId>,
    mut visit: impl FnMut(Entry) -> io::Result<()> + Send,
) -> io::Result<Option<wal::Error>> {
    let (term, from) = snapshot.map_or((0, 0), |id| (term_of(&id), id.index + 1));
    let mut continues = true;
    for_each_entry(key, wal, from, |entry| {
        continues &= term_of(&entry.log_id) >= term;
        if continues { visit(entry) } else { Ok(()) }
    })
}

/// What a stopped replica has left on the disk.
#[derive(Debug, Default)]
pub struct Inspection {
    /// The term and the index of the last entry of its log or snapshot. Of a damaged replica only the index may be known.
    pub last: (u64, u64),
    /// It has been a voter, so it was no longer being copied.
    pub was_voter: bool,
    /// The log goes on after `last`, with a damaged record.
    pub is_cut_short: bool,
    /// Why nothing can be recovered.
    pub damage: Option<io::Error>,
}

/// Reads all that `recover_machine` would, and applies nothing. Blocks on the device.
pub fn inspect(key: LogKey, files: &SnapshotFiles, wal: Option<&dyn Wal>) -> Inspection {
    let mut found = Inspection::default();
    let mut read = || -> Result<(), io::Error> {
        let mut snapshot = None;
        if let Some(file) = files.current(key)? {
            let meta = stored_meta(key, &file)?;
            found.was_voter = meta.last_membership.voter_ids().any(|id| id == key.replica);
            if let Some(id) = meta.last_log_id {
                (found.last, snapshot) = ((term_of(&id), id.index), Some(id));
            }
            files.verify(key)?;
        }
        let Some(wal) = wal else { return Ok(()) };
        let damage = for_each_entry_after(key, wal, snapshot, |entry| {
            found.last = (term_of(&entry.log_id), entry.log_id.index);
            if let EntryPayload::Membership(members) = entry.payload {
                found.was_voter |= members.voter_ids().any(|id| id == key.replica);
            }
            Ok(())
        })?;
        found.is_cut_short = damage.is_some();
        damage.filter(|_| found.last == (0, 0)).map_or(Ok(()), |error| Err(io::Error::other(error)))
    };
    let damage = read().err();
    if let Some(wal) = wal.filter(|_| damage.is_some())
        && let Ok(scanned) = wal.scan(key, LogAccess::Read, &mut |_| Ok(()))
    {
        found.last.1 = found.last.1.max(scanned.last_index.unwrap_or(0));
    }
    Inspection { damage, ..found }
}

/// Runs `apply` under a mark. Returns false if the entry is fatal, and was skipped.
async fn apply_unless_fatal(
    marker: Option<&EntryMarker>,
    index: u64,
    apply: impl Future<Output = Result<(), io::Error>>,
) -> Result<bool, io::Error> {
    let Some(marker) = marker else { return apply.await.map(|()| true) };
    if marker.is_fatal(index) {
        return Ok(false);
    }
    let mark = marker.mark(index).await;
    apply.await?;
    mark.on_applied();
    Ok(true)
}

fn owed_entry<M: StateMachine>(state: &SharedMachine<M>) -> Option<Entry> {
    let state = state.read();
    let payload = EntryPayload::Normal(Payload(state.machine.owed_entry()?));
    Some(Entry { log_id: state.applied?, payload })
}

/// Applies an entry without openraft, within the node's budget for values.
async fn apply_behind<M: StateMachine>(
    key: LogKey,
    state: &SharedMachine<M>,
    (tier, residency): (&ReplicaTier, Option<&Arc<Residency>>),
    entry: Entry,
) -> Result<(), io::Error> {
    let (index, applied) = (entry.log_id.index, Some(entry.log_id));
    if matches!(entry.payload, EntryPayload::Blank) {
        state.write().machine.begin_term();
    }
    let EntryPayload::Normal(payload) = entry.payload else {
        state.write().applied = applied;
        return Ok(());
    };
    let mut pins = Vec::new();
    if let Some(residency) = residency {
        residency.wait_for_spill().await?;
        pins = load_pinned(tier, || state.read().machine.pin_values(&payload.0)).await?;
    }
    let (is_long, tier) = (M::is_long_entry(&payload.0), tier.clone());
    let apply = move |state: &mut AppliedMachine<M>| {
        tier.apply(key, index, || state.machine.apply(index, payload.0))
            .map(|_| state.applied = applied)
    };
    if is_long {
        state.write_long(apply).await?;
    } else {
        apply(&mut state.write())?;
    }
    residency.inspect(|residency| residency.admit(state.write().machine.take_new_values()));
    drop(pins);
    tokio::task::yield_now().await;
    Ok(())
}

/// Pins values and loads the cold ones. `ReplicaTier::pin_for_apply` would load nothing for a stopped replica.
async fn load_pinned(
    tier: &ReplicaTier,
    pin: impl Fn() -> Vec<PinnedValue>,
) -> Result<Vec<PinnedValue>, io::Error> {
    let mut pins = pin();
    loop {
        let cold = unloaded(&pins);
        if cold.is_empty() {
            return Ok(pins);
        }
        let values = Vec::from_iter(cold.iter().map(|pin| pin.value().clone()));
        let stored = tier.load_bulk(&values).await?;
        cold.iter().zip(stored).for_each(|(pin, stored)| pin.fill(stored));
        pins = pin();
    }
}

impl<M: StateMachine> Replica<M> {
    /// Writes a snapshot of a replica whose log is in memory, with the state that `recover_machine` would recover. Call it
    /// after the replica has shut down and is unreachable; it may be retried.
    ///
    /// # Errors
    /// If a disk fails.
    pub async fn leave_snapshot(&self) -> Result<(), io::Error> {
        let (inner, key, files) = (&self.inner, self.inner.key, &self.inner.context.files);
        let directory = Arc::clone(files);
        inner.machine.free().await;
        inner.machine.write().stopped = true;
        // A broken replica holds a part of an entry or lacks values, so it is no survivor.
        let is_broken = inner.tier.broken.is_cancelled() || inner.machine.is_vacant();
        if !is_broken {
            self.apply_remaining_log().await?;
        }
        if is_broken || inner.machine.read().machine.live_bytes() == 0 {
            // An earlier file must go too: it holds keys that were removed since.
            return Ok(files.offload(move || directory.remove(key)).await?);
        }
        let meta = {
            let mut state = inner.machine.write();
            // A walk that was begun for a follower ends.
            state.installs += 1;
            state.machine.snapshot_begin();
            SnapshotMeta { last_log_id: state.applied, last_membership: state.membership.clone() }
        };
        let begin = move || directory.begin(key, directory.epoch(key), "left behind").map(Box::new);
        let mut writer = files.offload(begin).await?;
        loop {
            let chunk = inner.machine.write().machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES);
            let Some(chunk) = chunk else { break };
            let chunk = fill(&inner.tier, chunk).await?;
            writer = files.offload(move || writer.append_chunk(chunk).map(|()| writer)).await?;
        }
        Ok(files.offload(move || writer.commit(encode_meta(&meta))).await?)
    }

    /// Reads the log in pages, because most of it may be in the tier.
    async fn apply_remaining_log(&self) -> Result<(), io::Error> {
        let (inner, mut log) = (&self.inner, self.inner.log.clone());
        loop {
            let next = inner.machine.read().applied.map_or(0, |id| id.index + 1);
            let entries = log.limited_get_log_entries(next, u64::MAX).await?;
            if entries.is_empty() {
                return Ok(());
            }
            for entry in entries {
                let tier = (&inner.tier, inner.tier.residency());
                apply_behind(inner.key, &inner.machine, tier, entry).await?;
            }
        }
    }
}
