//! The queue in which Redis connections wait before they read and plan a batch (INV-10, docs/adr/0022-clients-wait.md).
//!
//! A *window* bounds the cost of the batches in flight. It shrinks while they are slow, and grows while they are quick and
//! others wait. Short, long and large batches each have their own window, so that none waits behind a crowd of slower ones.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::limits::APPEND_BYTES_MAX;
use tokio::sync::Semaphore;

use super::AdmissionLimits;
use crate::safeguards::ServiceSafeguards as _;

/// A window always has room for this many batches.
const BATCHES_MIN: usize = 4;
/// No batch takes more of its window, so that it does not shut out the others.
const COST_MAX: usize = 1024;
/// The waiting connections share this many commands, so that each gets its turn soon.
const ROUND_COMMANDS: usize = 256 * 1024;
/// Smaller batches would lose throughput.
const BATCH_COMMANDS_MIN: usize = 256;

/// The work of a batch, in small commands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BatchCost(usize);

impl BatchCost {
    /// Batches up to this cost never queue. The number of connections bounds them.
    pub const FREE: BatchCost = BatchCost(8);
    /// The most commands of a short batch.
    pub const SHORT_COMMANDS: usize = 128;
    /// The cost of a batch whose end has not been read.
    pub const UNKNOWN: BatchCost = BatchCost(COST_MAX);
    /// The cost of a batch whose write is logged in parts. A shard takes those one at a time, while their deadlines run.
    pub const LARGE: BatchCost = BatchCost(usize::MAX);
    /// A batch with more bytes is large.
    pub const ORDINARY_BYTES_MAX: usize = APPEND_BYTES_MAX;
    const ARGUMENTS: usize = 4;
    const BYTES: usize = 1024;

    #[inline]
    pub fn new(commands: usize, arguments: usize, bytes: usize) -> Self {
        if bytes > Self::ORDINARY_BYTES_MAX {
            return Self::LARGE;
        }
        BatchCost(commands.max(arguments / Self::ARGUMENTS).max(bytes / Self::BYTES))
    }
}

#[derive(Debug)]
pub struct BatchQueue {
    short: Arc<BatchWindow>,
    long: Arc<BatchWindow>,
    large: Arc<BatchWindow>,
}

#[derive(Debug)]
struct BatchWindow {
    /// Invariant: its permits and the cost in flight add up to `size`.
    room: Semaphore,
    size: AtomicUsize,
    waiting: AtomicUsize,
    /// The highest cost of one batch.
    cost_max: usize,
    size_max: usize,
    /// A batch that takes longer has waited in a queue further on.
    time_target: Duration,
}

/// Counts a batch as in flight until dropped. Drop it before any wait for a client.
#[derive(Debug)]
#[must_use]
pub struct BatchPermit {
    window: Arc<BatchWindow>,
    cost: usize,
    began: Instant,
}

impl BatchQueue {
    /// `delay_target` is that of the forwarding queue and of the shard's queue. A batch may pass both.
    pub(crate) fn new(limits: &AdmissionLimits, delay_target: Duration) -> Self {
        let admitted = limits.requests_max.min(limits.requests_size_max / BatchCost::BYTES);
        // A quarter, so that a leader admits the frames of several nodes.
        let size_max = (admitted / 4).max(BATCHES_MIN);
        let cost_max = COST_MAX.min(size_max / BATCHES_MIN);
        let window = || {
            let size = BATCHES_MIN * cost_max;
            Arc::new(BatchWindow {
                room: Semaphore::new(size),
                size: AtomicUsize::new(size),
                waiting: AtomicUsize::new(0),
                cost_max,
                size_max,
                time_target: 2 * delay_target,
            })
        };
        BatchQueue { short: window(), long: window(), large: window() }
    }

    fn window(&self, cost: BatchCost) -> (&Arc<BatchWindow>, usize) {
        let window = match cost {
            BatchCost(..=BatchCost::SHORT_COMMANDS) => &self.short,
            BatchCost::LARGE => &self.large,
            _ => &self.long,
        };
        (window, cost.0.min(window.cost_max))
    }

