//! The pushes that wait for one connection, and the memory that all such queues share (INV-8).
//!
//! A sender never waits. A connection that falls too far behind is closed, so its client never sees a gap.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;

/// A place in a queue, with its spare capacity. Also the overhead of a shared body.
const ENTRY_BYTES: usize = 2 * size_of::<Bytes>();
/// Capacity that an empty queue keeps.
const ENTRIES_KEPT: usize = 64;
/// `take` stops after this many bytes. Short pushes are shared only until they are taken.
const TAKE_BYTES: usize = 32 * 1024;

/// The memory of all pushes of a node. One queue may hold a quarter of it.
#[derive(Debug)]
pub(super) struct PushBudget {
    bytes_max: usize,
    used: Arc<AtomicUsize>,
    last_id: AtomicU64,
    /// parking_lot: never held across an await, or while a queue is dropped.
    queues: Mutex<BTreeMap<u64, Weak<PushQueue>>>,
    overflows: IntCounter,
}

/// Counts against the budget until the last connection has written it.
struct ChargedBody {
    body: Vec<u8>,
    used: Arc<AtomicUsize>,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl Drop for ChargedBody {
    fn drop(&mut self) {
        self.used.fetch_sub(ENTRY_BYTES + self.body.capacity(), Ordering::Relaxed);
    }
}

impl PushBudget {
    pub(super) fn new(bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(PushBudget {
            bytes_max,
            used: metrics.budgets.used("pushes", bytes_max),
            last_id: AtomicU64::new(0),
            queues: Mutex::default(),
            overflows: metrics.pubsub.slow_subscribers.clone(),
        })
    }

    /// A queue that cancels `closing` when it overflows.
    pub(super) fn queue(self: &Arc<Self>, closing: CancellationToken) -> Arc<PushQueue> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let (backlog, reader) = (Mutex::default(), AtomicWaker::new());
        let queue = Arc::new(PushQueue { id, budget: Arc::clone(self), backlog, reader, closing });
        self.queues.lock().insert(id, Arc::downgrade(&queue));
        queue
    }

    /// Charges a push once, for any number of queues. `body` is its encoding without the type byte.
    pub(super) fn share(&self, body: Vec<u8>) -> Bytes {
        if self.used.load(Ordering::Relaxed) > self.bytes_max {
            self.close_slowest();
        }
        self.used.fetch_add(ENTRY_BYTES + body.capacity(), Ordering::Relaxed);
        Bytes::from_owner(ChargedBody { body, used: Arc::clone(&self.used) })
    }

    /// Closes the longest queues until an eighth of the budget is free.
    #[cold]
    fn close_slowest(&self) {
        let mut queues: Vec<_> = self.queues.lock().values().filter_map(Weak::upgrade).collect();
        queues.sort_by_cached_key(|queue| {
            let backlog = queue.backlog.lock();
            Reverse((backlog.is_closed, backlog.bytes + backlog.unwritten_bytes))
        });
        let mut target = self.bytes_max / 8 * 7;
        for queue in &queues {
            let mut backlog = queue.backlog.lock();
            if self.used.load(Ordering::Relaxed) > target
                && backlog.bytes + backlog.unwritten_bytes > 0
            {
                queue.overflow(&mut backlog);
                // The connection frees these when it ends.
                target += backlog.unwritten_bytes;
            }
        }
    }
}

/// Encoded pushes for one connection, in order.
#[derive(Debug)]
pub struct PushQueue {
    pub(super) id: u64,
    budget: Arc<PushBudget>,
    /// parking_lot: held for one push or one `take`.
    backlog: Mutex<Backlog>,
    reader: AtomicWaker,
    closing: CancellationToken,
}

#[derive(Debug, Default)]
struct Backlog {
    pushes: VecDeque<Bytes>,
    /// Invariant: the lengths of `pushes`, and `ENTRY_BYTES` for each.
    bytes: usize,
    /// Taken, and perhaps still in the connection's output.
    unwritten_bytes: usize,
    is_closed: bool,
}

impl PushQueue {
    /// Charges a body once, for any number of this node's queues.
    pub fn share(&self, body: Vec<u8>) -> Bytes {
        self.budget.share(body)
    }

