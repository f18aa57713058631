//! Bounds on the age of the clock readings that a leader and its followers exchange.

use std::collections::VecDeque;

use super::{AGREE_US, BAND_US_MAX, BAND_US_MIN};

/// Round trips that are remembered.
const KEPT: usize = 16;

/// The recent round trips to one follower.
#[derive(Clone, Debug, Default)]
pub struct RoundTrips {
    recent_us: VecDeque<u64>,
}

impl RoundTrips {
    pub fn record(&mut self, round_trip_us: u64) {
        if self.recent_us.len() == KEPT {
            self.recent_us.pop_front();
        }
        self.recent_us.push_back(round_trip_us);
    }

    /// The shortest round trip: a stalled connection says nothing about the follower's distance.
    pub fn shortest_us(&self) -> Option<u64> {
        self.recent_us.iter().min().copied()
    }
}

/// The heartbeat interval and the round trip of appends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatPace {
    /// Time between two heartbeats.
    pub beat_us: u64,
    /// From an append to its answer: the shortest recent one.
    pub round_trip_us: u64,
}

impl HeartbeatPace {
    /// How far an estimate may be from the leader's log time while both clocks are healthy: a heartbeat and two
    /// round trips.
    pub fn band_us(&self) -> u64 {
        let band_us = self.fresh_us().max(self.round_trip_us.saturating_mul(2));
        band_us.clamp(BAND_US_MIN, BAND_US_MAX.max(self.beat_us.saturating_mul(2)))
    }

    /// The band as appends carry it: odd, which tells a node of 0.1.5 that the time beside it is the leader's own clock.
    pub fn band_to_send_us(&self) -> u64 {
        self.band_us() | 1
    }

    /// How long ago the appends were sent that a majority answered, while messages come as usual.
    fn fresh_us(&self) -> u64 {
        let round_trip_us = self.round_trip_us.saturating_mul(2).min(BAND_US_MAX);
        BAND_US_MIN.max(round_trip_us.saturating_add(self.beat_us.saturating_mul(3) / 2))
    }

    /// How long a leader goes on stamping by its own clock after it sent the appends that a majority answered.
    pub fn stale_us(&self) -> u64 {
        let beats_us = BAND_US_MIN.max(self.beat_us.saturating_mul(3) / 2);
        self.fresh_us().max(beats_us + AGREE_US / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MS, SECOND};
    use super::*;

    #[test]
    fn the_band_covers_how_old_what_a_leader_sends_may_be() {
        let band_ms = |beat_ms: u64, round_trip_ms: u64| {
            let pace = HeartbeatPace { beat_us: beat_ms * MS, round_trip_us: round_trip_ms * MS };
            pace.band_us() / MS
        };
        assert_eq!(band_ms(150, 1), 250);
        assert_eq!(band_ms(150, 200), 625);
        assert_eq!(band_ms(150, 400), 1_000);
        assert_eq!(band_ms(150, 2_000), 1_000);
        let mut record = RoundTrips::default();
        (1..=20).for_each(|stalled| record.record(stalled * SECOND));
        record.record(MS);
        (1..=15).for_each(|stalled| record.record(stalled * SECOND));
        assert_eq!(record.shortest_us(), Some(MS));
        let far = HeartbeatPace { beat_us: 150 * MS, round_trip_us: 9_000 * MS };
        assert_eq!(far.fresh_us(), 1_225 * MS, "a stall is no round trip");
        assert_eq!(band_ms(1_000, 1), 1_502, "a cluster with a slow heartbeat");
    }
}
