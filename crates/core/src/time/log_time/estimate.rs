//! A replica's own estimate of log time: the chain from one leader to the next.
//!
//! The estimate is a lower bound. A leader that begins with it continues every time to live of its predecessors
//! without a step forward, and loses the time that the fastest recent append took on its way.

use super::{BAND_US_MIN, DRIFT_PPM, SLEW_PPM, scale_ppm};

/// How much faster a follower's clock may run than the leader's log time. The estimate runs slower by this much while
/// appends arrive, and each append raises it again.
const DECAY_PPM: u64 = 2 * DRIFT_PPM + SLEW_PPM;

/// Log time as an append carries it, microseconds.
#[derive(Clone, Copy, Debug)]
pub struct LeaderTime {
    /// Term of the leader.
    pub term: u64,
    /// The leader's log time when it sent the append.
    pub time_us: u64,
    /// The leader's band: see `HeartbeatPace::band_us`. Or `STEP_BACK`.
    pub band_us: u64,
    /// Upper bound of how long the append was on its way; `u64::MAX` if unknown.
    pub age_us: u64,
}

impl LeaderTime {
    /// In place of the band: log time has stepped back, and no estimate may lead `time_us`. A follower cannot tell that
    /// from a delay of the append. No band is this small.
    pub(super) const STEP_BACK: u64 = BAND_US_MIN - 1;
}

#[derive(Clone, Copy, Debug)]
struct Chain {
    /// The newest term whose log time it follows.
    term: u64,
    /// Log time was at least `time_us` when the boot clock showed `at_us`.
    time_us: u64,
    at_us: u64,
    /// Boot clock at the last append. Invariant: not before `at_us`.
    last_append_us: u64,
}

impl Chain {
    fn at(&self, boot_us: u64) -> u64 {
        let decay_us = scale_ppm(self.last_append_us - self.at_us, DECAY_PPM);
        self.time_us.saturating_add(boot_us.max(self.last_append_us) - self.at_us - decay_us)
    }
}

/// A replica's estimate of log time. In memory only: a replica that starts has none until a leader sends its time,
/// because it did not count while it was stopped.
#[derive(Clone, Copy, Debug, Default)]
pub struct Estimate {
    chain: Option<Chain>,
}

impl Estimate {
    /// The estimate now, microseconds; `None` without a chain.
    pub fn at(&self, boot_us: u64) -> Option<u64> {
        self.chain.map(|chain| chain.at(boot_us))
    }

    /// Sets the estimate to the exact log time of `term`.
    pub fn set(&mut self, term: u64, boot_us: u64, time_us: u64) {
        self.chain = Some(Chain { term, time_us, at_us: boot_us, last_append_us: boot_us });
    }

