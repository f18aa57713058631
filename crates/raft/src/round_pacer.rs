//! Gives `RoundPacing` the clock and the load of the worker threads. The batcher and the read barrier each have a pacer.

use std::time::Duration;

use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::heavy;
use raftcache_core::time::round_pacing::{RoundPacing, WINDOW};
use tokio::runtime::Handle;

use crate::settings::RaftSettings;

/// When the next entry or barrier may start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NextRound {
    Now,
    At(Instant),
    /// Not before a round in flight has ended.
    AfterAnswer,
}

impl NextRound {
    /// Waits for the time of `At`, and otherwise for ever. Timers have steps of 1 ms, so callers also ask the pacer
    /// again at each arrival.
    pub(crate) async fn timer(self) {
        match self {
            NextRound::At(at) => tokio::time::sleep_until(at).await,
            NextRound::Now | NextRound::AfterAnswer => std::future::pending().await,
        }
    }
}

pub(crate) struct RoundPacer {
    pub(crate) rule: RoundPacing,
    window_ends: Instant,
    /// `worker_busy_time` when the window began.
    busy_before: Duration,
}

impl RoundPacer {
    pub(crate) fn new(settings: &RaftSettings) -> Self {
        RoundPacer {
            rule: RoundPacing::new(settings.batches_in_flight),
            window_ends: now() + WINDOW,
            busy_before: worker_busy_time(),
        }
    }

    /// Records a successful round.
    pub(crate) fn on_round(&mut self, began: Instant, round_us: u32, flush_us: u32) {
        if began >= self.window_ends {
            let at = now();
            let busy = worker_busy_time();
            let length = WINDOW + (at - self.window_ends);
            self.rule.end_window(length, busy.saturating_sub(self.busy_before));
            self.window_ends = at + WINDOW;
            self.busy_before = busy;
        }
        self.rule.on_round(round_us, flush_us);
    }

    /// When a round may join those in flight, of which there is at least one.
    pub(crate) fn next_round(&self, in_flight: usize, newest_began: Instant) -> NextRound {
        // Saves reading the clock on a fast network.
        if !self.rule.may_overlap(in_flight) {
            return NextRound::AfterAnswer;
        }
        let at = now();
        match self.rule.delay(in_flight, at - newest_began) {
            Some(delay) if delay.is_zero() => NextRound::Now,
            Some(delay) => NextRound::At(at + delay),
            None => NextRound::AfterAnswer,
        }
    }
}

/// How long the average worker thread has run. Zero in a simulation, which must not depend on real time.
fn worker_busy_time() -> Duration {
    if heavy::runs_in_place() {
        return Duration::ZERO;
    }
    let metrics = Handle::current().metrics();
    let workers = metrics.num_workers();
    let total: Duration =
        (0..workers).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
    total / workers as u32
}
