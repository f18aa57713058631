//! The one thread that writes and flushes the logs of all groups (group commit).
//!
//! It takes everything queued, writes it as one batch of the engine, flushes once, and then
//! acknowledges each change in the order submitted. Disk space is reclaimed by another thread
//! (`reclaimer`).

use std::collections::{BTreeMap, VecDeque};
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex, MutexGuard};
use raftcache_base::metrics::{Metrics, heap};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_core::types::limits::{
    WAL_BATCH_BYTES_MAX, WAL_MANIFEST_FULL_EVERY, WAL_MANIFESTS_KEPT, WAL_QUEUE_MAX,
};
use raftcache_core::types::{LogKey, limits};

use crate::engine::{Change, Engine, WriteLevel};
use crate::metrics::StorageMetrics;
use crate::wal::flush_mark::FlushMark;
use crate::wal::log_state::LogState;
use crate::wal::reclaimer::{Passes, Reclaimer};
use crate::wal::store_record::{self as record, Manifest};
use crate::wal::{Error, FlushCallback, FlushMode, WalOp};

/// After a batch, commit indexes wait this long for an append to be written with. By themselves they would cost a
/// wake-up and a write for each entry.
const LINGER: std::time::Duration = std::time::Duration::from_millis(25);
/// How often an idle thread releases its free pages. Once is not enough, because other threads free blocks in them.
pub(crate) const PURGE_INTERVAL: std::time::Duration = std::time::Duration::from_secs(2);

pub(crate) enum Submission {
    Change { key: LogKey, op: WalOp, done: FlushCallback },
    Remove { key: LogKey, done: FlushCallback },
    Flush { key: LogKey, done: FlushCallback },
}

#[derive(Default)]
struct SubmitQueue {
    items: VecDeque<Submission>,
    closing: bool,
    /// The flusher wakes by itself within `LINGER`.
    lingers: bool,
    /// A task will end this linger.
    is_wake_scheduled: bool,
    /// Set by the first failure of the device; every later change fails with it.
    broken: Option<Error>,
}

/// State shared by the callers and the flusher. Both locks are `parking_lot`: held briefly, never across an await.
/// `queue` is never locked while `logs` is held.
pub(crate) struct FlusherShared {
    queue: Mutex<SubmitQueue>,
    wake: Condvar,
    /// Logs that were opened. Locked by the flusher while it prepares a batch, not while it flushes.
    pub(crate) logs: Mutex<BTreeMap<LogKey, LogState>>,
    pub(crate) passes: Passes,
    pub(crate) metrics: StorageMetrics,
    /// Directory of the store.
    pub(crate) path: PathBuf,
}

impl FlusherShared {
    pub(crate) fn new(path: PathBuf, metrics: Arc<Metrics>) -> Self {
        let metrics = metrics.of::<StorageMetrics>().clone();
        let (queue, logs, passes) = Default::default();
        FlusherShared { queue, wake: Condvar::new(), logs, passes, metrics, path }
    }

    /// Bytes of the records that the open logs need.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.logs.lock().values().map(LogState::live_bytes).sum()
    }

    pub(crate) fn damaged(&self, detail: String) -> Error {
        Error::DamagedStore { path: self.path.clone(), detail }
    }

    /// Queues an item, or calls its callback with the error. Never waits for the device.
    ///
    /// Over `WAL_QUEUE_MAX` it fails at once, and the log of a refused change is poisoned (later changes would
    /// leave a gap). The groups bound what they have in flight far below that, so only a device that hangs leads
    /// there.
    pub(crate) fn push(self: &Arc<Self>, item: Submission) {
        let refused = {
            let mut queue = self.queue.lock();
            match queue.refusal() {
                None => {
                    let (is_urgent, lingers) = (item.is_urgent(), queue.lingers);
                    queue.items.push_back(item);
                    let schedules = lingers && is_urgent && !queue.is_wake_scheduled;
                    queue.is_wake_scheduled |= schedules;
                    drop(queue);
                    if schedules {
                        self.wake_after_ready_tasks();
                    } else if !lingers {
                        self.wake.notify_one();
                    }
                    return;
                }
                Some(error) => (item, error),
            }
        };
        let (item, error) = refused;
        let (Submission::Change { key, done, .. }
        | Submission::Remove { key, done }
        | Submission::Flush { key, done }) = item;
        if let Some(log) = self.logs.lock().get_mut(&key) {
            log.poison(error.clone());
        }
        done(Err(error));
    }

    /// Lets the other groups of this scheduler turn join the flush. Only for a flusher that lingers, which wakes by
    /// itself if the runtime stands still.
    fn wake_after_ready_tasks(self: &Arc<Self>) {
        if tokio::runtime::Handle::try_current().is_err() {
            self.wake.notify_one();
            return;
        }
        let shared = Arc::clone(self);
        task::spawn("wake flusher", async move {
            tokio::task::yield_now().await;
            shared.wake.notify_one();
        });
    }

    pub(crate) fn begin_close(&self) {
        self.queue.lock().closing = true;
        self.wake.notify_one();
    }

    /// The failure of the device, if there was one.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.queue.lock().broken.clone().map_or(Ok(()), Err)
    }

    /// Records a failure of the device, and logs the first one.
    pub(crate) fn fail(&self, error: &Error) {
        let mut queue = self.queue.lock();
        if queue.broken.is_none() {
            queue.broken = Some(error.clone());
            drop(queue);
            tracing::error!(%error, path = %self.path.display(), "write-ahead log failed");
        }
    }

    /// Fails all queued items.
    fn fail_queued(&self, error: &Error) {
        let rest = std::mem::take(&mut self.queue.lock().items);
        for item in rest {
            let (Submission::Change { done, .. }
            | Submission::Remove { done, .. }
            | Submission::Flush { done, .. }) = item;
            done(Err(error.clone()));
        }
    }
}

