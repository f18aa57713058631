//! Recovers the state that a stopped replica left on the disk, and saves that of an in-memory replica.

use std::io;
use std::sync::Arc;

use openraft::{EntryPayload, RaftLogReader as _};
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::SNAPSHOT_CHUNK_BYTES;

use super::{Replica, StateMachine};
use crate::raft::applied_machine::undecodable_entry;
use crate::raft::log_state;
use crate::raft::snapshot_install::read_chunks;
use crate::raft::snapshot_meta::{encode_meta, stored_meta};
use crate::raft::types::{Entry, SnapshotMeta};
use crate::storage::snapshot_files::SnapshotFiles;
use crate::storage::wal::Wal;

/// Restores the replica's snapshot, or starts from `empty`, and applies all later entries of its log. That includes
/// uncommitted entries: it is no longer known which were acknowledged. Blocks on the device.
///
/// # Errors
/// If the disk fails or the data is damaged.
pub fn recover_machine<M: StateMachine>(
    key: LogKey,
    files: &SnapshotFiles,
    wal: Option<&dyn Wal>,
    empty: M,
) -> Result<M, io::Error> {
    let (mut machine, mut applied) = (empty, None);
    if let Some(mut file) = files.current(key)? {
        applied = stored_meta(key, &file)?.last_log_id.map(|id| id.index);
        machine = read_chunks(key, &mut file, |_| Ok(()))?;
    }
    let Some(wal) = wal else { return Ok(machine) };
    let log =
        wal.read(key).and_then(|log| log_state::restore(key, log)).map_err(io::Error::other)?;
    if applied.map_or(0, |index| index + 1) < log.first_index() {
        let (first, last) = (log.first_index(), applied.unwrap_or(0));
        let what =
            format!("the log of replica {key} begins at {first}, its snapshot ends at {last}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    apply_behind(key, &mut machine, applied, log.entries)?;
    Ok(machine)
}

fn apply_behind<M: StateMachine>(
    key: LogKey,
    machine: &mut M,
    applied: Option<u64>,
    entries: impl IntoIterator<Item = Entry>,
) -> Result<(), io::Error> {
    for entry in entries {
        let index = entry.log_id.index;
        if let EntryPayload::Normal(payload) = entry.payload
            && applied.is_none_or(|applied| index > applied)
        {
            machine
                .apply(index, payload.0)
                .map_err(|error| undecodable_entry(key, index, &error))?;
        }
    }
    Ok(())
}

impl<M: StateMachine> Replica<M> {
    /// Writes a snapshot of a replica whose log is in memory, with the state that `recover_machine` would recover. Call it
    /// after the replica has shut down and is unreachable; it may be retried.
    ///
    /// # Errors
    /// If the disk fails.
    pub async fn leave_snapshot(&self) -> Result<(), io::Error> {
        if self.inner.broken.is_cancelled() {
            // It holds a part of an entry, so it is no survivor.
            return Ok(());
        }
        let (key, files) = (self.inner.key, Arc::clone(&self.inner.context.files));
        let (machine, mut log) = (Arc::clone(&self.inner.machine), self.inner.log.clone());
        let entries = log.try_get_log_entries(..).await?;
        let write = move || {
            let meta = {
                let mut state = machine.write();
                let applied = state.applied.map(|id| id.index);
                let last_log_id = entries.last().map(|entry| entry.log_id).max(state.applied);
                apply_behind(key, &mut state.machine, applied, entries)?;
                (state.applied, state.stopped) = (last_log_id, true);
                if state.machine.live_bytes() == 0 {
                    // An earlier file must go too: it holds keys that were removed since.
                    return Ok(files.remove(key)?);
                }
                // A walk that was begun for a follower ends.
                state.installs += 1;
                state.machine.snapshot_begin();
                SnapshotMeta { last_log_id, last_membership: state.membership.clone() }
            };
            let mut writer = files.begin(key, files.epoch(key), "left behind")?;
            loop {
                let chunk = machine.write().machine.snapshot_chunk(SNAPSHOT_CHUNK_BYTES);
                let Some(chunk) = chunk else { break };
                writer.append_chunk(chunk)?;
            }
            writer.commit(encode_meta(&meta))?;
            Ok(())
        };
        self.inner.context.files.offload(write).await
    }
}
