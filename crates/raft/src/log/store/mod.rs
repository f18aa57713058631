//! openraft's log storage: entries in memory, mirrored into the node's write-ahead log.
//!
//! The write-ahead log is read once, at start. Entries beyond the log's share of memory spill (`spill`).

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{Stream, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::watch;
use raftcache_core::collection::Relocator;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::LogKey;
use raftcache_core::types::limits::APPEND_BYTES_MAX;
use raftcache_storage::snapshot::files::SnapshotFiles;
use raftcache_storage::wal::{self, LogRecord, Recovered, Wal, WalOp};
use tokio::sync::Notify;

use crate::entry_timer::EntryTimer;
use crate::log::deferred::defer;
use crate::log::entry_codec::{encode_log_id, encode_vote, payload_parts};
use crate::log::recovery::{restore, restore_spilling};
use crate::log::spill::LogSpill;
use crate::log::stall::{CoreStall, watch_write};
use crate::log::state::MemoryLog;
use crate::safeguards::RaftSafeguards as _;
use crate::types::{Entry, LogId, TypeConfig, Vote, term_of, vote_for_nobody};

mod budgets;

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
    /// `None` for the controller, whose log is small.
    spill: Option<LogSpill>,
    /// The least budget of a durable log for its shard's slots, bytes.
    slots_budget: AtomicU64,
    /// Waited for by the compactor alone.
    grew: Notify,
    /// Bytes of entries above which `grew` is notified.
    grown_bytes: AtomicU64,
    /// Wakes the replication streams, which `grew` with its one waiter does not.
    appended: Notify,
    shrank: Arc<Notify>,
    /// The one waiter that `shrank` wakes passes it on to the others.
    shrank_relayed: Notify,
    timer: Arc<EntryTimer>,
    /// Counts the appends that were submitted to the write-ahead log.
    appends_submitted: AtomicU64,
    /// Counts the appends whose flush has ended, with or without success.
    appends_ended: watch::Sender<u64>,
    stall: watch::Sender<CoreStall>,
}

impl LogStore {
    /// Opens a log from the recovered records (none in `memory` durability).
    pub fn open(
        key: LogKey,
        wal: Option<Arc<dyn Wal>>,
        recovered: Recovered,
    ) -> Result<Self, wal::Error> {
        Ok(Self::new(key, wal, restore(key, MemoryLog::default(), recovered)?, None))
    }

    /// Reads the log from the write-ahead log, if there is one. Also returns `Recovered::fresh`.
    pub(crate) async fn recover(
        key: LogKey,
        wal: Option<Arc<dyn Wal>>,
        files: &SnapshotFiles,
        spill: Option<LogSpill>,
    ) -> Result<(Self, bool), wal::Error> {
        let (state, is_fresh) = match (wal.clone(), &spill) {
            (None, _) => (MemoryLog::default(), true),
            (Some(wal), Some(spill)) => Box::pin(restore_spilling(key, wal, files, spill)).await?,
            (Some(reader), None) => {
                let recovered = files.offload(move || reader.open(key)).await?;
                let is_fresh = recovered.fresh;
                return Ok((Self::open(key, wal, recovered)?, is_fresh));
            }
        };
        Ok((Self::new(key, wal, state, spill), is_fresh))
    }

    fn new(
        key: LogKey,
        wal: Option<Arc<dyn Wal>>,
        state: MemoryLog,
        spill: Option<LogSpill>,
    ) -> Self {
        let shared = LogShared {
            key,
            state: Mutex::new(state),
            timer: Arc::new(EntryTimer::new(wal.is_some())),
            wal,
            spill,
            slots_budget: AtomicU64::new(0),
            grew: Notify::new(),
            grown_bytes: AtomicU64::new(0),
            appended: Notify::new(),
            shrank: Arc::default(),
            shrank_relayed: Notify::new(),
            appends_submitted: AtomicU64::new(0),
            appends_ended: watch::Sender::new(0),
            stall: watch::Sender::default(),
        };
        LogStore { shared: Arc::new(shared) }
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
            state.truncate_from(0);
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
        state.vote.is_none() && state.last().is_none()
    }

    /// False in `memory` durability.
    pub fn is_durable(&self) -> bool {
        self.shared.wal.is_some()
    }

