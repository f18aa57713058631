//! The pushes that wait for one connection, and the memory that all such queues share (INV-8).
//!
//! A sender never waits. A connection that falls too far behind is closed, so its client never sees a gap.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio_util::sync::CancellationToken;

use crate::byte_budget::{ByteBudget, ReservedBytes};
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};

/// A place in a queue, with its spare capacity. Also the overhead of a shared body.
const ENTRY_BYTES: usize = 2 * size_of::<Bytes>();
/// Capacity that an empty queue keeps.
const ENTRIES_KEPT: usize = 64;
/// `take` stops after this many bytes. Short pushes are shared only until they are taken.
const TAKE_BYTES: usize = 32 * 1024;

/// The push queues of a node, and their memory. One queue may hold a quarter of it.
#[derive(Debug)]
pub(super) struct PushQueues {
    budget: ByteBudget,
    last_id: AtomicU64,
    /// parking_lot: never held across an await, or while a queue is dropped.
    queues: Mutex<BTreeMap<u64, Weak<PushQueue>>>,
    overflows: IntCounter,
}

/// Counts against the budget until the last connection has written it.
struct ChargedBody {
    body: Vec<u8>,
    _reserved: ReservedBytes,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}

impl PushQueues {
    pub(super) fn new(bytes_max: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(PushQueues {
            budget: metrics.budgets.named("pushes", bytes_max),
            last_id: AtomicU64::new(0),
            queues: Mutex::default(),
            overflows: metrics.pubsub.slow_subscribers.clone(),
        })
    }

    /// A queue that cancels `closing` when it overflows.
    pub(super) fn queue(self: &Arc<Self>, closing: CancellationToken) -> Arc<PushQueue> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed);
        let backlog = Backlog {
            pushes: VecDeque::new(),
            bytes: 0,
            entries: self.budget.reservation(),
            unwritten_bytes: 0,
            is_closed: false,
        };
        let queue = Arc::new(PushQueue {
            id,
            opened_at: now(),
            all: Arc::clone(self),
            backlog: Mutex::new(backlog),
            reader: AtomicWaker::new(),
            closing,
        });
        self.queues.lock().insert(id, Arc::downgrade(&queue));
        queue
    }

    /// Charges a push once, for any number of queues. `body` is its encoding without the type byte.
    pub(super) fn share(&self, body: Vec<u8>) -> Bytes {
        if !self.budget.allows(self.budget.used()) {
            self.close_slowest();
        }
        let mut reserved = self.budget.reservation();
        reserved.grow(ENTRY_BYTES + body.capacity());
        Bytes::from_owner(ChargedBody { body, _reserved: reserved })
    }

    /// Closes the longest queues until an eighth of the budget is free.
    #[cold]
    fn close_slowest(&self) {
        let mut queues: Vec<_> = self.queues.lock().values().filter_map(Weak::upgrade).collect();
        queues.sort_by_cached_key(|queue| {
            let backlog = queue.backlog.lock();
            Reverse((backlog.is_closed, backlog.bytes + backlog.unwritten_bytes))
        });
        let mut target = self.budget.limit() / 8 * 7;
        for queue in &queues {
            let mut backlog = queue.backlog.lock();
            if self.budget.used() > target && backlog.bytes + backlog.unwritten_bytes > 0 {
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
    pub(super) opened_at: Instant,
    all: Arc<PushQueues>,
    /// parking_lot: held for one push or one `take`.
    backlog: Mutex<Backlog>,
    reader: AtomicWaker,
    closing: CancellationToken,
}

#[derive(Debug)]
struct Backlog {
    pushes: VecDeque<Bytes>,
    /// Invariant: the lengths of `pushes`, and `ENTRY_BYTES` for each.
    bytes: usize,
    /// Invariant: `ENTRY_BYTES` for each of `pushes`.
    entries: ReservedBytes,
    /// Taken, and perhaps still in the connection's output.
    unwritten_bytes: usize,
    is_closed: bool,
}

impl PushQueue {
    /// Charges a body once, for any number of this node's queues.
    pub fn share(&self, body: Vec<u8>) -> Bytes {
        self.all.share(body)
    }

    /// Queues a body from `PushQueues::share`. Returns false if the queue has overflowed.
    pub fn push(&self, body: &Bytes) -> bool {
        let mut backlog = self.backlog.lock();
        if backlog.is_closed || backlog.bytes > self.all.budget.bytes_max() / 4 {
            self.overflow(&mut backlog);
            return false;
        }
        backlog.entries.grow(ENTRY_BYTES);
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
        backlog.entries.shrink(count * ENTRY_BYTES);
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
        self.backlog.lock().discard();
    }

    /// Drops the queued pushes, and closes the connection. Returns false if the queue was closed before.
    pub(super) fn disconnect(&self) -> bool {
        let mut backlog = self.backlog.lock();
        let was_open = !backlog.is_closed;
        if was_open {
            self.closing.cancel();
            backlog.discard();
        }
        was_open
    }

    fn overflow(&self, backlog: &mut Backlog) {
        if !backlog.is_closed {
            self.all.overflows.inc();
            self.closing.cancel();
            backlog.discard();
        }
    }
}

impl Backlog {
    fn discard(&mut self) {
        self.entries.resize(0);
        self.pushes = VecDeque::new();
        self.bytes = 0;
        self.is_closed = true;
    }
}

impl Drop for PushQueue {
    fn drop(&mut self) {
        self.close();
        self.all.queues.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn a_queue_that_is_not_read_closes_alone() {
        let all = PushQueues::new(BYTES_MAX, &Metrics::new());
        let [slow, fast] = [(); 2].map(|()| all.queue(CancellationToken::new()));
        for number in 0..100 {
            let body = all.share(vec![number; BYTES_MAX / 64]);
            assert_eq!(slow.push(&body), number < 16);
            assert!(fast.push(&body));
            assert_eq!(fast.take(usize::MAX, 0, |taken| assert_eq!(taken, body)), 1);
        }
        assert!(slow.closing.is_cancelled() && !fast.closing.is_cancelled());
        assert_eq!((all.budget.used(), all.overflows.get()), (0, 1));
    }

    /// INV-8.
    #[test]
    fn the_longest_queues_close_when_all_together_hold_too_much() {
        let all = PushQueues::new(BYTES_MAX, &Metrics::new());
        let queues = [(); 20].map(|()| all.queue(CancellationToken::new()));
        queues[0].push(&all.share(vec![0; 10]));
        for queue in queues[1..].iter().cycle().take(19 * 100) {
            queue.push(&all.share(vec![0; 1000]));
            assert!(all.budget.used() < BYTES_MAX + 2000);
        }
        assert!((1..19).contains(&all.overflows.get()));
        assert_eq!(queues[0].waiting(), 1);
        drop(queues);
        assert_eq!((all.budget.used(), all.queues.lock().len()), (0, 0));
    }
}
