//! Keeps a log within its share of memory: the oldest entries spill to the tier, or to the scratch log of a node without
//! one.
//!
//! Such a node's data fits in memory, and compaction bounds a log by its data. So if the scratch log fails or hangs, the
//! entries stay in memory and writes continue.
//!
//! Replicas share the memory for logs equally, except that gathered slots take their shares along. A leader stops at
//! two shares of unspilled or unflushed entries, and a follower at three.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::log_limit::LogLimit;
use raftcache_core::shard::tiered::ColdRecord;
use raftcache_core::types::limits::BATCH_BYTES_MAX;
use raftcache_storage::tier::{self, ScratchLog, ValueLog};
use tokio::sync::Notify;

use crate::log::spilled_run::SpilledRun;
use crate::log::state::MemoryLog;
use crate::tier::replica_tier::ReplicaTier;
use crate::types::Entry;

/// The log budgets of a node are at most its tier divided by this.
const TIER_DIVISOR: u64 = 8;
/// The write-ahead log's engine holds about this much memory for an entry that was written alone.
const INDEX_BYTES_PER_ENTRY: u64 = 80;
/// Keeps snapshots apart if a log's share of memory is tiny.
const BUDGET_ENTRIES_MIN: u64 = 16 * 1024;
/// Larger than a group's first entry, which votes read from memory.
const SHARE_BYTES_MIN: u64 = 1024;
/// Bytes in one write, not counting the entry that crosses the limit.
const WRITE_BYTES_MAX: u64 = 1 << 20;
const FAILED_WRITE_PAUSE: Duration = Duration::from_millis(100);
/// A write to the scratch log that takes longer counts as failed until it ends.
const HUNG_AFTER: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Under memory pressure, the shares are divided by this.
const PRESSURE_DIVISOR: u64 = 4;
/// The weight of an ordinary log. That of an empty shard is 1.
const SHARE_WEIGHT: u64 = 64;

#[derive(Clone, Debug)]
enum SpillTarget {
    Tier(ValueLog),
    Scratch(Arc<ScratchLog>),
}

/// The memory and the disk space that the logs of a node share by their weights.
#[derive(Clone, Debug)]
pub struct LogTier {
    target: SpillTarget,
    memory_bytes: u64,
    tier_bytes: u64,
    /// Invariant: at least the sum of the weights of the open logs.
    weights: Arc<AtomicU64>,
    is_under_pressure: Arc<AtomicBool>,
    log_limit: Arc<LogLimit<()>>,
}

impl LogTier {
    pub fn new(values: ValueLog, memory_bytes: u64, tier_bytes: u64) -> Self {
        Self::with(SpillTarget::Tier(values), memory_bytes, tier_bytes)
    }

    /// For a node without a tier.
    pub fn on_scratch(scratch: Arc<ScratchLog>, memory_bytes: u64) -> Self {
        Self::with(SpillTarget::Scratch(scratch), memory_bytes, ScratchLog::BYTES_MAX)
    }

    fn with(target: SpillTarget, memory_bytes: u64, tier_bytes: u64) -> Self {
        let (weights, is_under_pressure) = Default::default();
        let log_limit = Arc::new(LogLimit::new(LOG_INTERVAL));
        LogTier { target, memory_bytes, tier_bytes, weights, is_under_pressure, log_limit }
    }

    /// While set, each log keeps fewer entries in memory, from its next append on.
    pub fn set_under_pressure(&self, is_under_pressure: bool) {
        self.is_under_pressure.store(is_under_pressure, Relaxed);
    }

    /// Deletes the files of the tier or the scratch log.
    pub async fn close(&self) {
        match &self.target {
            SpillTarget::Tier(values) => values.close().await,
            SpillTarget::Scratch(scratch) => scratch.close().await,
        }
    }

    /// Failures are logged here.
    async fn append(&self, runs: Vec<Bytes>) -> Result<Vec<Arc<dyn ColdRecord>>, tier::Error> {
        let values = match &self.target {
            SpillTarget::Tier(values) => Ok(values),
            SpillTarget::Scratch(scratch) => scratch.open().await,
        };
        let written = async { values?.append_short_lived(runs).await }.await;
        if let Err(error) = &written
            && *error != tier::Error::Stopped
            && self.log_limit.allows(())
        {
            tracing::warn!(%error, "cannot move log entries to disk; they stay in memory");
        }
        written
    }
}

/// One log's use of the tier.
#[derive(Debug)]
pub(crate) struct LogSpill {
    tier: LogTier,
    weight: AtomicU64,
    /// Wakes `run`.
    due: Notify,
    /// The last write failed.
    is_failing: AtomicBool,
    replica: ReplicaTier,
    /// Bytes that the write-ahead log's queue holds, spilled or not.
    pub(crate) unflushed_bytes: Arc<AtomicU64>,
}

