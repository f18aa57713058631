//! Keeps the group's wall time near the cluster's wall clock, by slewing or by a new wall offset. Log time never
//! steps.

use super::{AGREE_US, MS, SECOND, SLEW_PPM, WALL_MARGIN_US, scale_ppm};

/// An error of more than `AGREE_US` that lasts this long gets a new wall offset.
const NEW_OFFSET_AFTER_US: u64 = 2 * SECOND;
/// Below this error log time is not slewed.
const SLEW_ABOVE_US: u64 = AGREE_US / 10;
/// Log time that is further behind the wall clock gets a new wall offset at once: a restart of all replicas would
/// make it step forward. A term that began at the margin is within this, whatever the error of measuring the wall
/// clock.
const BEHIND_US_MAX: u64 = WALL_MARGIN_US + 10 * MS;

/// The rate of log time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Slew {
    /// Log time runs at the rate of the boot clock.
    #[default]
    Even,
    /// Faster by `SLEW_PPM`.
    Faster,
    /// Slower by `SLEW_PPM`.
    Slower,
}

impl Slew {
    /// Chooses the rate from log time by the wall clock (wall time less the wall offset) and by the leader's clock.
    pub fn towards(by_wall_us: Option<u64>, own: u64) -> Slew {
        let Some(wall) = by_wall_us else { return Slew::Even };
        match wall.abs_diff(own) {
            SLEW_ABOVE_US..=AGREE_US if wall > own => Slew::Faster,
            SLEW_ABOVE_US..=AGREE_US => Slew::Slower,
            _ => Slew::Even,
        }
    }
}

/// Log time at the leader: its boot clock, slewed.
#[derive(Clone, Copy, Debug)]
pub struct SlewedClock {
    /// Log time when the boot clock showed `at_us`.
    time_us: u64,
    at_us: u64,
    slew: Slew,
}

impl SlewedClock {
    pub fn new(boot_us: u64, time_us: u64) -> Self {
        SlewedClock { time_us, at_us: boot_us, slew: Slew::Even }
    }

    /// Log time now, microseconds.
    pub fn at(&self, boot_us: u64) -> u64 {
        let elapsed_us = boot_us.saturating_sub(self.at_us);
        let slewed_us = scale_ppm(elapsed_us, SLEW_PPM);
        self.time_us.saturating_add(match self.slew {
            Slew::Even => elapsed_us,
            Slew::Faster => elapsed_us + slewed_us,
            Slew::Slower => elapsed_us - slewed_us,
        })
    }

    /// Moves log time by so many microseconds.
    pub fn correct(&mut self, boot_us: u64, by_us: i64) {
        if by_us != 0 {
            (self.time_us, self.at_us) = (self.at(boot_us).saturating_add_signed(by_us), boot_us);
        }
    }

    /// Changes the rate from now on.
    pub fn set_slew(&mut self, boot_us: u64, slew: Slew) {
        if slew != self.slew {
            *self = SlewedClock { time_us: self.at(boot_us), at_us: boot_us, slew };
        }
    }
}

/// Decides at the leader when to log a new wall offset.
#[derive(Clone, Copy, Debug, Default)]
pub struct Discipline {
    wrong_since_us: Option<u64>,
}

