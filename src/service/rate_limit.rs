//! The generic cell rate algorithm, behind every limit by rate. Its only state is the time until which a rate is used up.

use std::time::Duration;

use raftcache_core::types::error::RETRY_AFTER;

use crate::runtime::clock::Instant;

#[derive(Clone, Copy, Debug)]
pub(super) struct RateLimit {
    /// Invariant: not 0.
    pub(super) per_second: u32,
    /// How far callers may run ahead of the rate.
    pub(super) burst: Duration,
    /// A batch passes whole, whatever its size. Later ones are then refused for at most this long.
    pub(super) refusal_max: Duration,
}

impl RateLimit {
    /// The error is the time to retry. Some of the burst is free by then, so that more than one caller passes.
    pub(super) fn check(&self, used_until: Instant, at: Instant) -> Result<(), Duration> {
        match used_until.saturating_duration_since(at + self.burst) {
            Duration::ZERO => Ok(()),
            wait => Err(wait + self.burst.min(RETRY_AFTER)),
        }
    }

    pub(super) fn charge(&self, used_until: &mut Instant, operations: usize, at: Instant) {
        let cost = Duration::from_secs(operations as u64) / self.per_second;
        *used_until = (at.max(*used_until) + cost).min(at + self.burst + self.refusal_max);
    }
}