    /// Admits a batch if it fits, and none waits.
    pub fn try_enter(&self, cost: BatchCost) -> Option<BatchPermit> {
        let (window, cost) = self.window(cost);
        window.room.try_acquire_many(cost as u32).ok()?.forget();
        Some(BatchPermit { window: Arc::clone(window), cost, began: now() })
    }

    /// Waits until a batch fits, in order of arrival. Cancel safe.
    pub async fn enter(&self, cost: BatchCost) -> BatchPermit {
        let (window, cost) = self.window(cost);
        let _waiting = WaitingBatch::new(&window.waiting);
        window.room.acquire_many(cost as u32).await.expect("it is never closed").forget();
        BatchPermit { window: Arc::clone(window), cost, began: now() }
    }
}

struct WaitingBatch<'a>(&'a AtomicUsize);

impl<'a> WaitingBatch<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Relaxed);
        WaitingBatch(count)
    }
}

impl Drop for WaitingBatch<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl BatchPermit {
    /// The most commands that the batch should take, by the number of others that wait.
    pub fn commands_max(&self) -> usize {
        if is_disabled(Safeguard::BatchesShrink) {
            return usize::MAX;
        }
        (ROUND_COMMANDS / self.window.waiting.load(Relaxed).max(1)).max(BATCH_COMMANDS_MIN)
    }

    /// Returns the room that the batch does not need, once all of it is read.
    pub fn lower_cost(&mut self, cost: BatchCost) {
        let unused = self.cost.saturating_sub(cost.0);
        self.cost -= unused;
        self.window.room.add_permits(unused);
    }
}

impl Drop for BatchPermit {
    /// A whole window of slow batches shrinks it by a quarter. One of quick batches grows it by an eighth.
    fn drop(&mut self) {
        let window = &self.window;
        let is_slow = now() - self.began > window.time_target;
        let growth = if window.waiting.load(Relaxed) > 0 { self.cost / 8 } else { 0 };
        let resize = |size: usize| match is_slow {
            true => (size - self.cost / 4).max(BATCHES_MIN * window.cost_max),
            false => (size + growth).min(window.size_max),
        };
        let (Ok(before) | Err(before)) =
            window.size.try_update(Relaxed, Relaxed, |size| Some(resize(size)));
        window.room.add_permits(self.cost + resize(before) - before);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures_util::future::join_all;
    use raftcache_core::testing::mutant::disable;

    use super::*;

    const TARGET: Duration = Duration::from_millis(50);

    fn fill(queue: &BatchQueue) -> Vec<BatchPermit> {
        from_fn(|| queue.try_enter(BatchCost::UNKNOWN)).collect()
    }

    /// Runs one batch for each client. Returns the size of the smallest.
    async fn load(queue: &BatchQueue, clients: usize, time: Duration) -> usize {
        let batch = async |_| {
            let permit = queue.enter(BatchCost::UNKNOWN).await;
            tokio::time::sleep(time).await;
            permit.commands_max()
        };
        join_all((0..clients).map(batch)).await.into_iter().min().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_time_of_its_batches() {
        let queue = BatchQueue::new(&AdmissionLimits::default(), TARGET);
        assert_eq!(fill(&queue).len(), 4);
        load(&queue, 200, TARGET).await;
        assert_eq!(fill(&queue).len(), 16);
        load(&queue, 200, 3 * TARGET).await;
        assert_eq!(fill(&queue).len(), 4);
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_batch_passes_long_ones_and_an_unused_cost_is_returned() {
        let queue = BatchQueue::new(&AdmissionLimits::default(), TARGET);
        let mut long = fill(&queue);
        assert!(queue.try_enter(BatchCost::new(100, 300, 4_000)).is_some());
        long.iter_mut().for_each(|permit| permit.lower_cost(BatchCost(COST_MAX / 2)));
        assert_eq!(fill(&queue).len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn without_shrinking_a_round_grows_with_its_clients() {
        let queue = BatchQueue::new(&AdmissionLimits::default(), TARGET);
        assert!(load(&queue, 16, TARGET).await >= COST_MAX);
        assert_eq!(load(&queue, 2_000, TARGET).await, BATCH_COMMANDS_MIN);
        let _off = disable(Safeguard::BatchesShrink);
        assert!(load(&queue, 2_000, TARGET).await >= COST_MAX);
    }
}