/// Calls the engine, which may assert on damage and on I/O errors: a panic in it is a failure of the store, not of
/// the node. State after a failure is not used again.
pub(crate) fn catch_panic<E: Engine>(
    shared: &FlusherShared,
    f: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    std::panic::catch_unwind(AssertUnwindSafe(f))
        .unwrap_or_else(|_| Err(shared.damaged(format!("{} panicked while writing", E::NAME))))
        .inspect_err(|error| shared.fail(error))
}

impl SubmitQueue {
    fn refusal(&self) -> Option<Error> {
        if let Some(error) = &self.broken {
            return Some(error.clone());
        }
        if self.closing {
            return Some(Error::Closed);
        }
        if self.items.len() >= WAL_QUEUE_MAX {
            let detail = format!("queue is at its limit of {WAL_QUEUE_MAX}: the device hangs");
            return Some(std::io::Error::new(std::io::ErrorKind::StorageFull, detail).into());
        }
        None
    }

    /// The next batch, bounded by bytes; at least one item if there is any.
    fn take(&mut self) -> Vec<Submission> {
        let mut bytes = 0;
        let mut batch = Vec::new();
        while bytes < WAL_BATCH_BYTES_MAX
            && let Some(item) = self.items.pop_front()
        {
            bytes += item.bytes();
            batch.push(item);
        }
        batch
    }
}

impl Submission {
    /// Whether it must be flushed before it is acknowledged. A commit index is a hint, and nobody waits for it.
    fn is_urgent(&self) -> bool {
        !matches!(self, Submission::Change { op: WalOp::Committed(_), .. })
    }

    fn bytes(&self) -> usize {
        match self {
            Submission::Change { op: WalOp::Append(records), .. } => {
                records.iter().map(|r| r.payload.len() + 32).sum()
            }
            Submission::Change { .. } | Submission::Remove { .. } | Submission::Flush { .. } => 64,
        }
    }
}

/// The state of the flusher thread.
pub(crate) struct Flusher<E> {
    pub(crate) shared: Arc<FlusherShared>,
    pub(crate) engine: Arc<E>,
    pub(crate) reclaimer: Option<Reclaimer<E>>,
    pub(crate) mode: FlushMode,
    pub(crate) mark: FlushMark,
    /// Number of the next batch.
    pub(crate) next_batch: u64,
    /// Number of the last record of each log, opened or not; 0: removed.
    pub(crate) last_seqs: BTreeMap<LogKey, u64>,
    /// The engine has writes that have not reached the device.
    pub(crate) dirty: bool,
    /// Deadline of the next flush; set under `FlushMode::Every` and at close.
    pub(crate) flush_by: Option<Instant>,
    /// From then on, the next pause releases the thread's free pages.
    pub(crate) purge_at: Instant,
}

/// The callbacks of a batch, each with the result of planning its change.
type Acks = Vec<(LogKey, FlushCallback, Result<(), Error>)>;

/// A batch that is being planned.
#[derive(Default)]
struct BatchPlan {
    changes: Vec<Change>,
    manifest: Manifest,
    acks: Acks,
    records: usize,
    /// The batch must be flushed before it is acknowledged.
    urgent: bool,
}

impl BatchPlan {
    fn written_bytes(&self) -> u64 {
        let bytes = |change: &Change| match change {
            Change::Record { value, .. } | Change::Manifest { value, .. } => value.sealed().len(),
            Change::Cut { head, .. } => head.len(),
            Change::Remove { .. } => 0,
        };
        self.changes.iter().map(bytes).sum::<usize>() as u64
    }

