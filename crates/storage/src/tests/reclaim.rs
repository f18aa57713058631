//! Reclaiming log files: appends do not wait for it, and the files stay bounded.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_core::types::{GroupId, LogKey, ReplicaId};
use tempfile::TempDir;

use super::wal_suite::{entries, key};
use crate::disk::{Disk, RealDisk};
use crate::engine::raft_engine_wal::{RaftEngine, RaftEngineWal, Sizes};
use crate::engine::{Change, Engine, ReclaimSizes, Visit, WriteLevel};
use crate::metrics::StorageMetrics;
use crate::wal::engine_wal::EngineWal;
use crate::wal::{Error, FlushMode, Wal, WalOp};

/// Ends a test that would otherwise hang.
const HANG: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 64 << 10;
pub(super) const ENTRY_BYTES: usize = 1 << 10;

fn sizes() -> Sizes {
    Sizes { file_bytes: FILE_BYTES, purge_bytes: 8 * FILE_BYTES }
}

fn submit(wal: &dyn Wal, log: LogKey, op: WalOp) -> Receiver<Result<(), Error>> {
    let (sender, receiver) = mpsc::channel();
    wal.submit(log, op, Box::new(move |result| drop(sender.send(result))));
    receiver
}

pub(super) fn write(wal: &dyn Wal, log: LogKey, op: WalOp) -> Result<(), Error> {
    submit(wal, log, op).recv_timeout(HANG).expect("the change is acknowledged")
}

pub(super) fn append(index: u64) -> WalOp {
    WalOp::Append(entries(1, index, 1, ENTRY_BYTES))
}

/// raft-engine, with reclaim passes that last until the test ends them.
struct Gated {
    engine: RaftEngine,
    gate: Arc<Gate>,
}

struct Gate {
    started: Sender<()>,
    outcome: Mutex<Receiver<Result<(), Error>>>,
    /// Garbage that the engine reports on top of its files.
    extra_bytes: AtomicU64,
    /// The writes that went to the device.
    syncs: AtomicU64,
}

impl Engine for Gated {
    const NAME: &'static str = RaftEngine::NAME;
    type Sizes = Option<Arc<Gate>>;

    fn open(path: &Path, gate: &Self::Sizes) -> Result<Self, Error> {
        Ok(Gated { engine: RaftEngine::open(path, &sizes())?, gate: gate.clone().unwrap() })
    }

    fn manifests(&self) -> Result<Vec<(u64, Vec<u8>)>, Error> {
        self.engine.manifests()
    }

    fn read(&self, log: LogKey, visit: Visit<'_>) -> Result<(), Error> {
        self.engine.read(log, visit)
    }

    fn logs(&self) -> Result<BTreeSet<LogKey>, Error> {
        self.engine.logs()
    }

    fn write(&self, changes: Vec<Change>, until: WriteLevel) -> Result<(), Error> {
        self.gate.syncs.fetch_add(matches!(until, WriteLevel::Device).into(), Ordering::SeqCst);
        self.engine.write(changes, until)
    }

    fn reclaim_sizes(&self) -> Option<ReclaimSizes> {
        self.engine.reclaim_sizes()
    }

    fn used_bytes(&self) -> u64 {
        self.engine.used_bytes() + self.gate.extra_bytes.load(Ordering::SeqCst)
    }

    fn reclaim(&self) -> Result<(), Error> {
        // Once the test has dropped its ends of the channels, passes run freely.
        if self.gate.started.send(()).is_ok() {
            self.gate.outcome.lock().recv().unwrap_or(Ok(()))?;
        }
        self.engine.reclaim()
    }
}

/// A store in the middle of a reclaim pass. The fields are dropped in order: the pass ends first.
struct Reclaiming {
    outcome: Sender<Result<(), Error>>,
    started: Receiver<()>,
    gate: Arc<Gate>,
    wal: Arc<EngineWal<Gated>>,
    metrics: Arc<Metrics>,
    _dir: TempDir,
}

const LOG: LogKey = LogKey { group: GroupId(1), replica: ReplicaId(1) };

fn reclaiming() -> Reclaiming {
    reclaiming_in(FlushMode::Always)
}

fn reclaiming_in(mode: FlushMode) -> Reclaiming {
    let (dir, metrics) = (tempfile::tempdir().unwrap(), Metrics::new());
    let ((started, has_started), (outcome, outcomes)) = (mpsc::channel(), mpsc::channel());
    let (outcomes, extra_bytes) = (Mutex::new(outcomes), AtomicU64::new(0));
    let gate = Arc::new(Gate { started, outcome: outcomes, extra_bytes, syncs: AtomicU64::new(0) });
    let gated = Some(Arc::clone(&gate));
    let wal = EngineWal::open_with(dir.path(), Arc::clone(&metrics), mode, &gated);
    let wal: Arc<EngineWal<Gated>> = wal.unwrap();
    wal.open(LOG).unwrap();
    // The removal of a log starts a pass.
    wal.remove(key(2, 2)).unwrap();
    has_started.recv_timeout(HANG).unwrap();
    Reclaiming { outcome, started: has_started, gate, wal, metrics, _dir: dir }
}

