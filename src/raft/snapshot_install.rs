//! Installs a snapshot: the checks before it replaces a state machine (log id and log time only grow), and the restore
//! of a machine from a file.

use std::io;

use bytes::Bytes;
use raftcache_core::types::{LogKey, wire};

use super::applied_machine::AppliedMachine;
use super::state_machine::{Restorer, StateMachine};
use super::types::LogId;
use crate::storage::snapshot_files::{SnapshotEpoch, SnapshotFile, SnapshotFiles};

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
pub(super) fn restore_file<M: StateMachine>(
    files: &SnapshotFiles,
    (key, life): (LogKey, SnapshotEpoch),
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

/// Restores a machine from a file, and calls `each` with every chunk.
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

#[cfg(test)]
mod tests {
    use raftcache_core::shard::machine::{Machine, MachineConfig};
    use raftcache_core::types::Batch;
    use raftcache_core::types::Level;
    use raftcache_core::types::slot_set::SlotSet;

    use super::*;
    use crate::raft::types::log_id;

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
            level: Level::ONE,
        };
        let (early, mut late) = (Machine::new(config(1)), Machine::new(config(1)));
        let batch = Batch { stamp_ms: 5, ..Batch::default() };
        Machine::apply(&mut late, &batch, &mut Vec::new());
        assert!(log_time_grows(&early, &late).is_ok());
        assert!(log_time_grows(&late, &early).unwrap_err().contains("before 5 ms"));
    }
}
