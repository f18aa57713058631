//! Connects `raftcache_core::time::queue_delay` to the monotonic clock and to the metric of waits.

use std::time::Duration;

use prometheus::Histogram;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time::micros;
use raftcache_core::time::queue_delay::{DelayLimits, QueueDelay, QueueVerdict};
use raftcache_core::types::{Error, Resource};

/// Limits of a queue's delay: the acceptable wait, and how long waits must exceed it before callers are refused.
pub fn limits(target: Duration, interval: Duration) -> DelayLimits {
    DelayLimits { target_us: micros(target), interval_us: micros(interval) }
}

/// A queue's delay by the monotonic clock.
#[derive(Debug)]
pub struct DelayWatch {
    pure: QueueDelay,
    epoch: Instant,
    /// The resource that refusals name.
    what: Resource,
    waited_seconds: Histogram,
}

impl DelayWatch {
    /// Watches a queue that is empty now; `what` names its delay in refusals.
    pub fn new(limits: DelayLimits, what: Resource, waited_seconds: Histogram) -> Self {
        DelayWatch { pure: QueueDelay::new(limits), epoch: now(), what, waited_seconds }
    }

    /// `operations` that were queued at `queued` have been taken `at` the present time.
    ///
    /// # Errors
    /// `ResourceExhausted` if they waited too long in a standing queue. They must not be served.
    pub fn take(&mut self, queued: Instant, at: Instant, operations: usize) -> Result<(), Error> {
        let waited = at.saturating_duration_since(queued);
        self.waited_seconds.observe(waited.as_secs_f64());
        let at_us = self.at_us(at);
        match self.pure.take(at_us, micros(waited), operations) {
            QueueVerdict::Serve => Ok(()),
            QueueVerdict::Refuse => Err(self.refusal()),
        }
    }

    fn at_us(&self, at: Instant) -> u64 {
        micros(at.saturating_duration_since(self.epoch))
    }

    /// Records that a caller was refused at the queue's capacity.
    pub fn refused(&mut self) {
        self.pure.refused(self.at_us(now()));
    }

    /// Records that the queue is empty.
    pub fn emptied(&mut self) {
        self.pure.emptied(self.at_us(now()));
    }

    /// Records that the load is too low for any wait to be caused by queueing.
    pub fn idle(&mut self) {
        self.pure.idle();
    }

    /// Whether the last operation waited for the target or longer, or the queue still stands.
    pub fn is_above_target(&self) -> bool {
        self.pure.is_above_target()
    }

    /// Operations that may be in the queue; `usize::MAX` unless it is overloaded.
    pub fn capacity(&self) -> usize {
        self.pure.capacity()
    }

    /// The error for a caller that is not admitted.
    pub fn refusal(&self) -> Error {
        refusal(self.what, self.pure.limits())
    }
}

/// The refusal of a queue whose delay is called `what`.
pub fn refusal(what: Resource, limits: DelayLimits) -> Error {
    let limit_ms = limits.refused_us() / 1_000;
    Error::exhausted(what, usize::try_from(limit_ms).unwrap_or(usize::MAX))
}
