//! The clocks of a simulated node.

use std::sync::Arc;

use parking_lot::Mutex;

use super::clock::{Clock, Instant, now};

/// The rate of a clock without drift, parts per million.
const NO_DRIFT_PPM: u64 = 1_000_000;

/// Clocks that follow tokio's (virtual) time, at a rate and with jumps that tests choose.
#[derive(Debug)]
pub struct SimClock {
    /// Held briefly.
    baseline: Mutex<Baseline>,
}

/// The readings of both clocks when their rate was last set.
#[derive(Clone, Copy, Debug)]
struct Baseline {
    at: Instant,
    boot_us: u64,
    wall_us: i64,
    rate_ppm: u64,
}

impl Baseline {
    fn elapsed_us(&self) -> u64 {
        let true_us = now().duration_since(self.at).as_micros();
        let elapsed_us = true_us * u128::from(self.rate_ppm) / u128::from(NO_DRIFT_PPM);
        u64::try_from(elapsed_us).unwrap_or(u64::MAX)
    }
}

impl SimClock {
    /// Starts the wall clock at `wall_ms`.
    pub fn new(wall_ms: u64) -> Arc<Self> {
        let wall_us = i64::try_from(wall_ms.saturating_mul(1_000)).unwrap_or(i64::MAX);
        let baseline =
            Baseline { at: now(), boot_us: 1_000_000_000, wall_us, rate_ppm: NO_DRIFT_PPM };
        Arc::new(SimClock { baseline: Mutex::new(baseline) })
    }

    /// Steps the wall clock by `delta_ms`.
    pub fn jump(&self, delta_ms: i64) {
        let mut baseline = self.baseline.lock();
        baseline.wall_us = baseline.wall_us.saturating_add(delta_ms.saturating_mul(1_000));
    }

    /// Sets the rate of both clocks, in millionths of true time.
    pub fn set_rate(&self, rate_ppm: u64) {
        let mut baseline = self.baseline.lock();
        let elapsed_us = baseline.elapsed_us();
        *baseline = Baseline {
            at: now(),
            boot_us: baseline.boot_us.saturating_add(elapsed_us),
            wall_us: baseline.wall_us.saturating_add_unsigned(elapsed_us),
            rate_ppm,
        };
    }
}

impl Clock for SimClock {
    fn wall_us(&self) -> i64 {
        let baseline = *self.baseline.lock();
        baseline.wall_us.saturating_add_unsigned(baseline.elapsed_us())
    }

    fn boot_us(&self) -> u64 {
        let baseline = *self.baseline.lock();
        baseline.boot_us.saturating_add(baseline.elapsed_us())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_clocks_keep_their_rate_and_only_walls_leap() {
        let clock = SimClock::new(1_800_000_000_000);
        let boot_us = clock.boot_us();
        clock.set_rate(500_000);
        tokio::time::advance(Duration::from_secs(10)).await;
        clock.jump(-60_000);
        assert_eq!(clock.boot_us() - boot_us, 5_000_000);
        assert_eq!(clock.wall_ms(), 1_800_000_000_000 + 5_000 - 60_000);
        clock.set_rate(2_000_000);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(clock.boot_us() - boot_us, 25_000_000);
        clock.jump(-1_800_000_060_000);
        assert_eq!((clock.wall_us().is_negative(), clock.wall_ms()), (true, 0));
    }
}
