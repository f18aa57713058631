//! How many operations a pipeline stream may have in flight.
//!
//! Callers that ignore the retry hint would keep a node busy with refusals, and starve all other clients. So an operation that
//! is refused for its delay makes no room for another, and HTTP/2 flow control holds the rest back.

use std::task::Context;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Error, Reason, Resource};
use tokio::time::{Interval, MissedTickBehavior, interval_at};

/// The room that a refusal leaves, and the least growth.
const STEP: usize = 4;
/// The window grows by time, because the operations in it may wait for one that is still unread.
const GROWTH_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct StreamWindow {
    size: usize,
    size_max: usize,
    /// Set while `size` may be below `size_max`.
    growth: Option<Interval>,
}

pub(super) fn is_overload(error: &Error) -> bool {
    use Resource::{AdmissionDelay, ForwardDelay, ShardDelay};
    matches!(
        error.reason,
        Reason::ResourceExhausted { what: AdmissionDelay | ForwardDelay | ShardDelay, .. }
    )
}

impl StreamWindow {
    pub(super) fn new(size_max: usize) -> Self {
        StreamWindow { size: size_max, size_max, growth: None }
    }

    #[inline]
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// An operation was refused, and `in_flight` others are left.
    pub(super) fn on_overload(&mut self, in_flight: usize) {
        self.size = self.size.min(in_flight + STEP);
        self.growth.get_or_insert_with(|| {
            let mut ticks = interval_at(now() + GROWTH_INTERVAL, GROWTH_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
    }

    /// Grows by a quarter in each interval, and wakes the task for the next.
    #[inline]
    pub(super) fn grow(&mut self, cx: &mut Context<'_>) {
        while self.growth.as_mut().is_some_and(|ticks| ticks.poll_tick(cx).is_ready()) {
            self.size = self.size_max.min(self.size + STEP.max(self.size / 4));
            self.growth.take_if(|_| self.size == self.size_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_shrink_the_window_and_time_restores_it() {
        let mut window = StreamWindow::new(1_024);
        (20..200).rev().for_each(|in_flight| window.on_overload(in_flight));
        assert_eq!(window.size(), 24);
        let began = now();
        poll_fn(|cx| {
            window.grow(cx);
            if window.growth.is_none() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        assert_eq!((window.size(), (now() - began).as_secs()), (1_024, 1));
    }
}