impl Discipline {
    /// The wall offset to log, if any, in milliseconds. `wall_us` is the cluster's wall clock, `now_us` log time,
    /// and `wall_offset_ms` the logged offset. A new one is due at once if the offset was unknown or log time has
    /// fallen behind. Otherwise it is due after two seconds of too large an error, as after a step of the wall
    /// clocks.
    pub fn new_wall_offset_ms(
        &mut self,
        boot_us: u64,
        wall_us: Option<i64>,
        now_us: u64,
        wall_offset_ms: Option<i64>,
    ) -> Option<i64> {
        let should_ms = wall_us.map(|wall_us| wall_offset_between_ms(wall_us, now_us));
        let agree_ms = AGREE_US / 1_000;
        let fell_behind = |should_ms: i64, wall_offset_ms: i64| {
            let behind_ms = u64::try_from(should_ms.saturating_sub(wall_offset_ms));
            behind_ms.is_ok_and(|ms| ms > BEHIND_US_MAX / MS && ms <= NEW_OFFSET_AFTER_US / MS)
        };
        let wrong = match (should_ms, wall_offset_ms) {
            (Some(should), Some(wall_offset_ms)) if fell_behind(should, wall_offset_ms) => {
                return should_ms;
            }
            (Some(should_ms), Some(wall_offset_ms)) => {
                should_ms.abs_diff(wall_offset_ms) > agree_ms
            }
            // Until then no wall time can be answered.
            (should_ms, None) => return should_ms,
            (None, _) => false,
        };
        if !wrong {
            self.wrong_since_us = None;
            return None;
        }
        let since_us = *self.wrong_since_us.get_or_insert(boot_us);
        should_ms.filter(|_| boot_us.saturating_sub(since_us) >= NEW_OFFSET_AFTER_US)
    }
}

/// Wall time less log time, milliseconds.
fn wall_offset_between_ms(wall_us: i64, now_us: u64) -> i64 {
    let now_us = i64::try_from(now_us).unwrap_or(i64::MAX);
    wall_us.saturating_sub(now_us).div_euclid(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_errors_are_left_and_large_ones_are_not_slewed() {
        let slew = |wall_ms: u64, own_ms: u64| Slew::towards(Some(wall_ms * MS), own_ms * MS);
        assert_eq!(slew(10_040, 10_000), Slew::Even);
        assert_eq!(slew(10_200, 10_000), Slew::Faster);
        assert_eq!(slew(10_000, 10_400), Slew::Slower);
        assert_eq!(slew(3_610_000, 10_000), Slew::Even, "that is for a new wall offset");
        assert_eq!(Slew::towards(None, 1), Slew::Even);
    }

    #[test]
    fn a_slew_is_a_thousandth_and_is_lost_in_no_rounding() {
        let mut clock = SlewedClock::new(0, 0);
        for at_us in (0..150 * SECOND).step_by(700) {
            clock.set_slew(at_us, Slew::Faster);
            clock.correct(at_us, 0);
        }
        assert_eq!(clock.at(150 * SECOND), 150 * SECOND + 150 * MS);
        clock.set_slew(150 * SECOND, Slew::Slower);
        assert_eq!(clock.at(250 * SECOND), 250 * SECOND + 50 * MS);
        clock.set_slew(250 * SECOND, Slew::Even);
        assert_eq!(clock.at(251 * SECOND), 251 * SECOND + 50 * MS);
    }

    #[test]
    fn another_off_is_logged_after_two_seconds_of_agreement() {
        let mut discipline = Discipline::default();
        let (now, wall) = (1_000 * SECOND, 5_000 * SECOND as i64);
        let mut at = |boot_ms: u64, wall: Option<i64>, off| {
            discipline.new_wall_offset_ms(boot_ms * MS, wall, now, off)
        };
        assert_eq!(at(0, Some(wall), Some(4_000_300)), None, "near enough");
        assert_eq!(at(0, Some(wall), Some(3_999_875)), None, "as after a restart of all");
        assert_eq!(at(0, Some(wall), Some(3_999_800)), Some(4_000_000), "behind: at once");
        assert_eq!(at(1_000, Some(wall), Some(0)), None);
        assert_eq!(at(2_900, Some(wall), Some(0)), None);
        assert_eq!(at(2_950, None, Some(0)), None, "begins anew without a wall");
        assert_eq!(at(3_100, Some(wall), Some(0)), None);
        assert_eq!(at(5_100, Some(wall), Some(0)), Some(4_000_000));
        assert_eq!(at(9_000, Some(wall), None), Some(4_000_000), "unknown: at once");
    }
}