    /// Waits until the flushes of the appends before this call have ended.
    pub(crate) fn earlier_flushes(&self) -> impl Future<Output = ()> + '_ {
        let submitted = self.shared.appends_submitted.load(Ordering::Acquire);
        async move {
            let mut ended = self.shared.appends_ended.subscribe();
            ended.wait_for(|ended| *ended >= submitted).await.expect("the log holds a sender");
        }
    }

    pub(crate) fn watch_stall(&self) -> watch::Receiver<CoreStall> {
        self.shared.stall.subscribe()
    }

    pub(crate) fn timer(&self) -> &Arc<EntryTimer> {
        &self.shared.timer
    }

    /// Bytes of entries, spilled ones included.
    pub fn bytes(&self) -> u64 {
        self.shared.state.lock().bytes()
    }

    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.shared.state.lock().bytes_after(index)
    }

    pub(crate) fn relocate(&self, end: u64, step: &mut Relocator) -> Option<u64> {
        self.shared.state.lock().relocate(end, step)
    }

    /// Waits until an append after this call, or since the last such wait, that leaves more than
    /// `bytes` bytes of entries. For one waiter.
    pub async fn grown_over(&self, bytes: u64) {
        self.shared.grown_bytes.store(bytes, Ordering::Release);
        self.shared.grew.notified().await;
    }

    /// Index of the last entry, or of the last purged one; 0 if there never was one.
    pub fn last_index(&self) -> u64 {
        self.shared.state.lock().next_index().saturating_sub(1)
    }

    /// Id of the last entry, or of the last purged one.
    pub(crate) fn last_id(&self) -> Option<LogId> {
        self.shared.state.lock().last()
    }

    /// The oldest entry that is not purged, unless it has spilled.
    pub fn oldest(&self) -> Option<Entry> {
        self.shared.state.lock().oldest().cloned()
    }

    /// Index of the last entry that was purged; 0 if none was.
    pub fn purged_index(&self) -> u64 {
        self.shared.state.lock().purged.map_or(0, |id| id.index)
    }

    /// True if the log holds the entry, or held it and purged it.
    pub fn holds(&self, id: LogId) -> bool {
        let state = self.shared.state.lock();
        state.purged.is_some_and(|purged| purged.index >= id.index) || state.contains(id)
    }

    /// True if this replica promised more than `vote`: that leader's record of this log is out of date.
    pub fn votes_above(&self, vote: &Vote) -> bool {
        self.shared.state.lock().vote.is_some_and(|own| own > *vote)
    }

    /// True if this is the vote that is in the log: no later one was given.
    pub fn holds_vote(&self, vote: &Vote) -> bool {
        self.shared.state.lock().vote == Some(*vote)
    }

    /// The last vote that was given.
    pub fn last_vote(&self) -> Option<Vote> {
        self.shared.state.lock().vote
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

    /// Waits until entries were dropped after this call, or since the last such wait.
    pub async fn shrunk(&self) {
        tokio::select! {
            biased;
            () = self.shared.shrank.notified() => self.shared.shrank_relayed.notify_waiters(),
            () = self.shared.shrank_relayed.notified() => {}
        }
    }

    /// Highest index to purge so that at most `bytes_max` bytes of entries remain. Searches from the nearer end,
    /// because a log can hold millions of entries and appends wait for the lock.
    pub fn purge_candidate(&self, bytes_max: u64) -> Option<u64> {
        let state = self.shared.state.lock();
        if bytes_max < state.bytes() / 2 {
            let mut kept = 0;
            let last = state.sizes().rfind(|(_, bytes)| {
                kept += bytes;
                kept > bytes_max
            });
            return last.map(|(index, _)| index);
        }
        let (mut kept, mut last) = (state.bytes(), None);
        for (index, bytes) in state.sizes() {
            if kept <= bytes_max {
                break;
            }
            kept -= bytes;
            last = Some(index);
        }
        last
    }

    pub(crate) async fn read(&self, range: Range<u64>, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let (runs, resident) = self.shared.state.lock().slice(range, bytes_max);
        if runs.is_empty() {
            return Ok(resident);
        }
        let spill = self.shared.spill.as_ref().expect("only a log with a tier has runs");
        let mut entries = Vec::new();
        for run in &runs {
            entries.extend(spill.read(run).await?);
        }
        entries.extend(resident);
        Ok(entries)
    }

    /// Counts `records` as memory until they are flushed. A leader commits without its own disk, so a slow one would
    /// queue the whole log. Returns their bytes, the counter, and whom to wake.
    fn count_unflushed(&self, records: &[LogRecord]) -> Option<(u64, Arc<AtomicU64>, Arc<Notify>)> {
        let spill = self.shared.spill.as_ref().filter(|_| !records.is_empty())?;
        let bytes = records.iter().map(|record| record.payload.len() as u64).sum();
        spill.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed);
        Some((bytes, Arc::clone(&spill.unflushed_bytes), Arc::clone(&self.shared.shrank)))
    }

    fn submit(&self, op: WalOp, done: wal::FlushCallback) {
        match &self.shared.wal {
            Some(wal) => wal.submit(self.shared.key, op, done),
            None => done(Ok(())),
        }
    }

    /// Submits a change and waits until it is as durable as the mode makes it.
    async fn submit_awaited(&self, op: WalOp) -> Result<(), wal::Error> {
        Self::completion(|done| self.submit(op, done)).await
    }

    /// Waits until the acknowledged entries are on the device, also in `wal-async`.
    pub(crate) async fn flush(&self) -> Result<(), wal::Error> {
        let no_disk = || wal::Error::Refused { detail: "the log is only in memory".to_owned() };
        let wal = self.shared.wal.as_ref().ok_or_else(no_disk)?;
        Self::completion(|done| wal.flush(self.shared.key, done)).await
    }

    async fn completion(start: impl FnOnce(wal::FlushCallback)) -> Result<(), wal::Error> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        let done: wal::FlushCallback = Box::new(move |result| {
            // The receiver is gone only if the replica is being dropped.
            let _ = tx.send(result);
        });
        start(done);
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

