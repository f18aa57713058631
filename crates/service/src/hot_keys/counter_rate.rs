//! The recent rate of a counter, over the same periods as the rates of a `LoadReport`.

use std::collections::VecDeque;

use prometheus::IntCounter;
use raftcache_base::runtime::clock::Instant;

use super::load_report::PERIODS;

pub(super) struct CounterRate {
    counter: IntCounter,
    /// The counter at the start of each period, newest first.
    readings: VecDeque<(u64, Instant)>,
}

impl CounterRate {
    pub(super) fn new(counter: &IntCounter, now: Instant) -> Self {
        CounterRate { counter: counter.clone(), readings: [(counter.get(), now)].into() }
    }

    /// Ends a period, and returns the rate per second.
    pub(super) fn end_period(&mut self, now: Instant) -> u64 {
        self.per_second(now).round() as u64
    }

    /// Ends a period, and returns the rate per minute, which keeps low rates exact.
    pub(super) fn end_period_per_minute(&mut self, now: Instant) -> u64 {
        (60.0 * self.per_second(now)).round() as u64
    }

    fn per_second(&mut self, now: Instant) -> f64 {
        let count = self.counter.get();
        let (first, began) = self.readings.back().copied().unwrap_or((count, now));
        self.readings.truncate(PERIODS - 1);
        self.readings.push_front((count, now));
        (count - first) as f64 / (now - began).as_secs_f64().max(1e-3)
    }
}