#[test]
fn a_requested_flush_waits_neither_for_its_interval_nor_for_a_pass() {
    let store = reclaiming_in(FlushMode::Every(Duration::from_secs(3600)));
    let before = store.gate.syncs.load(Ordering::SeqCst);
    write(store.wal.as_ref(), LOG, append(0)).unwrap();
    assert_eq!(store.gate.syncs.load(Ordering::SeqCst), before);
    // The second finds nothing to flush.
    for _ in 0..2 {
        let (sender, receiver) = mpsc::channel();
        store.wal.flush(LOG, Box::new(move |result| drop(sender.send(result))));
        receiver.recv_timeout(HANG).unwrap().unwrap();
        assert_eq!(store.gate.syncs.load(Ordering::SeqCst), before + 1);
    }
}

#[test]
fn appends_are_acknowledged_while_files_are_reclaimed() {
    let store = reclaiming();
    // More than a file, so that the engine begins another one.
    for index in 0..100 {
        write(store.wal.as_ref(), LOG, append(index)).unwrap();
    }
    assert_eq!(store.wal.read(LOG).unwrap().records, entries(1, 0, 100, ENTRY_BYTES));
}

#[test]
fn a_failed_pass_fails_the_store() {
    let store = reclaiming();
    store.outcome.send(Err(std::io::Error::other("pass failed").into())).unwrap();
    store.wal.wait_reclaimed();
    let error = write(store.wal.as_ref(), LOG, append(0)).unwrap_err();
    assert!(error.to_string().contains("pass failed"), "{error}");
}

/// INV-8: a reclaimer that is slower than the writers does not let the files grow.
#[test]
fn appends_wait_at_the_bound_and_the_metrics_show_it() {
    let store = reclaiming();
    write(store.wal.as_ref(), LOG, append(0)).unwrap();
    store.gate.extra_bytes.store(1 << 30, Ordering::SeqCst);
    // A whole step: after its acknowledgement the flusher waits.
    let step = WalOp::Append(entries(1, 1, 1, FILE_BYTES as usize));
    write(store.wal.as_ref(), LOG, step).unwrap();
    let (sender, extra_at_acknowledgement) = mpsc::channel();
    let gate = Arc::clone(&store.gate);
    let done = move |result: Result<(), Error>| {
        sender.send(result.map(|()| gate.extra_bytes.load(Ordering::SeqCst))).unwrap();
    };
    store.wal.submit(LOG, append(2), Box::new(done));
    // Three passes free nothing, and the fourth frees enough.
    for _ in 0..3 {
        store.outcome.send(Ok(())).unwrap();
        store.started.recv_timeout(HANG).unwrap();
    }
    store.gate.extra_bytes.store(0, Ordering::SeqCst);
    store.outcome.send(Ok(())).unwrap();
    assert_eq!(extra_at_acknowledgement.recv_timeout(HANG).unwrap().unwrap(), 0);
    store.wal.close().unwrap();
    let StorageMetrics {
        reclaim_seconds,
        reclaim_wait_seconds,
        wal_batch_seconds,
        flush_seconds,
        ..
    } = store.metrics.of::<StorageMetrics>();
    assert_eq!(reclaim_seconds.get_sample_count(), 4);
    assert_eq!(reclaim_wait_seconds.get_sample_count(), 1);
    assert_eq!(wal_batch_seconds.get_sample_count(), 4);
    let parts = flush_seconds.get_sample_sum() + reclaim_wait_seconds.get_sample_sum();
    assert!(wal_batch_seconds.get_sample_sum() >= parts, "a batch includes its flush and its wait");
}

/// INV-2: files are deleted as soon as their records are cut off, so the cut must be on the device.
#[test]
fn commit_indexes_alone_are_flushed_when_they_free_files() {
    let (dir, metrics) = (tempfile::tempdir().unwrap(), Metrics::new());
    let wal = RaftEngineWal::open(dir.path(), Arc::clone(&metrics), FlushMode::Always).unwrap();
    wal.open(LOG).unwrap();
    wal.remove(key(2, 2)).unwrap();
    let is_flushed = |_: &u64| {
        let flushes = metrics.of::<StorageMetrics>().flush_seconds.get_sample_count();
        write(wal.as_ref(), LOG, WalOp::Committed(Bytes::from_static(b"c"))).unwrap();
        metrics.of::<StorageMetrics>().flush_seconds.get_sample_count() > flushes
    };
    let flushed: Vec<u64> = (2..=70).filter(is_flushed).collect();
    // Two full manifests, and the cut of 64 records without entries.
    assert_eq!(flushed, [32, 64, 65]);
}

