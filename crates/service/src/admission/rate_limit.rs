//! Every limit by rate, decided by `governor` (docs/adr/0022).
//!
//! The caller keeps the state: the time until which a rate is used up. So it can check several rates before it charges any.

use std::cell::Cell;
use std::num::NonZeroU32;
use std::time::Duration;

use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::nanos::Nanos;
use governor::state::{NotKeyed, StateStore};
use governor::{Quota, RateLimiter};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::Command;
use raftcache_core::types::error::RETRY_AFTER;

/// The callers that wait for a lock or a fill must not use up the rate of its holder.
pub fn is_by_holder(command: &Command) -> bool {
    matches!(command, Command::Renew(_) | Command::Unlock(_) | Command::Fill(_))
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RateLimit {
    quota: Quota,
    /// How far callers may run ahead of the rate.
    tolerance: Duration,
    /// A batch passes whole, whatever its size. Later ones are then refused for at most this long.
    refusal_max: Duration,
}

impl RateLimit {
    pub(crate) fn new(per_second: u32, burst: u32, refusal_max: Duration) -> Self {
        let quota = Quota::per_second(at_least_one(per_second)).allow_burst(at_least_one(burst));
        let tolerance = quota.burst_size_replenished_in() - quota.replenish_interval();
        RateLimit { quota, tolerance, refusal_max }
    }

    /// The error is the time to retry. Some of the burst is free by then, so that more than one caller passes.
    pub(crate) fn check(&self, used_until: Instant, at: Instant) -> Result<(), Duration> {
        let margin = self.tolerance.min(RETRY_AFTER);
        let decision = limiter(self.quota, used_until, at).check();
        decision.map_err(|refusal| refusal.wait_time_from(Duration::ZERO) + margin)
    }

    /// Charges admitted operations, also beyond the burst.
    pub(crate) fn charge(&self, used_until: &mut Instant, operations: usize, at: Instant) {
        let limiter = limiter(self.quota.allow_burst(NonZeroU32::MAX), *used_until, at);
        let ahead = match limiter.check_n(at_least_one(operations.try_into().unwrap_or(u32::MAX))) {
            Ok(Ok(())) => limiter.into_state_store().0.get().into(),
            Ok(Err(_)) | Err(_) => Duration::MAX,
        };
        *used_until = at + Duration::min(ahead, self.tolerance + self.refusal_max);
    }
}

fn at_least_one(count: u32) -> NonZeroU32 {
    NonZeroU32::new(count).unwrap_or(NonZeroU32::MIN)
}

/// A limiter for one decision. It neither allocates nor locks.
fn limiter(
    quota: Quota,
    used_until: Instant,
    at: Instant,
) -> RateLimiter<NotKeyed, UsedAhead, DecisionClock, NoOpMiddleware<Duration>> {
    let ahead = UsedAhead(Cell::new(used_until.saturating_duration_since(at).into()));
    RateLimiter::new(quota, ahead, DecisionClock)
}

/// Counts from the moment of the decision, so only the runtime's clock is ever read.
struct DecisionClock;

impl Clock for DecisionClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

struct UsedAhead(Cell<Nanos>);

impl StateStore for UsedAhead {
    type Key = NotKeyed;

    fn measure_and_replace<T, F, E>(&self, _: &NotKeyed, decide: F) -> Result<T, E>
    where
        F: Fn(Option<Nanos>) -> Result<(T, Nanos), E>,
    {
        let (decision, ahead) = decide(Some(self.0.get()))?;
        self.0.set(ahead);
        Ok(decision)
    }
}
