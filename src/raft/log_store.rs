//! openraft's log storage: entries in memory, mirrored into the node's write-ahead log.
//!
//! Every entry that is not purged stays in memory (bounded by the compactor), so replication and
//! apply never read the device; the write-ahead log is read once, at start.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::APPEND_BYTES_MAX;
use tokio::sync::Notify;

use super::entry_codec::{encode_log_id, encode_vote, entry_bytes, payload_parts};
use super::entry_timer::EntryTimer;
use super::log_state::{MemoryLog, restore};
use super::types::{Entry, LogId, TypeConfig, Vote, term_of, vote_for_nobody};
use crate::runtime::clock::now;
use crate::storage::wal::{self, LogRecord, Recovered, Wal, WalOp};

/// The log of one replica. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LogStore {
    shared: Arc<LogShared>,
}

#[derive(Debug)]
struct LogShared {
    key: LogKey,
    /// A std-style lock: held for moments, never across an await.
    state: Mutex<MemoryLog>,
    /// `None` in `memory` durability.
    wal: Option<Arc<dyn Wal>>,
    /// Waited for by the compactor alone.
    grew: Notify,
    /// Bytes of entries above which `grew` is notified.
    grown_bytes: AtomicU64,
    /// Wakes the replication streams, which `grew` with its one waiter does not.
    appended: Notify,
    shrank: Notify,
    timer: Arc<EntryTimer>,
}

impl LogStore {
    /// Opens a log from the recovered records (none in `memory` durability).
    pub fn open(
        key: LogKey,
        wal: Option<Arc<dyn Wal>>,
        recovered: Recovered,
    ) -> Result<Self, wal::Error> {
        let state = restore(key, recovered)?;
        let shared = LogShared {
            key,
            state: Mutex::new(state),
            timer: Arc::new(EntryTimer::new(wal.is_some())),
            wal,
            grew: Notify::new(),
            grown_bytes: AtomicU64::new(0),
            appended: Notify::new(),
            shrank: Notify::new(),
        };
        Ok(LogStore { shared: Arc::new(shared) })
    }

    /// Makes a durable log known to the device before anything depends on it: from now on an empty
    /// recovery means that the log was lost.
    pub async fn mark_begun(&self) -> Result<(), wal::Error> {
        if self.shared.wal.is_none() || !self.is_pristine() {
            return Ok(());
        }
        self.submit_awaited(WalOp::TruncateAfter(None)).await
    }

    /// Makes the log follow the snapshot that is on the disk when a replica starts. An install puts
    /// the snapshot there first and cuts the log afterwards: a crash in between leaves a log that
    /// ends before the snapshot, or one that another leader wrote. Nothing in such a log is of use,
    /// and openraft cannot start on it.
    pub async fn follow_snapshot(&self, last: LogId) -> Result<(), wal::Error> {
        if self.holds(last) || is_disabled(Safeguard::FollowSnapshot) {
            return Ok(());
        }
        tracing::debug!(replica = %self.shared.key, snapshot = %last, "log begins after the snapshot");
        {
            let mut state = self.shared.state.lock();
            state.entries.clear();
            state.bytes = 0;
            state.purged = Some(last);
        }
        self.submit_awaited(WalOp::TruncateAfter(None)).await?;
        self.submit_awaited(purge_to(last)).await
    }

    /// Committed log id as known here.
    pub fn committed(&self) -> Option<LogId> {
        self.shared.state.lock().committed
    }

    /// True if the replica has never voted nor stored an entry.
    pub fn is_pristine(&self) -> bool {
        let state = self.shared.state.lock();
        state.vote.is_none() && state.entries.is_empty() && state.purged.is_none()
    }

    /// False in `memory` durability.
    pub fn is_durable(&self) -> bool {
        self.shared.wal.is_some()
    }

    pub(super) fn timer(&self) -> &Arc<EntryTimer> {
        &self.shared.timer
    }

    /// Bytes of entries in memory.
    pub fn bytes(&self) -> u64 {
        self.shared.state.lock().bytes
    }

    /// Waits until an append after this call, or since the last such wait, that leaves more than
    /// `bytes` bytes of entries in memory. For one waiter.
    pub async fn grown_over(&self, bytes: u64) {
        self.shared.grown_bytes.store(bytes, Ordering::Release);
        self.shared.grew.notified().await;
    }

    /// Index of the last entry, or of the last purged one; 0 if there never was one.
    pub fn last_index(&self) -> u64 {
        self.shared.state.lock().next_index().saturating_sub(1)
    }