impl LogSpill {
    pub(crate) fn new(tier: LogTier, replica: ReplicaTier) -> Self {
        tier.weights.fetch_add(SHARE_WEIGHT, Relaxed);
        let (due, is_failing, unflushed_bytes) = Default::default();
        LogSpill { tier, weight: SHARE_WEIGHT.into(), due, is_failing, replica, unflushed_bytes }
    }

    pub(crate) fn is_scratch(&self) -> bool {
        matches!(self.tier.target, SpillTarget::Scratch(_))
    }

    /// Entries spill when they take more memory than this.
    pub(crate) fn resident_bytes_max(&self) -> u64 {
        match self.tier.is_under_pressure.load(Relaxed) {
            true => (self.share() / PRESSURE_DIVISOR).max(SHARE_BYTES_MIN),
            false => self.share(),
        }
    }

    /// See `RoutingTable::local_shares`.
    pub(crate) fn set_shares(&self, shares: usize) {
        let weight = (shares as u64 * SHARE_WEIGHT).max(1);
        self.tier.weights.fetch_add(weight, Relaxed);
        let old = self.weight.swap(weight, Relaxed);
        self.tier.weights.fetch_sub(old, Relaxed);
        if weight < old {
            self.due.notify_one();
        }
    }

    fn part_of(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(self.weight.load(Relaxed)) / self.tier.weights.load(Relaxed)
    }

    pub(crate) fn share(&self) -> u64 {
        self.part_of(self.tier.memory_bytes).max(SHARE_BYTES_MIN)
    }

    fn tier_share(&self) -> u64 {
        self.part_of(self.tier.tier_bytes / TIER_DIVISOR)
    }

    /// Bytes of log that fit in its share of memory or of the tier.
    pub(crate) fn capacity(&self) -> u64 {
        self.share().max(self.tier_share())
    }

    /// The budget from which the bounds of leader and follower follow, for entries in memory.
    pub(crate) fn memory_budget(&self) -> u64 {
        self.share().max(BATCH_BYTES_MAX as u64)
    }

    /// The largest budget of the whole log. The engine's index of a durable one may take two shares of memory.
    pub(crate) fn budget_max(&self, log: &MemoryLog, is_durable: bool) -> u64 {
        let of_tier = self.tier_share();
        let entries_max = (2 * self.share() / INDEX_BYTES_PER_ENTRY).max(BUDGET_ENTRIES_MIN);
        match log.bytes().checked_div(log.next_index() - log.first_index()) {
            Some(average) if is_durable => of_tier.min(average.saturating_mul(entries_max)),
            _ => of_tier,
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.is_failing.load(Relaxed)
    }

    pub(crate) fn wake_if_due(&self, log: &MemoryLog) {
        if log.resident_bytes() > self.resident_bytes_max() {
            self.due.notify_one();
        }
    }

    /// Spills one batch of entries. False if the log is within its share.
    pub(crate) async fn step(&self, log: &Mutex<MemoryLog>) -> Result<bool, tier::Error> {
        let entries = {
            let (log, share) = (log.lock(), self.resident_bytes_max());
            if log.resident_bytes() <= share {
                return Ok(false);
            }
            log.oldest_resident((log.resident_bytes() - share / 2).min(WRITE_BYTES_MAX))
        };
        let runs = SpilledRun::split(&entries);
        let encoded = runs.iter().copied().map(SpilledRun::encode).collect();
        let written = self.tier.append(encoded).await;
        self.is_failing.store(written.is_err(), Relaxed);
        for (run, record) in runs.into_iter().zip(written?) {
            log.lock().on_spilled(SpilledRun::new(run, record));
        }
        Ok(true)
    }

    /// Runs until dropped.
    pub(crate) async fn run(&self, log: &Mutex<MemoryLog>, shrank: &Notify) {
        loop {
            let mut step = Box::pin(self.step(log));
            let stepped = match tokio::time::timeout(HUNG_AFTER, &mut step).await {
                Ok(stepped) => stepped,
                Err(_) => {
                    self.is_failing.fetch_or(self.is_scratch(), Relaxed);
                    shrank.notify_one();
                    step.await
                }
            };
            match stepped {
                Ok(true) => shrank.notify_one(),
                Ok(false) => self.due.notified().await,
                // `append` has reported it. The entries stay in memory.
                Err(_) => {
                    shrank.notify_one();
                    tokio::time::sleep(FAILED_WRITE_PAUSE).await;
                }
            }
        }
    }

    /// A failure stops the replica.
    pub(crate) async fn read(&self, run: &SpilledRun) -> io::Result<Vec<Entry>> {
        run.read().await.map_err(|error| self.replica.stop_unreadable(&error))
    }
}

impl Drop for LogSpill {
    fn drop(&mut self) {
        self.tier.weights.fetch_sub(*self.weight.get_mut(), Relaxed);
    }
}
