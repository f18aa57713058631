//! When each cache entry was last used, in two bytes. Local to a replica (docs/adr/0007-eviction-and-expiry.md).
//!
//! The clock counts ticks that are at least a second apart. A *fine* stamp holds the low bits of a tick. Before those
//! repeat, a sweep rounds it up to a *coarse* stamp. A late tick or a missed sweep only shortens an idle time.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU16, AtomicU32};

const IS_COARSE: u16 = 1 << 15;
const STAMPS: u32 = 1 << 15;
const COARSE_TICKS: u32 = 1024;
/// A sweep visits every stamp once in this many ticks.
pub const SWEEP_TICKS: u32 = STAMPS / 4;
/// The sweep makes a stamp of this age coarse: after 4.5 hours.
const FINE_AGE_MAX: u32 = STAMPS / 2;
/// Ages stop growing at a year.
const AGE_MAX: u32 = 365 * 24 * 3_600;
const _: () = assert!(AGE_MAX + 2 * SWEEP_TICKS < STAMPS * COARSE_TICKS);

/// Atomic, because reads share the machine.
#[derive(Debug, Default)]
pub struct IdleClock {
    now: AtomicU32,
    /// Every entry may have been used at this tick.
    floor: AtomicU32,
}

impl IdleClock {
    #[inline(always)]
    pub fn mark(&self, stamp: &AtomicU16) {
        stamp.store((self.now.load(Relaxed) % STAMPS) as u16, Relaxed);
    }

    pub fn mark_all(&self) {
        self.floor.fetch_max(self.now.load(Relaxed), Relaxed);
    }

    /// Returns the new tick.
    pub fn tick(&self) -> u32 {
        self.now.fetch_add(1, Relaxed) + 1
    }

    /// A lower bound of the seconds since the use. The first tick may have followed it at once.
    pub fn idle_s(&self, stamp: &AtomicU16) -> u32 {
        let now = self.now.load(Relaxed);
        let age = age(stamp.load(Relaxed), now).min(now.saturating_sub(self.floor.load(Relaxed)));
        age.saturating_sub(1)
    }

    pub fn sweep(&self, stamp: &AtomicU16) {
        let now = self.now.load(Relaxed);
        let old = stamp.load(Relaxed);
        let age = age(old, now).min(AGE_MAX).min(now);
        if age >= FINE_AGE_MAX {
            let coarse = IS_COARSE | ((now - age).div_ceil(COARSE_TICKS) % STAMPS) as u16;
            // A concurrent use wins.
            _ = stamp.compare_exchange(old, coarse, Relaxed, Relaxed);
        }
    }
}

fn age(stamp: u16, now: u32) -> u32 {
    let unit = if stamp & IS_COARSE == 0 { 1 } else { COARSE_TICKS };
    let age = now.wrapping_sub(u32::from(stamp & !IS_COARSE) * unit) % (STAMPS * unit);
    // No swept stamp is that old: another thread has written it after a tick that followed `now`.
    if unit == 1 && age > FINE_AGE_MAX + SWEEP_TICKS { 0 } else { age }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_time_is_never_too_high_and_close_if_it_is_swept() {
        for used in [0, 1, 1_023, 32_767, 40_000_000] {
            let clock = IdleClock { now: used.into(), floor: 0.into() };
            let (swept, missed) = (AtomicU16::new(0), AtomicU16::new(0));
            clock.mark(&swept);
            clock.mark(&missed);
            for age in (1..2 * AGE_MAX).step_by(SWEEP_TICKS as usize) {
                clock.now.store(used + age, Relaxed);
                let error = if age < FINE_AGE_MAX { 1 } else { COARSE_TICKS };
                assert!((age.min(AGE_MAX) - error..age).contains(&clock.idle_s(&swept)), "{age}");
                assert!(clock.idle_s(&missed) < age);
                clock.sweep(&swept);
            }
            clock.mark_all();
            assert_eq!(clock.idle_s(&swept), 0);
        }
    }
}
