//! Keeps a node's values in memory within one budget: spills to the value log, promotes, and makes writers wait
//! (docs/adr/0008-memory-layout.md). It takes no machine's lock.
//!
//! | memory over budget | slow disk | full or failing disk |
//! | --- | --- | --- |
//! | 1/16 | Leaders delay writes that add data. | Leaders refuse them, and hand over if another replica can lead. |
//! | 1/4 | Followers and replay wait. | Apply continues, so that deletes free space. |
//! | 1/2, at least 16 MiB | Leaders wait too. | All replicas wait, and starting ones fail. |
//!
//! Deletes cannot free the tier of a follower that already waits.

mod spill_order;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::{task, watch};
use raftcache_core::shard::tiered::{TierUsage, TieredValue, WeakValue};
use raftcache_core::types::{Error, Reason, Resource};
use raftcache_storage::metrics::tier_metrics::TierMetrics;
use raftcache_storage::tier::ValueLog;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::spill_order::SpillOrder;

/// Bytes of one write to the value log, not counting the value that crosses the limit.
const SPILL_BYTES_MAX: u64 = 2 << 20;
/// Bytes that a node loads at once for reads, and again for writes that it is about to propose.
pub(crate) const LOADING_BYTES_MAX: usize = 16 << 20;
/// Least excess over the budget at which all applies wait. Writes that leaders had accepted when the disk filled up
/// should fit, or the deletes behind them could not free it.
const HARD_EXCESS_MIN: u64 = 16 << 20;
/// Time between attempts to write to a failing disk.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Deleted values lower the memory use without a notice, so gauges and waiters check it this often.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes read from the disk that advance `Residency::read_clock` by one.
const CLOCK_BYTES: usize = 512;

/// The memory for values of a node with a tier.
pub struct Residency {
    log: ValueLog,
    usage: Arc<TierUsage>,
    bytes_max: u64,
    /// Held for a bounded number of steps. Reads of memory never take it.
    order: Mutex<SpillOrder>,
    /// Wraps around. A cold value is stamped with it when it is read.
    read_clock: AtomicU32,
    /// The last write failed.
    is_failing: AtomicBool,
    over_budget: Notify,
    spilled: watch::Sender<()>,
    /// One permit is one byte.
    pub(crate) read_permits: Semaphore,
    pub(crate) prefetch_permits: Semaphore,
    metrics: TierMetrics,
}

impl std::fmt::Debug for Residency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Residency").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

impl Residency {
    /// Starts the task that spills. It runs until cancelled.
    pub fn start(
        log: ValueLog,
        bytes_max: u64,
        metrics: TierMetrics,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        metrics.memory_bytes_max.set(i64::try_from(bytes_max).unwrap_or(i64::MAX));
        let residency = Arc::new(Residency {
            log,
            usage: Arc::default(),
            bytes_max,
            order: Mutex::new(SpillOrder::new(bytes_max)),
            read_clock: AtomicU32::new(1),
            is_failing: AtomicBool::new(false),
            over_budget: Notify::new(),
            spilled: watch::Sender::new(()),
            read_permits: Semaphore::new(LOADING_BYTES_MAX),
            prefetch_permits: Semaphore::new(LOADING_BYTES_MAX),
            metrics,
        });
        let spiller = Arc::clone(&residency);
        drop(task::spawn("spiller", async move {
            cancel.run_until_cancelled(task::restarted("spiller", || spiller.run())).await;
        }));
        residency
    }

    pub fn log(&self) -> &ValueLog {
        &self.log
    }

    pub fn usage(&self) -> &Arc<TierUsage> {
        &self.usage
    }

    /// Bytes of the values in memory that could spill.
    pub fn bytes(&self) -> u64 {
        self.usage.resident_bytes()
    }

    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    fn excess(&self) -> u64 {
        self.bytes().saturating_sub(self.bytes_max)
    }

    fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Whether a leader holds back writes that add data.
    pub(crate) fn lags(&self) -> bool {
        self.excess() > self.bytes_max / 16
    }

    /// Whether memory is full and the disk takes no writes.
    pub(crate) fn is_full(&self) -> bool {
        self.is_failing() && self.lags()
    }

    fn is_at_hard_limit(&self) -> bool {
        self.excess() > (self.bytes_max / 2).max(HARD_EXCESS_MIN)
    }

    fn holds_back_apply(&self) -> bool {
        self.is_at_hard_limit() || self.excess() > self.bytes_max / 4 && !self.is_failing()
    }

    /// Puts new values on probation.
    pub fn admit(&self, values: Vec<WeakValue>) {
        self.order.lock().admit(values);
        self.wake_spiller();
    }

    fn wake_spiller(&self) {
        if self.excess() > 0 {
            self.over_budget.notify_one();
        }
    }