    fn removes_log(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Remove { .. }))
    }

    /// True if the batch must be flushed although nobody waits for it. The reclaimer deletes the
    /// files of what a batch cuts off at once, so a power loss must not undo the cut. Every batch
    /// cuts off one manifest: with the full ones flushed, one of those always remains.
    fn frees_files(&self) -> bool {
        self.changes.iter().any(|change| match change {
            Change::Cut { .. } | Change::Remove { .. } => true,
            Change::Manifest { batch, .. } => batch.is_multiple_of(WAL_MANIFEST_FULL_EVERY),
            Change::Record { .. } => false,
        })
    }
}

impl<E: Engine> Flusher<E> {
    /// Runs until the log is closed and its queue empty. A panic in it breaks the store, so that no
    /// caller waits for an acknowledgement that cannot come.
    pub(crate) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        if std::panic::catch_unwind(AssertUnwindSafe(move || self.serve())).is_err() {
            let error = shared.damaged("the flusher panicked".to_owned());
            shared.fail(&error);
            shared.fail_queued(&error);
        }
    }

    fn serve(&mut self) {
        let shared = Arc::clone(&self.shared);
        while let Some(items) = self.wait() {
            let started = now();
            let mut plan = self.plan(items);
            let (written_bytes, removed_log) = (plan.written_bytes(), plan.removes_log());
            let written = catch_panic::<E>(&shared, || self.write(&mut plan));
            if written.is_err() {
                self.dirty = false;
                self.flush_by = None;
            } else if let Some(reclaimer) = &mut self.reclaimer {
                reclaimer.on_batch(written_bytes, removed_log);
            }
            for (_, done, planned) in plan.acks {
                done(planned.and_then(|()| written.clone()));
            }
            if let Some(reclaimer) = &mut self.reclaimer {
                reclaimer.wait_for_space();
            }
            let seconds = now().saturating_duration_since(started).as_secs_f64();
            shared.metrics.wal_batch_seconds.observe(seconds);
        }
    }

    /// Waits for work. An empty batch means a flush is due; `None` means that the log is closed.
    fn wait(&mut self) -> Option<Vec<Submission>> {
        let mut queue = self.shared.queue.lock();
        if !queue.closing && !queue.items.iter().any(Submission::is_urgent) {
            let left = self.flush_by.map_or(LINGER, |by| by.saturating_duration_since(now()));
            queue.lingers = true;
            self.shared.wake.wait_for(&mut queue, left.min(LINGER));
            (queue.lingers, queue.is_wake_scheduled) = (false, false);
        }
        loop {
            if !queue.items.is_empty() {
                return Some(queue.take());
            }
            if queue.closing {
                // The last flush, for unflushed writes.
                self.flush_by = Some(now());
                return self.dirty.then(Vec::new);
            }
            let at = now();
            if self.flush_by.is_some_and(|by| by <= at) {
                return Some(Vec::new());
            }
            if self.purge_at <= at {
                self.purge_at = at + PURGE_INTERVAL;
                MutexGuard::unlocked(&mut queue, heap::release_free_pages);
            } else {
                let until = self.flush_by.map_or(self.purge_at, |by| by.min(self.purge_at));
                self.shared.wake.wait_for(&mut queue, until - at);
            }
        }
    }

    fn plan(&mut self, items: Vec<Submission>) -> BatchPlan {
        let mut plan = BatchPlan::default();
        let mut logs = self.shared.logs.lock();
        // The changes of one log in a batch become one packed value.
        let mut waiting: BTreeMap<LogKey, Vec<WalOp>> = BTreeMap::new();
        for item in items {
            plan.urgent |= item.is_urgent();
            match item {
                Submission::Change { key, op, done } => {
                    plan.records += 1;
                    waiting.entry(key).or_default().push(op);
                    plan.acks.push((key, done, Ok(())));
                }
                Submission::Flush { key, done } => {
                    // A write of this batch needs no flush: it is not acknowledged yet.
                    if self.dirty {
                        self.flush_by = Some(now());
                    }
                    plan.acks.push((key, done, Ok(())));
                }
                Submission::Remove { key, done } => {
                    // Earlier changes of this log would be deleted at once, so they are not written.
                    waiting.remove(&key);
                    logs.remove(&key);
                    plan.manifest.push((key, 0));
                    plan.changes.push(Change::Remove { log: key });
                    plan.acks.push((key, done, Ok(())));
                }
            }
        }
        for (key, ops) in waiting {
            Self::plan_log(&mut logs, key, ops, &mut plan);
        }
        drop(logs);
        self.plan_manifest(&mut plan);
        plan.urgent |= plan.frees_files();
        plan
    }

    fn plan_log(
        logs: &mut BTreeMap<LogKey, LogState>,
        key: LogKey,
        ops: Vec<WalOp>,
        plan: &mut BatchPlan,
    ) {
        let planned = match logs.get_mut(&key) {
            Some(log) => {
                log.plan(ops, &mut plan.changes).map(|()| log.last_seq()).inspect_err(|e| {
                    log.poison(e.clone());
                })
            }
            None => {
                Err(Error::Refused { detail: format!("the log of replica {key} was not opened") })
            }
        };
        match planned {
            Ok(last_seq) => plan.manifest.push((key, last_seq)),
            Err(error) => {
                for ack in plan.acks.iter_mut().filter(|ack| ack.0 == key) {
                    ack.2 = Err(error.clone());
                }
            }
        }
    }

    /// Adds the manifest, which lists the last record of each log in the batch. If the engine loses some of the
    /// newest values and keeps others, the next start detects the logs that fell behind. Every few batches the
    /// manifest lists all logs, so that the loss of a whole log is detected too.
    fn plan_manifest(&mut self, plan: &mut BatchPlan) {
        if plan.manifest.is_empty() {
            return;
        }
        let batch = self.next_batch;
        self.last_seqs.extend(plan.manifest.iter().copied());
        if batch.is_multiple_of(WAL_MANIFEST_FULL_EVERY) {
            self.last_seqs.retain(|_, seq| *seq > 0);
            plan.manifest = self.last_seqs.iter().map(|(log, seq)| (*log, *seq)).collect();
        }
        let value = record::encode_manifest(batch, &plan.manifest);
        let keep_from = (batch + 1).saturating_sub(WAL_MANIFESTS_KEPT);
        plan.changes.push(Change::Manifest { batch, keep_from, value });
        self.next_batch += 1;
    }

    fn write(&mut self, plan: &mut BatchPlan) -> Result<(), Error> {
        self.shared.check()?;
        let started = now();
        let changes = std::mem::take(&mut plan.changes);
        self.dirty |= !changes.is_empty();
        if let FlushMode::Every(interval) = self.mode
            && self.dirty
        {
            self.flush_by.get_or_insert(started + interval);
        }
        let until = if self.flush_by.is_some_and(|by| by <= started)
            || (plan.urgent && self.mode == FlushMode::Always)
        {
            WriteLevel::Device
        } else if plan.urgent {
            WriteLevel::Kernel
        } else {
            WriteLevel::Buffer
        };
        // Persist, then reply: the acknowledgements follow when this returns.
        self.engine.write(changes, until)?;
        match until {
            WriteLevel::Buffer => return Ok(()),
            WriteLevel::Kernel => {}
            WriteLevel::Device => {
                self.dirty = false;
                self.flush_by = None;
            }
        }
        self.mark.advance(self.next_batch - 1)?;
        let seconds = now().saturating_duration_since(started).as_secs_f64();
        self.shared.metrics.flush_seconds.observe(seconds);
        self.shared.metrics.flush_records.observe(plan.records as f64);
        Ok(())
    }
}

