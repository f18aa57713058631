//! Installs a snapshot: the checks before it replaces a state machine (log id and log time only grow), and the restore
//! of a machine from a file.
//!
//! A follower syncs the snapshot, durably truncates contradicting entries, publishes the snapshot, and purges the
//! covered entries. After a crash in between, the next start drops a log that ends before the snapshot or contradicts
//! it.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::shard::tiered::WeakValue;
use raftcache_core::types::{LogKey, wire};
use raftcache_storage::snapshot::files::{
    SnapshotEpoch, SnapshotFile, SnapshotFiles, SnapshotWriter,
};

use crate::apply::applied_machine::AppliedMachine;
use crate::apply::replay_progress::ReplayProgress;
use crate::apply::state_machine::{Restorer, StateMachine};
use crate::tier::cold_streams::{new_restorer, spill};
use crate::tier::residency::Residency;
use crate::types::LogId;

/// A snapshot that is newer than `known` must also reach further: else both name committed entries
/// of one index.
pub fn follows(known: Option<LogId>, last: LogId) -> Result<(), String> {
    match known {
        Some(known) if last > known && last.index <= known.index => {
            Err(format!("{last} contradicts {known}, which is committed here"))
        }
        _ => Ok(()),
    }
}

/// A newer machine's log time is not earlier.
pub fn log_time_grows<M: StateMachine>(present: &M, next: &M) -> Result<(), String> {
    let (present_ms, next_ms) = (present.log_time_ms(), next.log_time_ms());
    if next_ms < present_ms {
        return Err(format!("its log time {next_ms} ms is before {present_ms} ms"));
    }
    Ok(())
}

/// Checks that a snapshot is not older than the present machine, and `follows` and `log_time_grows`.
pub fn check_install<M: StateMachine>(
    present: &AppliedMachine<M>,
    last: Option<LogId>,
    next: Option<&M>,
) -> Result<(), String> {
    if last < present.applied {
        return Err(format!("a snapshot of {last:?} is older than the machine"));
    }
    last.map_or(Ok(()), |last| follows(present.applied, last))?;
    next.map_or(Ok(()), |next| log_time_grows(&present.machine, next))
}

/// Restores from a stored file, and keeps a copy of it unless it is the current snapshot already
/// (as it is when openraft recovers).
pub(crate) async fn restore_file<M: StateMachine>(
    files: &Arc<SnapshotFiles>,
    residency: Option<&Arc<Residency>>,
    (key, life): (LogKey, SnapshotEpoch),
    meta: Bytes,
    file: SnapshotFile,
    progress: &Arc<ReplayProgress>,
) -> Result<M, io::Error> {
    let directory = Arc::clone(files);
    let begin_copy = move || match directory.current(key)? {
        Some(current) if current.meta == meta => Ok(None),
        _ => directory.begin(key, life, "copied").map(|writer| Some((writer, meta))),
    };
    let copy = files.offload(begin_copy).await?;
    let mut restore = FileRestore::<M>::new(key, file, copy, residency);
    restore.progress = Arc::clone(progress);
    restore.run(files, residency).await
}

/// Restores a machine from a file, and spills its values chunk by chunk.
pub(crate) struct FileRestore<M: StateMachine> {
    key: LogKey,
    file: SnapshotFile,
    /// Gets every chunk, and is committed with this metadata.
    copy: Option<(SnapshotWriter, Bytes)>,
    restorer: M::Restorer,
    progress: Arc<ReplayProgress>,
}

impl<M: StateMachine> FileRestore<M> {
    /// Boxed, because it moves between threads for each chunk.
    pub(crate) fn new(
        key: LogKey,
        file: SnapshotFile,
        copy: Option<(SnapshotWriter, Bytes)>,
        residency: Option<&Arc<Residency>>,
    ) -> Box<Self> {
        Box::new(FileRestore {
            key,
            file,
            copy,
            restorer: new_restorer(residency),
            progress: Arc::default(),
        })
    }

    pub(crate) async fn run(
        mut self: Box<Self>,
        files: &SnapshotFiles,
        residency: Option<&Arc<Residency>>,
    ) -> Result<M, io::Error> {
        loop {
            let values;
            (values, self) =
                files.offload(move || self.read().map(|values| (values, self))).await?;
            if values.is_empty() {
                return files.offload(move || self.finish()).await;
            }
            spill(residency, values).await?;
        }
    }

    /// Reads until a chunk has tiered values, and returns them. Returns none at the end of the file.
    fn read(&mut self) -> Result<Vec<WeakValue>, io::Error> {
        let mut values = Vec::new();
        while values.is_empty()
            && let Some(chunk) = self.file.next_chunk()?
        {
            if let Some((writer, _)) = &mut self.copy {
                writer.append_chunk(chunk.clone())?;
            }
            self.progress.on_chunk(chunk.len());
            self.restorer.push(chunk).map_err(|error| invalid(self.key, &error))?;
            values = self.restorer.take_new_values();
        }
        Ok(values)
    }

    fn finish(self) -> Result<M, io::Error> {
        let machine = self.restorer.finish().map_err(|error| invalid(self.key, &error))?;
        if let Some((writer, meta)) = self.copy {
            writer.commit(meta)?;
        }
        Ok(machine)
    }
}

fn invalid(key: LogKey, error: &wire::Error) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("replica {key}: {error}"))
}

#[cfg(test)]
mod tests {
    use raftcache_core::shard::machine::{Machine, MachineConfig};
    use raftcache_core::types::Batch;
    use raftcache_core::types::Level;
    use raftcache_core::types::slot_set::SlotSet;

    use super::*;
    use crate::types::log_id;

    #[test]
    fn a_newer_snapshot_reaches_further() {
        let known = Some(log_id(3, 9));
        assert!(follows(None, log_id(1, 0)).is_ok());
        for last in [log_id(3, 10), log_id(4, 10), log_id(3, 9), log_id(2, 12)] {
            assert!(follows(known, last).is_ok(), "{last}");
        }
        for last in [log_id(4, 9), log_id(4, 3)] {
            assert!(follows(known, last).unwrap_err().contains("contradicts"), "{last}");
        }
    }

    #[test]
    fn log_time_does_not_go_back() {
        let config = |hash_seed| MachineConfig {
            bytes_max: 1 << 20,
            hash_seed,
            versions_from: 0,
            migrations_after: Default::default(),
            owned: SlotSet::all(),
            level: Level::MAX,
        };
        let (early, mut late) = (Machine::new(config(1)), Machine::new(config(1)));
        let batch = Batch { stamp_ms: 5, ..Batch::default() };
        Machine::apply(&mut late, &batch, &mut Vec::new());
        assert!(log_time_grows(&early, &late).is_ok());
        assert!(log_time_grows(&late, &early).unwrap_err().contains("before 5 ms"));
    }
}