    /// Promotes a value that was loaded for a client, if less than one budget was loaded since its previous load. So a
    /// scan of more data than memory promotes nothing, however often it runs.
    pub(crate) fn on_loaded(&self, value: &TieredValue, stored: &Bytes) {
        let ticks = stored.len().div_ceil(CLOCK_BYTES) as u32;
        let (before, at) = (value.stamp(), self.read_clock.fetch_add(ticks, Ordering::Relaxed));
        value.set_stamp(at.max(1));
        let loaded_since = u64::from(at.wrapping_sub(before)) * CLOCK_BYTES as u64;
        // Promotions stop before writes have to wait.
        let has_capacity = self.excess() <= self.bytes_max / 32;
        if before != 0
            && loaded_since <= self.bytes_max
            && has_capacity
            && value.promote(stored.clone())
        {
            self.order.lock().protect(value);
            self.metrics.promotions.inc();
            self.wake_spiller();
        }
    }

    async fn wait_while(&self, condition: impl Fn() -> bool) {
        if !condition() {
            return;
        }
        let mut spilled = self.spilled.subscribe();
        while condition() {
            let _notified = timeout(POLL_INTERVAL, spilled.changed()).await;
        }
    }

    /// Waits until a leader may propose more data.
    ///
    /// # Errors
    /// The disk takes no writes, or is too slow for the deadline.
    pub(crate) async fn wait_to_propose(&self, deadline: Instant) -> Result<(), Error> {
        let waited = timeout_at(deadline, self.wait_while(|| self.lags() && !self.is_failing()));
        if waited.await.is_ok() && !self.is_full() {
            return Ok(());
        }
        let reason = Reason::ResourceExhausted { what: Resource::Tier, limit: self.bytes_max };
        Err(Error::from(reason).retry_after(POLL_INTERVAL))
    }

    /// Waits until the next entry may be applied. A leader has waited before it proposed, and its reads wait for apply.
    pub(crate) async fn wait_to_apply(&self, leads: bool) {
        let is_held = || if leads { self.is_at_hard_limit() } else { self.holds_back_apply() };
        self.wait_while(is_held).await;
    }

    /// Waits until more may be restored or replayed.
    ///
    /// # Errors
    /// Memory is full, and the disk takes no writes.
    pub async fn wait_for_spill(&self) -> io::Result<()> {
        self.wait_while(|| self.holds_back_apply() && !self.is_failing()).await;
        if self.is_failing() && self.is_at_hard_limit() {
            let text = "memory for values is full, and the tier takes no writes";
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        Ok(())
    }

    async fn run(&self) {
        let mut blocking_reads = self.usage.backstop_loads();
        loop {
            let has_more = self.excess() > 0 && self.spill().await;
            if self.excess() == 0 {
                self.is_failing.store(false, Ordering::Relaxed);
            }
            self.metrics.memory_bytes.set(i64::try_from(self.bytes()).unwrap_or(i64::MAX));
            let counted = std::mem::replace(&mut blocking_reads, self.usage.backstop_loads());
            self.metrics.blocking_reads.inc_by(blocking_reads - counted);
            self.spilled.send_replace(());
            if self.is_failing() {
                sleep(RETRY_INTERVAL).await;
            } else if has_more {
                tokio::task::yield_now().await;
            } else {
                let _notified = timeout(POLL_INTERVAL, self.over_budget.notified()).await;
            }
        }
    }

    /// Demotes one batch. False if there was no value to choose from.
    async fn spill(&self) -> bool {
        // More than the excess, so that writes are large.
        let bytes = (self.excess() + self.bytes_max / 64).min(SPILL_BYTES_MAX);
        let Some(victims) = self.order.lock().take_victims(bytes) else { return false };
        let unwritten = self.demote(victims);
        if unwritten.is_empty() {
            return true;
        }
        let stored = |value: &TieredValue| value.resident().expect("it has no record");
        // The log reports its failures.
        let records = self.log.append(unwritten.iter().map(stored).collect()).await;
        self.is_failing.store(records.is_err(), Ordering::Relaxed);
        for (value, record) in unwritten.iter().zip(records.into_iter().flatten()) {
            value.set_record(record);
        }
        let left = self.demote(unwritten);
        if !left.is_empty() {
            self.order.lock().admit(left.iter().map(TieredValue::downgrade));
            let written = self.order.lock().take_written(self.excess());
            self.demote(written);
        }
        true
    }

    /// Returns the values that must be written first.
    pub(crate) fn demote(&self, mut values: Vec<TieredValue>) -> Vec<TieredValue> {
        let count = values.len();
        values.retain(|value| !value.demote());
        self.metrics.demotions.inc_by((count - values.len()) as u64);
        values
    }
}