    /// Follows the leader. The estimate is at least the time in the append, and is lowered if the age of the append
    /// cannot explain its lead. Only after a step back does a long-delayed append hold an estimate back or begin one.
    pub fn on_leader_time(&mut self, boot_us: u64, leader: LeaderTime) {
        let LeaderTime { term, time_us, band_us, age_us } = leader;
        if self.chain.is_some_and(|chain| term < chain.term) {
            return;
        }
        if band_us == LeaderTime::STEP_BACK {
            // Even if it is old. Without an estimate the wall time would stand in, which knows nothing of the step.
            return self.set(term, boot_us, time_us);
        }
        let Some(mut chain) = self.chain else {
            if age_us <= band_us.saturating_mul(2) {
                self.set(term, boot_us, time_us);
            }
            return;
        };
        chain.last_append_us = chain.last_append_us.max(boot_us);
        let own_us = chain.at(boot_us);
        let mut next_us = own_us.min(time_us.saturating_add(age_us));
        if term > chain.term || next_us < own_us {
            // The leader began behind its predecessor, or has corrected its clock, and times to live count from its
            // stamps. The band limits the time that a long-delayed append loses.
            next_us = next_us.saturating_sub(band_us);
        }
        next_us = next_us.max(time_us);
        match next_us == own_us && term == chain.term {
            true => self.chain = Some(chain),
            false => self.set(term, boot_us, next_us),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MS, SECOND};
    use super::*;

    const BAND: u64 = 250 * MS + 1;

    fn told(term: u64, time_us: u64, age_us: u64) -> LeaderTime {
        LeaderTime { term, time_us, band_us: BAND, age_us }
    }

    #[test]
    fn a_chain_begins_at_the_leaders_time_and_not_after_it() {
        let mut estimate = Estimate::default();
        assert_eq!(estimate.at(5), None);
        estimate.on_leader_time(1_000, told(1, 10 * SECOND, u64::MAX));
        assert_eq!(estimate.at(1_000), None, "not what may be a minute old");
        estimate.on_leader_time(1_000, told(1, 70 * SECOND, 200 * MS));
        assert_eq!(estimate.at(1_000), Some(70 * SECOND));
        assert_eq!(estimate.at(1_000 + SECOND), Some(71 * SECOND));
    }

    #[test]
    fn it_follows_the_leaders_time_forward_and_back() {
        let mut estimate = Estimate::default();
        estimate.on_leader_time(0, told(1, 0, 0));
        estimate.on_leader_time(SECOND, told(1, 5 * SECOND, 0));
        assert_eq!(estimate.at(SECOND), Some(5 * SECOND), "behind: raised");
        estimate.on_leader_time(3 * SECOND, told(1, 6_900 * MS, 100 * MS));
        assert_eq!(estimate.at(3 * SECOND), Some(6_994 * MS), "a slow append: its own");
        estimate.on_leader_time(3 * SECOND, told(1, 6_900 * MS, 90 * MS));
        assert_eq!(estimate.at(3 * SECOND), Some(6_900 * MS), "no delay explains it: lowered");
    }

    #[test]
    fn an_append_that_was_long_on_its_way_costs_at_most_the_band() {
        let mut estimate = Estimate::default();
        estimate.on_leader_time(0, told(1, 0, 0));
        estimate.on_leader_time(60 * SECOND, told(1, 100 * MS, 60 * SECOND));
        assert_eq!(estimate.at(60 * SECOND), Some(59_820 * MS));
        estimate.on_leader_time(60 * SECOND, told(2, 200 * MS, 60 * SECOND));
        assert_eq!(estimate.at(60 * SECOND), Some(59_820 * MS - BAND));
    }

    #[test]
    fn a_step_back_sets_the_estimate_whatever_its_age() {
        let step = LeaderTime { band_us: LeaderTime::STEP_BACK, ..told(2, SECOND, u64::MAX) };
        let mut estimate = Estimate::default();
        estimate.on_leader_time(0, step);
        assert_eq!(estimate.at(0), Some(SECOND), "without a chain");
        estimate.on_leader_time(5 * SECOND, step);
        assert_eq!(estimate.at(5 * SECOND), Some(SECOND));
        estimate.on_leader_time(6 * SECOND, LeaderTime { term: 1, ..step });
        assert_eq!(estimate.at(6 * SECOND), Some(2 * SECOND), "of an earlier term");
    }

    #[test]
    fn it_follows_a_new_leader_back_and_the_old_one_no_more() {
        let mut estimate = Estimate::default();
        estimate.on_leader_time(0, told(1, 0, 0));
        estimate.on_leader_time(SECOND, told(2, 940 * MS, 0));
        assert_eq!(estimate.at(SECOND), Some(940 * MS));
        estimate.on_leader_time(SECOND, told(1, SECOND, 0));
        assert_eq!(estimate.at(SECOND), Some(940 * MS));
    }

    #[test]
    fn a_clock_that_is_faster_than_the_leaders_does_not_run_ahead() {
        let mut estimate = Estimate::default();
        for beat in 0..1_000 {
            let (boot_us, time_us) = (beat * 150_150, beat * 149_700);
            estimate.on_leader_time(boot_us, told(1, time_us, 0));
            assert_eq!(estimate.at(boot_us), Some(time_us));
        }
    }
}
