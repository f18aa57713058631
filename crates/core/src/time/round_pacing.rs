//! Decides when a leader starts a log entry or a read barrier while others are in flight (docs/adr/0003-batching.md).
//!
//! A *round* is the round trip of an entry or barrier to a majority. Overlapping rounds shorten the wait of concurrent
//! clients, but cost CPU time and flushes. So rounds overlap only while the network takes most of their time.
//!
//! On such a network, another round starts once the newest is a quarter of a round trip old. Nothing overlaps while the
//! worker threads are busy for over half of the time. Clients that never pause share their rounds anyway, so only those
//! that pause between requests gain.

use std::time::Duration;

/// The length of a measurement window. The last two windows count.
pub const WINDOW: Duration = Duration::from_millis(500);
/// Rounds that overlap at most.
const ROUNDS_MAX: usize = 4;
/// Rounds overlap only if the network takes longer.
const FAST_NETWORK_US: u32 = 400;
/// Rounds that run one at a time at first, and after `suspend`.
const SERIAL_ROUNDS: u8 = 16;
/// A round of this many round times is overdue. Writes then stay queued, where they can still be rejected.
const OVERDUE_ROUNDS: u32 = 2;

/// The lowest times of a window. Unlike averages, they leave out the waits that load causes.
#[derive(Clone, Copy, Debug)]
struct LowestTimes {
    round_us: u32,
    flush_us: u32,
}

const UNMEASURED: LowestTimes = LowestTimes { round_us: u32::MAX, flush_us: u32::MAX };

/// The pacing of one group's entries, or of its barriers.
#[derive(Debug)]
pub struct RoundPacing {
    in_flight_max: usize,
    /// The current window, then the previous one.
    windows: [LowestTimes; 2],
    is_busy: bool,
    serial_rounds_left: u8,
}

impl RoundPacing {
    /// With an `in_flight_max` of 1, rounds never overlap.
    pub fn new(in_flight_max: usize) -> Self {
        RoundPacing {
            in_flight_max: in_flight_max.min(ROUNDS_MAX),
            windows: [UNMEASURED; 2],
            is_busy: false,
            serial_rounds_left: SERIAL_ROUNDS,
        }
    }

    /// Records a successful round. `flush_us` is the part that the leader's own flush took.
    #[inline]
    pub fn on_round(&mut self, round_us: u32, flush_us: u32) {
        let lowest = &mut self.windows[0];
        lowest.round_us = lowest.round_us.min(round_us);
        lowest.flush_us = lowest.flush_us.min(flush_us);
        self.serial_rounds_left = self.serial_rounds_left.saturating_sub(1);
    }

    /// Ends a window of `length`, in which the average worker thread ran for `busy`.
    pub fn end_window(&mut self, length: Duration, busy: Duration) {
        self.windows = [UNMEASURED, self.windows[0]];
        self.is_busy = busy > length / 2;
    }

    /// Runs the next rounds one at a time. Work that waits for all earlier rounds is slower if they overlap, and
    /// usually recurs.
    pub fn suspend(&mut self) {
        self.serial_rounds_left = SERIAL_ROUNDS;
    }

    /// Whether a round may start, now or later, while `in_flight` others have not ended.
    #[inline]
    pub fn may_overlap(&self, in_flight: usize) -> bool {
        let LowestTimes { round_us, flush_us } = self.lowest();
        round_us.saturating_sub(flush_us) > flush_us.max(FAST_NETWORK_US)
            && in_flight < self.in_flight_max
            && self.serial_rounds_left == 0
            && !self.is_busy
    }

    /// How long the next round waits, given the age of the newest in flight. `None`: until one of them ends.
    pub fn delay(&self, in_flight: usize, newest_age: Duration) -> Option<Duration> {
        let round = Duration::from_micros(self.lowest().round_us.into());
        (self.may_overlap(in_flight) && newest_age < round * OVERDUE_ROUNDS)
            .then(|| (round / self.in_flight_max as u32).saturating_sub(newest_age))
    }

    #[inline]
    fn lowest(&self) -> LowestTimes {
        let [current, previous] = self.windows;
        LowestTimes {
            round_us: current.round_us.min(previous.round_us),
            flush_us: current.flush_us.min(previous.flush_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn measured(in_flight_max: usize, round_us: u32, flush_us: u32) -> RoundPacing {
        let mut pacing = RoundPacing::new(in_flight_max);
        for _ in 0..SERIAL_ROUNDS {
            assert!(!pacing.may_overlap(1));
            pacing.on_round(round_us, flush_us);
        }
        pacing
    }

    #[test]
    fn rounds_are_spread_evenly_up_to_their_limit() {
        let pacing = measured(8, 12_000, 0);
        assert_eq!(pacing.delay(1, MS), Some(2 * MS));
        assert_eq!(pacing.delay(3, 4 * MS), Some(Duration::ZERO));
        assert_eq!(pacing.delay(4, 4 * MS), None);
        assert_eq!(pacing.delay(1, 24 * MS), None, "overdue");
        assert_eq!(measured(2, 12_000, 0).delay(1, MS), Some(5 * MS));
        assert_eq!(measured(1, 12_000, 0).delay(1, MS), None);
    }

    #[test]
    fn rounds_overlap_only_if_the_network_is_slow_and_slower_than_the_disk() {
        assert!(!measured(8, 400, 0).may_overlap(1));
        assert!(measured(8, 401, 0).may_overlap(1));
        assert!(!measured(8, 6_000, 3_000).may_overlap(1));
        assert!(measured(8, 6_000, 2_000).may_overlap(1));
    }

    #[test]
    fn one_fast_round_counts_for_two_windows() {
        let mut pacing = measured(8, 2_000, 0);
        pacing.on_round(100, 0);
        for overlaps in [false, true] {
            pacing.end_window(WINDOW, Duration::ZERO);
            pacing.on_round(2_000, 0);
            assert_eq!(pacing.may_overlap(1), overlaps);
        }
    }

    #[test]
    fn busy_workers_and_a_suspension_end_the_overlap() {
        let mut pacing = measured(8, 2_000, 0);
        for (busy, overlaps) in [(WINDOW / 2 + MS, false), (WINDOW / 2, true)] {
            pacing.end_window(WINDOW, busy);
            pacing.on_round(2_000, 0);
            assert_eq!(pacing.may_overlap(1), overlaps);
        }
        pacing.suspend();
        assert!(!pacing.may_overlap(1));
    }
}