const _: () = assert!(
    limits::BATCHES_IN_FLIGHT_MAX * (limits::SHARDS_MAX as usize + 1) < WAL_QUEUE_MAX,
    "what all groups have in flight fits the queue"
);
const _: () = assert!(
    WAL_MANIFEST_FULL_EVERY * 2 <= WAL_MANIFESTS_KEPT,
    "one of the manifests kept names all logs"
);

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;
    use crate::engine::raft_engine_wal::RaftEngineWal;
    use crate::tests::wal_suite::{entries, key, submit};
    use crate::wal::Wal;

    #[tokio::test]
    async fn the_changes_of_one_turn_share_a_wake_up() {
        let shared = Arc::new(FlusherShared::new("/wal".into(), Metrics::new()));
        let (flusher, (lingers, is_lingering)) = (Arc::clone(&shared), oneshot::channel());
        let taken = raftcache_base::runtime::task::spawn_blocking(move || {
            let mut queue = flusher.queue.lock();
            queue.lingers = true;
            lingers.send(()).unwrap();
            assert!(!flusher.wake.wait_for(&mut queue, 1_000 * LINGER).timed_out());
            queue.take().len()
        });
        is_lingering.await.unwrap();
        for group in 1..=3 {
            shared.push(Submission::Remove { key: key(group, 1), done: Box::new(drop) });
        }
        assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 1);
        assert_eq!(taken.await.unwrap(), 3);
    }

    #[test]
    fn changes_are_flushed_while_their_runtime_stands_still() {
        let dir = tempfile::tempdir().unwrap();
        let wal = RaftEngineWal::open(dir.path(), Metrics::new(), FlushMode::Always).unwrap();
        wal.open(key(1, 1)).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let _inside = runtime.enter();
        for index in 0..3 {
            let op = WalOp::Append(entries(1, index, 1, 8));
            submit(wal.as_ref(), key(1, 1), op).blocking_recv().unwrap().unwrap();
        }
    }
}