    /// The oldest entry that is not purged.
    pub fn oldest(&self) -> Option<Entry> {
        self.shared.state.lock().entries.front().cloned()
    }

    /// Index of the last entry that was purged; 0 if none was.
    pub fn purged_index(&self) -> u64 {
        self.shared.state.lock().purged.map_or(0, |id| id.index)
    }

    /// True if the log holds the entry, or held it and purged it.
    pub fn holds(&self, id: LogId) -> bool {
        let state = self.shared.state.lock();
        if state.purged.is_some_and(|purged| purged.index >= id.index) {
            return true;
        }
        let entry = state.entries.get(state.position(id.index));
        entry.is_some_and(|entry| entry.log_id == id)
    }

    /// True if this replica promised more than `vote`: that leader's record of this log is out of date.
    pub fn votes_above(&self, vote: &Vote) -> bool {
        self.shared.state.lock().vote.is_some_and(|own| own > *vote)
    }

    /// True if this is the vote that is in the log: no later one was given.
    pub fn holds_vote(&self, vote: &Vote) -> bool {
        self.shared.state.lock().vote == Some(*vote)
    }

    /// Term of the last vote that was given; 0 if there was none.
    pub fn vote_term(&self) -> u64 {
        self.shared.state.lock().vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// Waits until there are entries after `index`.
    pub async fn reaches_past(&self, index: u64) {
        loop {
            let appended = self.shared.appended.notified();
            tokio::pin!(appended);
            appended.as_mut().enable();
            if self.shared.state.lock().next_index() > index + 1 {
                return;
            }
            appended.await;
        }
    }

    /// Waits until entries were dropped after this call, or since the last such wait. For one waiter.
    pub async fn shrunk(&self) {
        self.shared.shrank.notified().await;
    }

    /// Highest index to purge so that at most `bytes_max` bytes of entries remain. Searches from the nearer end,
    /// because a log can hold millions of entries and appends wait for the lock.
    pub fn purge_candidate(&self, bytes_max: u64) -> Option<u64> {
        let state = self.shared.state.lock();
        if bytes_max < state.bytes / 2 {
            let mut kept = 0;
            let last = state.entries.iter().rfind(|entry| {
                kept += entry_bytes(entry);
                kept > bytes_max
            });
            return last.map(|entry| entry.log_id.index);
        }
        let (mut kept, mut last) = (state.bytes, None);
        for entry in &state.entries {
            if kept <= bytes_max {
                break;
            }
            kept -= entry_bytes(entry);
            last = Some(entry.log_id.index);
        }
        last
    }

    fn submit(&self, op: WalOp, done: wal::FlushCallback) {
        match &self.shared.wal {
            Some(wal) => wal.submit(self.shared.key, op, done),
            None => done(Ok(())),
        }
    }

    /// Submits a change and waits until it is as durable as the mode makes it.
    async fn submit_awaited(&self, op: WalOp) -> Result<(), wal::Error> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        let done: wal::FlushCallback = Box::new(move |result| {
            // The receiver is gone only if the replica is being dropped.
            let _ = tx.send(result);
        });
        self.submit(op, done);
        rx.await.map_err(|_| wal::Error::Closed)?
    }

    /// Submits a change whose failure surfaces at the next awaited one (the log is poisoned then).
    fn submit_unawaited(&self, op: WalOp) {
        let key = self.shared.key;
        self.submit(
            op,
            Box::new(move |result| {
                if let Err(error) = result {
                    // The storage has reported it, once for all logs (`storage::health`).
                    tracing::debug!(log = %key, %error, "write-ahead log change failed");
                }
            }),
        );
    }
}

fn purge_to(id: LogId) -> WalOp {
    WalOp::Purge { index: id.index, marker: encode_log_id(&id) }
}

