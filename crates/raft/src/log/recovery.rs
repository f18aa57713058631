//! Reads a replica's log from the write-ahead log: into memory, into the tier, or entry by entry.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_core::types::{LogKey, wire};
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::{Error, LogAccess, LogRecord, Recovered, Wal};
use tokio::sync::{Semaphore, mpsc};

use crate::log::compactor::FOLLOWER_BUDGETS;
use crate::log::entry_codec::{decode_log_id, decode_parts, decode_vote};
use crate::log::spill::LogSpill;
use crate::log::state::MemoryLog;
use crate::types::{Entry, log_id};

/// Entries that are read ahead of the writes to the tier.
const READ_AHEAD_ENTRIES: usize = 8;

fn undecodable(key: LogKey, what: &'static str) -> impl Fn(wire::Error) -> Error {
    move |error| Error::Damaged { log: key, detail: format!("{what}: {error}") }
}

fn check_index(key: LogKey, found: u64, expected: u64) -> Result<(), Error> {
    if found == expected {
        return Ok(());
    }
    Err(Error::Damaged { log: key, detail: format!("entry {found} where {expected} belongs") })
}

fn decode(key: LogKey, record: LogRecord) -> Result<Entry, Error> {
    decode_parts(log_id(record.term, record.index), record.tag, record.payload)
        .map_err(undecodable(key, "entry"))
}

/// Adds what the write-ahead log recovered to `log`.
pub(crate) fn restore(
    key: LogKey,
    mut log: MemoryLog,
    recovered: Recovered,
) -> Result<MemoryLog, Error> {
    let Recovered { vote, committed, purged, records, .. } = recovered;
    log.vote = vote.map(decode_vote).transpose().map_err(undecodable(key, "vote"))?;
    log.committed =
        committed.map(decode_log_id).transpose().map_err(undecodable(key, "committed"))?;
    if let Some((index, marker)) = purged {
        let id = decode_log_id(marker).map_err(undecodable(key, "purge marker"))?;
        if id.index != index {
            let detail = format!("purge marker {id} at index {index}");
            return Err(Error::Damaged { log: key, detail });
        }
        log.purge(id);
    }
    check_index(key, log.first_index(), log.purged.map_or(0, |id| id.index + 1))?;
    for record in records {
        check_index(key, record.index, log.next_index())?;
        log.push(decode(key, record)?);
    }
    Ok(log)
}

/// Opens a log, and spills its entries while they are read. Also returns `Recovered::fresh`.
///
/// # Errors
/// `Refused` if the entries fit neither in the tier nor in memory. The call may then be repeated.
pub(crate) async fn restore_spilling(
    key: LogKey,
    wal: Arc<dyn Wal>,
    files: &SnapshotFiles,
    spill: &LogSpill,
) -> Result<(MemoryLog, bool), Error> {
    // A simulated disk is read in place, where the reader cannot wait.
    let ahead = if files.is_simulated() { Semaphore::MAX_PERMITS } else { READ_AHEAD_ENTRIES };
    let (sender, mut receiver) = mpsc::channel(ahead);
    let scan = files.offload(move || {
        wal.scan(key, LogAccess::Open, &mut |record| {
            let sent = sender.try_send(decode(key, record)?);
            sent.or_else(|full| sender.blocking_send(full.into_inner())).map_err(|_| Error::Closed)
        })
    });
    let log = Mutex::new(MemoryLog::default());
    let collect = async {
        let mut failure = None;
        while let Some(entry) = receiver.recv().await {
            overwrite(&mut log.lock(), entry);
            // While the tier takes no writes, a start may hold as much as a running follower.
            let fits = spill.is_scratch()
                || log.lock().resident_bytes() <= FOLLOWER_BUDGETS * spill.memory_budget();
            if fits && spill.is_failing() {
                continue;
            }
            if failure.is_none()
                && let Err(error) = spill.step(&log).await
                && !fits
            {
                // The queued entries still arrive, so a scan that has ended is complete.
                receiver.close();
                failure = Some(error);
            }
        }
        failure
    };
    let scanned = match tokio::join!(biased; scan, collect) {
        (Err(Error::Closed), Some(error)) => {
            let detail = format!("the log of replica {key} does not fit in memory: {error}");
            return Err(Error::Refused { detail });
        }
        (scanned, _) => scanned?,
    };
    let (mut log, is_fresh) = (log.into_inner(), scanned.marks.fresh);
    let end = scanned.last_index.map_or(0, |index| index + 1);
    log.truncate_from(end);
    let log = restore(key, log, scanned.marks)?;
    check_index(key, log.next_index(), end)?;
    Ok((log, is_fresh))
}

/// Adds an entry of a scan. The entries before a gap were purged.
fn overwrite(log: &mut MemoryLog, entry: Entry) {
    let index = entry.log_id.index;
    log.truncate_from(if index > log.next_index() { 0 } else { index });
    log.push(entry);
}

/// Visits the entries of a stopped replica from index `from` on, one in memory at a time. Ends at a damaged record, and
/// returns that damage. Blocks on the device.
pub(crate) fn for_each_entry(
    key: LogKey,
    wal: &dyn Wal,
    from: u64,
    mut visit: impl FnMut(Entry) -> io::Result<()> + Send,
) -> io::Result<Option<Error>> {
    // The first scan finds the index at which each term begins, so that the second can skip replaced entries.
    let (mut terms, mut last_read) = (BTreeMap::new(), None);
    let scanned = wal.scan(key, LogAccess::Read, &mut |record| {
        last_read = Some(record.index);
        drop(terms.split_off(&record.index));
        if terms.values().next_back() != Some(&record.term) {
            terms.insert(record.index, record.term);
        }
        Ok(())
    });
    let (purged, last_index) = match scanned {
        Ok(scanned) => (scanned.marks.purged, scanned.last_index),
        Err(Error::Damaged { .. }) => (None, last_read),
        Err(error) => return Err(io::Error::other(error)),
    };
    let first = purged.map_or(0, |(index, _)| index + 1);
    if from < first {
        let last = from.saturating_sub(1);
        let what =
            format!("the log of replica {key} begins at {first}, its snapshot ends at {last}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    let end = last_index.map_or(0, |index| index + 1).max(from);
    let (mut next, mut visited) = (from, Ok(()));
    let scanned = wal.scan(key, LogAccess::Read, &mut |record| {
        let term = terms.range(..=next).next_back().map(|(_, term)| *term);
        if visited.is_ok() && next < end && (record.index, Some(record.term)) == (next, term) {
            next += 1;
            visited = visit(decode(key, record)?);
        }
        Ok(())
    });
    visited?;
    match scanned.and_then(|_| check_index(key, next, end)) {
        Ok(()) => Ok(None),
        Err(damage @ Error::Damaged { .. }) => Ok(Some(damage)),
        Err(error) => Err(io::Error::other(error)),
    }
}