fn indexes(range: &impl RangeBounds<u64>) -> Range<u64> {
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
    start..end
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(indexes(&range), u64::MAX).await
    }

    /// Only apply uses this stream. It yields placeholders for large and spilled entries: see `deferred`.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend {
        let (runs, resident) = self.shared.state.lock().slice(indexes(&range), u64::MAX);
        stream::iter(defer(runs, resident).map(Ok))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.shared.state.lock().vote)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start..end, APPEND_BYTES_MAX as u64).await
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.shared.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last() })
    }

    async fn get_log_reader(&mut self) -> Self::LogReader {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        // Persist, then reply: a vote that could be forgotten elects two leaders in one term. The vote for nobody
        // promises nothing, and after a crash it would contradict the one that `initialize` makes up.
        if *vote != vote_for_nobody() {
            let write = self.submit_awaited(WalOp::Vote(encode_vote(vote)));
            watch_write(&self.shared.stall, vote.leader_id.term, write).await.map_err(io_error)?;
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
                if durable {
                    let (tag, payload) = payload_parts(&entry);
                    records.push(LogRecord { term: term_of(&entry.log_id), index, tag, payload });
                }
                state.push(entry);
            }
            if let Some(spill) = &self.shared.spill {
                spill.wake_if_due(&state);
            }
            state.bytes()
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
        let unflushed = self.count_unflushed(&records);
        let ended = durable.then(|| {
            self.shared.appends_submitted.fetch_add(1, Ordering::AcqRel);
            self.shared.appends_ended.clone()
        });
        // Persist, then acknowledge: the callback runs after the flush.
        let done: wal::FlushCallback = Box::new(move |result| {
            if let Some((timer, indexes)) = timed {
                timer.on_flushed(indexes, now());
            }
            if let Some((bytes, count, shrank)) = unflushed {
                count.fetch_sub(bytes, Ordering::Relaxed);
                shrank.notify_one();
            }
            callback.io_completed(result.map_err(io_error));
            if let Some(ended) = ended {
                ended.send_modify(|count| *count += 1);
            }
        });
        self.submit(WalOp::Append(records), done);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.shared.state.lock().truncate_from(last.map_or(0, |id| id.index + 1));
        self.shared.shrank.notify_one();
        let op = WalOp::TruncateAfter(last.map(|id| id.index));
        if is_disabled(Safeguard::TruncateFirst) || is_disabled(Safeguard::FollowSnapshot) {
            self.submit_unawaited(op);
            return Ok(());
        }
        // Awaited: openraft may publish a snapshot next, and after a crash a log that contradicts the
        // snapshot on the disk would be found (see `follow_snapshot`).
        let write = self.submit_awaited(op);
        watch_write(&self.shared.stall, self.vote_term(), write).await.map_err(io_error)
    }

    async fn purge(&mut self, id: LogId) -> Result<(), io::Error> {
        self.shared.state.lock().purge(id);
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
    use crate::log::entry_codec::entry_bytes;
    use crate::types::log_id;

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