fn io_error(error: wal::Error) -> io::Error {
    match error {
        wal::Error::Io(inner) => io::Error::new(inner.kind(), inner),
        other => io::Error::other(other),
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let start = match range.start_bound() {
            Bound::Included(i) => *i,
            Bound::Excluded(i) => i + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(i) => i + 1,
            Bound::Excluded(i) => *i,
            Bound::Unbounded => u64::MAX,
        };
        let state = self.shared.state.lock();
        let (from, to) = (state.position(start), state.position(end));
        Ok(state.entries.range(from..to.max(from)).cloned().collect())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.state.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        let state = self.shared.state.lock();
        let (from, to) = (state.position(start), state.position(end));
        let mut bytes = 0;
        let mut entries = Vec::new();
        for entry in state.entries.range(from..to.max(from)) {
            bytes += usize::try_from(entry_bytes(entry)).unwrap_or(APPEND_BYTES_MAX);
            if bytes > APPEND_BYTES_MAX && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.shared.state.lock();
        let last = state.entries.back().map(|e| e.log_id).or(state.purged);
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // Persist, then reply: a vote that could be forgotten elects two leaders in one term. The vote for nobody
        // promises nothing, and after a crash it would contradict the one that `initialize` makes up.
        if *vote != vote_for_nobody() {
            self.submit_awaited(WalOp::Vote(encode_vote(vote))).await.map_err(io_error)?;
        }
        self.shared.state.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.shared.state.lock().committed = committed;
        if let Some(id) = committed
            && self.shared.wal.is_some()
        {
            self.submit_unawaited(WalOp::Committed(encode_log_id(&id)));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.state.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let durable = self.shared.wal.is_some();
        let mut records = Vec::new();
        let bytes = {
            let mut state = self.shared.state.lock();
            for entry in entries {
                let index = entry.log_id.index;
                let starts = state.entries.is_empty() && state.purged.is_none();
                assert!(starts || index == state.next_index(), "openraft appends without holes");
                if durable {
                    let (tag, payload) = payload_parts(&entry);
                    records.push(LogRecord { term: term_of(&entry.log_id), index, tag, payload });
                }
                state.bytes += entry_bytes(&entry);
                state.entries.push_back(entry);
            }
            state.bytes
        };
        if bytes > self.shared.grown_bytes.load(Ordering::Acquire) {
            self.shared.grew.notify_one();
        }
        self.shared.appended.notify_waiters();
        if is_disabled(Safeguard::FlushFirst) {
            self.submit_unawaited(WalOp::Append(records));
            callback.io_completed(Ok(()));
            return Ok(());
        }
        let timed = records
            .first()
            .zip(records.last())
            .map(|(first, last)| (Arc::clone(&self.shared.timer), first.index..=last.index));
        // Persist, then acknowledge: the callback runs after the flush.
        let done: wal::FlushCallback = Box::new(move |result| {
            if let Some((timer, indexes)) = timed {
                timer.on_flushed(indexes, now());
            }
            callback.io_completed(result.map_err(io_error));
        });
        self.submit(WalOp::Append(records), done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        {
            let mut state = self.shared.state.lock();
            let keep = last.map_or(0, |id| state.position(id.index + 1));
            let dropped: u64 = state.entries.range(keep..).map(entry_bytes).sum();
            state.entries.truncate(keep);
            state.bytes -= dropped;
        }
        self.shared.shrank.notify_one();
        let op = WalOp::TruncateAfter(last.map(|id| id.index));
        if is_disabled(Safeguard::TruncateFirst) || is_disabled(Safeguard::FollowSnapshot) {
            self.submit_unawaited(op);
            return Ok(());
        }
        // Awaited: openraft may publish a snapshot next, and after a crash a log that contradicts the
        // snapshot on the disk would be found (see `follow_snapshot`).
        self.submit_awaited(op).await.map_err(io_error)
    }

    async fn purge(&mut self, id: LogId) -> Result<(), io::Error> {
        {
            let mut state = self.shared.state.lock();
            let drop = state.position(id.index + 1);
            let dropped: u64 = state.entries.range(..drop).map(entry_bytes).sum();
            state.entries.drain(..drop);
            let len = state.entries.len();
            if len < state.entries.capacity() / 16 {
                state.entries.shrink_to(4 * len);
            }
            state.bytes -= dropped;
            if state.purged.is_none_or(|purged| purged.index < id.index) {
                state.purged = Some(id);
            }
        }
        self.shared.shrank.notify_one();
        // Not awaited: entries that a crash brings back are covered by the snapshot, which is on the disk.
        self.submit_unawaited(purge_to(id));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use raftcache_core::types::{GroupId, ReplicaId};

    use super::*;
    use crate::raft::types::log_id;

    #[tokio::test]
    async fn a_purge_keeps_as_many_entries_as_fit() {
        let key = LogKey { group: GroupId(1), replica: ReplicaId(1) };
        let mut log = LogStore::open(key, None, Recovered::default()).unwrap();
        let blank = |index| Entry { log_id: log_id(1, index), payload: EntryPayload::Blank };
        log.append((0..10).map(blank), IOFlushed::noop()).await.unwrap();
        let size = entry_bytes(&blank(0));
        for bytes_max in 0..12 * size {
            assert_eq!(log.purge_candidate(bytes_max), 9u64.checked_sub(bytes_max / size));
        }
    }
}
