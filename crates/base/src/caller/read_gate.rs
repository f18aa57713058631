//! Decides when the gRPC and HTTP connections of a node may read (docs/adr/0065-clients-wait.md).
//!
//! To decode and refuse a request costs nearly as much as to serve it, so only an unread request is free. HTTP/2 also spawns
//! a task for each request that it has read, and nothing can hold those back.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// What paced connections read in one round of the scheduler: a few hundred small requests.
const ROUND_BYTES: usize = 32 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReadMode {
    #[default]
    Free,
    /// Connections read in order, and only as fast as the node begins their requests.
    Paced,
    Stopped,
}

#[derive(Debug, Default)]
pub struct ReadGate {
    /// Invariant: whether the mode is not `Free`.
    is_limited: AtomicBool,
    /// Read in the present round.
    bytes: AtomicUsize,
    /// parking_lot: held for moments.
    queue: Mutex<ReaderQueue>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct ReaderQueue {
    mode: ReadMode,
    /// The ticket of the first waiting connection. Lower tickets may read.
    first_ticket: usize,
    /// At most one for each connection.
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
    /// Ready when a connection may read once. `ticket` is its place in the queue.
    #[inline]
    pub fn poll_pass(&self, ticket: &mut Option<usize>, cx: &Context<'_>) -> Poll<()> {
        if self.is_limited.load(Relaxed) && self.enqueue(ticket, cx.waker()) {
            return Poll::Pending;
        }
        *ticket = None;
        Poll::Ready(())
    }

    /// Returns whether the connection must wait.
    #[cold]
    fn enqueue(&self, ticket: &mut Option<usize>, waker: &Waker) -> bool {
        let mut queue = self.queue.lock();
        if let Some(ticket) = *ticket {
            let at = ticket.checked_sub(queue.first_ticket);
            return at.inspect(|at| queue.waiting[*at].clone_from(waker)).is_some();
        }
        if queue.mode == ReadMode::Free {
            return false;
        }
        *ticket = Some(queue.first_ticket + queue.waiting.len());
        queue.waiting.push_back(waker.clone());
        self.changed.notify_one();
        true
    }

    #[inline]
    pub fn on_read(&self, bytes: usize) {
        if self.is_limited.load(Relaxed) {
            self.bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// `Paced` needs [`Self::pace`] to run.
    pub fn set_mode(&self, mode: ReadMode) {
        let mut queue = self.queue.lock();
        if mode == ReadMode::Free {
            queue.wake(usize::MAX);
        }
        (queue.mode, queue.round_size) = (mode, 0);
        self.is_limited.store(mode != ReadMode::Free, Relaxed);
        self.changed.notify_one();
    }

    /// Wakes a few connections in each round of the scheduler. Runs until dropped.
    pub async fn pace(&self) {
        loop {
            self.changed.notified().await;
            while self.begin_round() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns whether it has woken a connection.
    fn begin_round(&self) -> bool {
        let mut queue = self.queue.lock();
        if queue.mode != ReadMode::Paced || queue.waiting.is_empty() {
            return false;
        }
        let bytes = self.bytes.swap(0, Relaxed).max(ROUND_BYTES / 2);
        let count = (queue.round_size * ROUND_BYTES / bytes).max(1);
        queue.wake(count);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_read_in_order_and_a_round_is_bounded() {
        let (gate, cx) = (ReadGate::default(), Context::from_waker(Waker::noop()));
        let mut tickets = [None; 10];
        let mut readers = || {
            gate.begin_round();
            let passed = (0..10).filter(|at| gate.poll_pass(&mut tickets[*at], &cx).is_ready());
            Vec::from_iter(passed.inspect(|_| gate.on_read(ROUND_BYTES / 3)))
        };
        assert_eq!(readers().len(), 10);
        gate.set_mode(ReadMode::Stopped);
        assert!(readers().is_empty() && readers().is_empty());
        gate.set_mode(ReadMode::Paced);
        let rounds = [readers(), readers(), readers(), readers(), readers()];
        assert_eq!(rounds, [&[0][..], &[1, 2], &[3, 4, 5], &[6, 7, 8], &[0, 1, 9]]);
        gate.set_mode(ReadMode::Free);
        assert_eq!(readers().len(), 10);
    }
}
