//! Paces the reads of a node's gRPC and HTTP connections (docs/adr/0022-clients-wait.md).
//!
//! To decode and refuse a request costs nearly as much as to serve it, so only an unread request is free. HTTP/2 also spawns
//! a task for each request that it has read, and nothing can hold those back.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::clock::Instant;

/// What the connections read in one round of the scheduler: a few hundred small requests.
const ROUND_BYTES: usize = 32 * 1024;
/// How often `pace` asks whether there is room again.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A connection that has read nothing for so long is not part of the load. It may be that of a probe or a lock's holder.
const QUIET: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct ReadGate {
    /// It changes under the lock of `queue`.
    is_paced: AtomicBool,
    /// Read in the present round.
    bytes: AtomicUsize,
    /// parking_lot: held for moments.
    queue: Mutex<ReaderQueue>,
    enqueued: Notify,
}

#[derive(Debug, Default)]
struct ReaderQueue {
    /// The ticket of the first waiting connection. Lower tickets may read.
    first_ticket: usize,
    /// At most one for each connection. Invariant: empty unless `is_paced`.
    waiting: VecDeque<Waker>,
    /// Connections that the last round has woken.
    round_size: usize,
}

impl ReaderQueue {
    fn wake(&mut self, count: usize) {
        self.round_size = count.min(self.waiting.len());
        self.first_ticket += self.round_size;
        self.waiting.drain(..self.round_size).for_each(Waker::wake);
    }
}

impl ReadGate {
    #[inline]
    pub fn is_paced(&self) -> bool {
        self.is_paced.load(Relaxed)
    }

    /// Ready when a connection may read once. `ticket` is its place in the queue, and `read_at` its last read.
    pub fn poll_pass(
        &self,
        ticket: &mut Option<usize>,
        read_at: Option<Instant>,
        cx: &Context<'_>,
    ) -> Poll<()> {
        let mut queue = self.queue.lock();
        if let Some(own) = *ticket {
            let Some(at) = own.checked_sub(queue.first_ticket) else {
                *ticket = None;
                return Poll::Ready(());
            };
            queue.waiting[at].clone_from(cx.waker());
        } else if self.is_paced() && read_at.is_some_and(|at| at.elapsed() < QUIET) {
            *ticket = Some(queue.first_ticket + queue.waiting.len());
            queue.waiting.push_back(cx.waker().clone());
            self.enqueued.notify_one();
        } else {
            return Poll::Ready(());
        }
        Poll::Pending
    }

    pub fn on_read(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// While the gate is paced, [`Self::pace`] must run.
    pub fn set_paced(&self, is_paced: bool) {
        let mut queue = self.queue.lock();
        self.is_paced.store(is_paced, Relaxed);
        if !is_paced {
            queue.wake(usize::MAX);
            queue.round_size = 0;
        }
    }

    /// Wakes a few connections in each round of the scheduler, in order, while the node `has_room`. Runs until dropped.
    pub async fn pace(&self, has_room: impl Fn() -> bool) {
        loop {
            if self.queue.lock().waiting.is_empty() {
                self.enqueued.notified().await;
            } else if has_room() {
                self.begin_round();
                tokio::task::yield_now().await;
            } else {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }

    fn begin_round(&self) {
        let mut queue = self.queue.lock();
        let bytes = self.bytes.swap(0, Relaxed).max(ROUND_BYTES / 2);
        let count = (queue.round_size * ROUND_BYTES / bytes).max(1);
        queue.wake(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock::now;

    #[tokio::test(start_paused = true)]
    async fn busy_connections_read_in_order_and_a_round_is_bounded() {
        let (gate, cx) = (ReadGate::default(), Context::from_waker(Waker::noop()));
        let mut tickets = [None; 10];
        let mut readers = || {
            gate.begin_round();
            let passes =
                |at: &usize| gate.poll_pass(&mut tickets[*at], Some(now()), &cx).is_ready();
            Vec::from_iter((0..10).filter(passes).inspect(|_| gate.on_read(ROUND_BYTES / 3)))
        };
        assert_eq!(readers().len(), 10);
        gate.set_paced(true);
        let rounds = [readers(), readers(), readers(), readers(), readers(), readers()];
        assert_eq!(rounds, [&[][..], &[0], &[1, 2], &[3, 4, 5], &[6, 7, 8], &[0, 1, 9]]);
        for read_at in [None, Some(now() - QUIET)] {
            assert!(gate.poll_pass(&mut None, read_at, &cx).is_ready());
        }
        gate.set_paced(false);
        assert_eq!(readers().len(), 10);
    }
}