    /// Queues a body from `PushBudget::share`. Returns false if the queue has overflowed.
    pub fn push(&self, body: &Bytes) -> bool {
        let mut backlog = self.backlog.lock();
        if backlog.is_closed || backlog.bytes > self.budget.bytes_max / 4 {
            self.overflow(&mut backlog);
            return false;
        }
        self.budget.used.fetch_add(ENTRY_BYTES, Ordering::Relaxed);
        backlog.bytes += ENTRY_BYTES + body.len();
        backlog.pushes.push_back(body.clone());
        let was_empty = backlog.pushes.len() == 1;
        drop(backlog);
        if was_empty {
            self.reader.wake();
        }
        true
    }

    /// Wakes this task when an empty queue gets a push. Call `waiting` afterwards.
    pub fn wake_on_push(&self, waker: &Waker) {
        self.reader.register(waker);
    }

    /// The number of queued pushes.
    pub fn waiting(&self) -> usize {
        self.backlog.lock().pushes.len()
    }

    /// Moves some of the `count_max` oldest pushes to an output that holds `output_bytes`. Returns their number.
    pub fn take(&self, count_max: usize, output_bytes: usize, mut put: impl FnMut(Bytes)) -> usize {
        let (mut backlog, mut count, mut bytes) = (self.backlog.lock(), 0, 0);
        while count < count_max
            && bytes < TAKE_BYTES
            && let Some(body) = backlog.pushes.pop_front()
        {
            (count, bytes) = (count + 1, bytes + body.len());
            put(body);
        }
        backlog.bytes -= bytes + count * ENTRY_BYTES;
        backlog.unwritten_bytes = backlog.unwritten_bytes.min(output_bytes) + bytes;
        self.budget.used.fetch_sub(count * ENTRY_BYTES, Ordering::Relaxed);
        let entries = ENTRIES_KEPT.max(backlog.pushes.len());
        if backlog.pushes.capacity() > 4 * entries {
            backlog.pushes.shrink_to(entries);
        }
        count
    }

    /// The connection has written all that it took. Returns whether more pushes are queued.
    pub fn mark_written(&self) -> bool {
        let mut backlog = self.backlog.lock();
        backlog.unwritten_bytes = 0;
        !backlog.pushes.is_empty()
    }

    /// Drops the queued pushes, and accepts no more. The connection stays open.
    pub(super) fn close(&self) {
        self.discard(&mut self.backlog.lock());
    }

    fn overflow(&self, backlog: &mut Backlog) {
        if !backlog.is_closed {
            self.budget.overflows.inc();
            self.closing.cancel();
            self.discard(backlog);
        }
    }

    fn discard(&self, backlog: &mut Backlog) {
        self.budget.used.fetch_sub(backlog.pushes.len() * ENTRY_BYTES, Ordering::Relaxed);
        (backlog.pushes, backlog.bytes, backlog.is_closed) = (VecDeque::new(), 0, true);
    }
}

impl Drop for PushQueue {
    fn drop(&mut self) {
        self.close();
        self.budget.queues.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn a_queue_that_is_not_read_closes_alone() {
        let budget = PushBudget::new(BYTES_MAX, &Metrics::new());
        let [slow, fast] = [(); 2].map(|()| budget.queue(CancellationToken::new()));
        for number in 0..100 {
            let body = budget.share(vec![number; BYTES_MAX / 64]);
            assert_eq!(slow.push(&body), number < 16);
            assert!(fast.push(&body));
            assert_eq!(fast.take(usize::MAX, 0, |taken| assert_eq!(taken, body)), 1);
        }
        assert!(slow.closing.is_cancelled() && !fast.closing.is_cancelled());
        assert_eq!((budget.used.load(Ordering::Relaxed), budget.overflows.get()), (0, 1));
    }

    /// INV-8.
    #[test]
    fn the_longest_queues_close_when_all_together_hold_too_much() {
        let budget = PushBudget::new(BYTES_MAX, &Metrics::new());
        let queues = [(); 20].map(|()| budget.queue(CancellationToken::new()));
        queues[0].push(&budget.share(vec![0; 10]));
        for queue in queues[1..].iter().cycle().take(19 * 100) {
            queue.push(&budget.share(vec![0; 1000]));
            assert!(budget.used.load(Ordering::Relaxed) < BYTES_MAX + 2000);
        }
        assert!((1..19).contains(&budget.overflows.get()));
        assert_eq!(queues[0].waiting(), 1);
        drop(queues);
        assert_eq!((budget.used.load(Ordering::Relaxed), budget.queues.lock().len()), (0, 0));
    }
}
