//! The times that `TIME` gives the scripts and transactions of a shard. A rule of level 4.
//!
//! Log time counts milliseconds, and many scripts share one. Rate limiters name their requests by `TIME`, so each script
//! gets a later microsecond than the one before it. The leader logs the last one, and its successor continues from there.

/// Shards agree on the wall time within this bound. A clock that is further ahead dates from before a step of the wall
/// clocks. It is dropped, or `TIME` would stand still for the length of the step.
const AHEAD_US_MAX: u64 = 2_000_000;

/// The last time that a script has seen, microseconds since the Unix epoch; 0 before the first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ScriptClock(pub u64);

impl ScriptClock {
    /// Whether an earlier script has seen `time_us` or a later time.
    pub fn has_reached(self, time_us: u64) -> bool {
        self.0.checked_sub(time_us).is_some_and(|ahead_us| ahead_us < AHEAD_US_MAX)
    }

    /// Assigns the time of the next script, which runs at the wall time `wall_us`.
    pub fn assign(&mut self, wall_us: u64) -> u64 {
        self.0 = if self.has_reached(wall_us) { self.0.saturating_add(1) } else { wall_us };
        self.0
    }

    /// Records that a script has seen `time_us`, which another shard may have assigned.
    pub fn advance(&mut self, time_us: u64) {
        if !self.has_reached(time_us) {
            self.0 = time_us;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_grow_unless_the_wall_clocks_step_back() {
        let mut clock = ScriptClock::default();
        let times = [9_000, 9_000, 8_500, 9_001, 1_000, 1_000].map(|ms| clock.assign(ms * 1_000));
        assert_eq!(times, [9_000_000, 9_000_001, 9_000_002, 9_001_000, 1_000_000, 1_000_001]);
    }
}
