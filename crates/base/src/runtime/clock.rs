//! The clocks of a node. This is the only module that may read the wall clock (`clippy.toml` bans it elsewhere).

use std::sync::Arc;

pub use raftcache_client::shared::clock::{Instant, now};

/// Clocks of a node. Simulated nodes each have their own, with offsets, jumps and rates.
pub trait Clock: Send + Sync + std::fmt::Debug + 'static {
    /// Microseconds since the Unix epoch. May jump; negative before 1970.
    fn wall_us(&self) -> i64;

    /// Microseconds since an arbitrary point before the process started. Monotonic, and counts while the machine is
    /// suspended.
    fn boot_us(&self) -> u64;

    /// Milliseconds since the Unix epoch; 0 before it.
    fn wall_ms(&self) -> u64 {
        u64::try_from(self.wall_us() / 1_000).unwrap_or(0)
    }
}

pub type SharedClock = Arc<dyn Clock>;

/// The operating system's clocks.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn wall_us(&self) -> i64 {
        #[expect(clippy::disallowed_methods, reason = "the one place that reads the wall clock")]
        let now = std::time::SystemTime::now();
        let us = |time: std::time::Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
        match now.duration_since(std::time::UNIX_EPOCH) {
            Ok(since) => us(since),
            Err(before) => -us(before.duration()),
        }
    }

    fn boot_us(&self) -> u64 {
        // On Linux only the boot clock counts during a suspend; elsewhere the monotonic clock does.
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let id = rustix::time::ClockId::Boottime;
        #[cfg(not(any(target_os = "linux", target_os = "android")))]
        let id = rustix::time::ClockId::Monotonic;
        let time = rustix::time::clock_gettime(id);
        let (seconds, nanos) = (time.tv_sec.unsigned_abs(), time.tv_nsec.unsigned_abs());
        seconds.saturating_mul(1_000_000).saturating_add(nanos / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systems_clocks_go_on() {
        let (boot_us, wall_us) = (SystemClock.boot_us(), SystemClock.wall_us());
        assert!(boot_us > 0 && SystemClock.boot_us() >= boot_us);
        assert!(wall_us > 1_700_000_000_000_000, "2023 at least: {wall_us}");
    }
}