/// Bytes of the files that hold rewritten records.
fn rewritten_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join(RaftEngine::NAME)).unwrap().map(Result::unwrap);
    let rewritten = files.filter(|file| file.path().extension().is_some_and(|e| e == "rewrite"));
    rewritten.map(|file| file.metadata().unwrap().len()).sum()
}

/// Entries at which a log is purged to half: 16 files of each of three logs.
pub(super) const LOG_ENTRIES_MAX: u64 = 1024;

/// Appends to three logs and purges them, as busy shards do. Returns the peak of the disk use.
pub(super) fn overwrite(wal: &dyn Wal, dir: &Path) -> u64 {
    let logs = [key(1, 1), key(2, 2), key(3, 3)];
    for log in logs {
        wal.open(log).unwrap();
    }
    let mut peak_bytes = 0;
    for index in 0..4 * LOG_ENTRIES_MAX {
        let answers = logs.map(|log| submit(wal, log, append(index)));
        for answer in answers {
            answer.recv_timeout(HANG).unwrap().unwrap();
        }
        if index >= LOG_ENTRIES_MAX && index.is_multiple_of(LOG_ENTRIES_MAX / 2) {
            for log in logs {
                let (index, marker) = (index - LOG_ENTRIES_MAX / 2, Bytes::from_static(b"m"));
                write(wal, log, WalOp::Purge { index, marker }).unwrap();
            }
        }
        if index.is_multiple_of(16) {
            peak_bytes = peak_bytes.max(RealDisk.used_bytes(dir).unwrap());
        }
    }
    peak_bytes
}

/// The bound of docs/operate/deploy.md, for the sizes of these tests.
pub(super) fn disk_bytes_max(kept_entries: u64) -> u64 {
    2 * sizes().purge_bytes + 3 * kept_entries * ENTRY_BYTES as u64
}

pub(super) fn open(dir: &Path) -> Arc<RaftEngineWal> {
    let mode = FlushMode::Every(Duration::from_secs(3600));
    RaftEngineWal::open_with(dir, Metrics::new(), mode, &sizes()).unwrap()
}

#[test]
fn logs_that_are_purged_regularly_are_not_rewritten() {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path());
    let peak_bytes = overwrite(wal.as_ref(), dir.path());
    wal.close().unwrap();
    let rewritten = rewritten_bytes(dir.path());
    assert!(rewritten < FILE_BYTES, "{rewritten} bytes were rewritten");
    assert!(peak_bytes <= disk_bytes_max(3 * LOG_ENTRIES_MAX), "{peak_bytes}");
}

#[test]
fn an_idle_log_is_rewritten_and_does_not_pin_files() {
    let dir = tempfile::tempdir().unwrap();
    let (wal, idle) = (open(dir.path()), key(9, 9));
    wal.open(idle).unwrap();
    for index in 0..200 {
        write(wal.as_ref(), idle, append(index)).unwrap();
    }
    let peak_bytes = overwrite(wal.as_ref(), dir.path());
    wal.close().unwrap();
    assert!(rewritten_bytes(dir.path()) >= 200 * ENTRY_BYTES as u64);
    assert!(peak_bytes <= disk_bytes_max(3 * LOG_ENTRIES_MAX + 200), "{peak_bytes}");
    assert_eq!(open(dir.path()).open(idle).unwrap().records, entries(1, 0, 200, ENTRY_BYTES));
}

#[test]
fn a_small_store_shrinks_beside_appends_and_keeps_its_records() {
    let (dir, [large, small]) = (tempfile::tempdir().unwrap(), [key(1, 1), key(2, 2)]);
    let open = || {
        let mode = FlushMode::Every(Duration::from_secs(3600));
        RaftEngineWal::open_with(dir.path(), Metrics::new(), mode, &Sizes::default()).unwrap()
    };
    for round in 0..3 {
        let wal = open();
        wal.open(large).unwrap();
        write(wal.as_ref(), large, WalOp::Append(entries(1, 40 * round, 40, 256 << 10))).unwrap();
        let (index, marker) = (40 * round + 39, Bytes::from_static(b"m"));
        write(wal.as_ref(), large, WalOp::Purge { index, marker }).unwrap();
        let is_small = || {
            wal.wait_reclaimed();
            RealDisk.used_bytes(dir.path()).unwrap() < 8 << 20
        };
        // After the first round, the small log is not open yet, and needs more than the 64 KiB beside a new file.
        wal.shrink(if round == 0 { 0 } else { (2 << 20) + (64 << 10) });
        assert!(!is_small(), "the live records do not fit");
        wal.open(small).unwrap();
        for index in 100 * round..100 * round + 100 {
            if index % 100 == 50 {
                wal.shrink(u64::MAX);
            }
            write(wal.as_ref(), small, append(index)).unwrap();
        }
        assert!(is_small());
        wal.close().unwrap();
    }
    assert_eq!(open().open(small).unwrap().records, entries(1, 0, 300, ENTRY_BYTES));
}
