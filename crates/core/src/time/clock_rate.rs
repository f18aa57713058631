//! Measures the rate of another node's clock from messages that carry it, and bounds an age that was counted on the
//! slower of the two clocks.
//!
//! Clocks may differ by `DRIFT_PER_MILLE` without being measured: the bound of an age allows for that much, once
//! for each clock. A larger difference is measured: an age is multiplied by the measured ratio if the local clock
//! is the slower one. Message delays vary, so only the least delayed message of each `BUCKET_US` counts.

use std::collections::VecDeque;

/// How far the rates of clocks may be off without being measured, in thousandths.
pub const DRIFT_PER_MILLE: u64 = 1;
/// A measured rate expires after this long, microseconds.
pub const MEASURED_US_MAX: u64 = 10_000_000;
/// The ratio of two equal rates, in parts per million.
pub const EVEN_PPM: u64 = 1_000_000;

/// The length of a bucket, microseconds. Only its least delayed message counts.
const BUCKET_US: u64 = 500_000;
/// Longest time a rate is measured over, in buckets.
const BUCKETS_MAX: usize = 16;
/// Shortest time a rate is measured over, microseconds: less, and the differences between delays
/// would count for more than those between clocks.
const SPAN_US_MIN: u64 = 1_000_000;

/// Both clocks at the arrival of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RateSample {
    own_us: u64,
    other_us: u64,
}

impl RateSample {
    /// How far the other clock is ahead; larger for a less delayed message.
    fn ahead(self) -> i128 {
        i128::from(self.other_us) - i128::from(self.own_us)
    }
}

/// One bucket: its start, and its least delayed message.
#[derive(Clone, Copy, Debug)]
struct Bucket {
    begin_us: u64,
    best: RateSample,
}

/// Measures the rate of another clock.
#[derive(Debug, Default)]
pub struct RateMeter {
    /// Invariant: `begin_us` grows, by at least `BUCKET_US` from one to the next.
    buckets: VecDeque<Bucket>,
    /// The other clock's rate in millionths of the local one's, and when it was measured.
    measured: Option<(u64, u64)>,
}

impl RateMeter {
    /// Records a message that left at `other_us` of the other clock and arrived at `own_us` of the local one.
    pub fn record(&mut self, own_us: u64, other_us: u64) {
        let sample = RateSample { own_us, other_us };
        match self.buckets.back_mut() {
            // Also one that was handled after a later one.
            Some(bucket) if own_us < bucket.begin_us.saturating_add(BUCKET_US) => {
                if sample.ahead() > bucket.best.ahead() {
                    bucket.best = sample;
                }
            }
            _ => {
                self.measure(own_us);
                self.buckets.push_back(Bucket { begin_us: own_us, best: sample });
                if self.buckets.len() > BUCKETS_MAX {
                    self.buckets.pop_front();
                }
            }
        }
    }

    /// Measures over the complete buckets twice: over all of them, which is the most exact for steady rates, and
    /// over the last second, which detects a change. The higher rate counts: an age may be overestimated.
    fn measure(&mut self, own_us: u64) {
        let Some(last) = self.buckets.back().map(|bucket| bucket.best) else { return };
        let mut longer = self
            .buckets
            .iter()
            .map(|bucket| bucket.best)
            .filter(|first| last.own_us.saturating_sub(first.own_us) >= SPAN_US_MIN);
        let ppm = |first: RateSample| {
            let own = u128::from(last.own_us.saturating_sub(first.own_us));
            let other = u128::from(last.other_us.saturating_sub(first.other_us));
            u64::try_from(other * u128::from(EVEN_PPM) / own).unwrap_or(u64::MAX)
        };
        let Some(over_all) = longer.next().map(ppm) else { return };
        let lately = longer.next_back().map_or(over_all, ppm);
        self.measured = Some((over_all.max(lately), own_us));
    }

    /// Begins to measure another clock. The last rate is kept until it expires: it says more about the local clock
    /// than about the one it was measured against.
    pub fn begin(&mut self) {
        self.buckets.clear();
    }

    /// True if the rate was measured against the present clock, not before `begin`.
    pub fn is_current(&self) -> bool {
        let first = self.buckets.front();
        first.zip(self.measured).is_some_and(|(first, (_, at_us))| first.begin_us < at_us)
    }

    /// The other clock's rate in millionths of the local one's, at `own_us`; `None` if it was not measured within
    /// `MEASURED_US_MAX`.
    pub fn rate_ppm(&self, own_us: u64) -> Option<u64> {
        let (rate_ppm, at_us) = self.measured?;
        (own_us.saturating_sub(at_us) <= MEASURED_US_MAX).then_some(rate_ppm)
    }
}

/// Upper bound of an age that the local clock counted as `age_ms`: a slower local clock counted too little, and
/// both clocks may drift.
pub fn age_bound_ms(age_ms: u64, rate_ppm: u64) -> u64 {
    let slow = u128::from(rate_ppm.max(EVEN_PPM));
    let parts = u128::from(EVEN_PPM) * 1_000;
    let drift = u128::from(1_000 + 2 * DRIFT_PER_MILLE);
    let bound = (u128::from(age_ms) * slow * drift).div_ceil(parts);
    u64::try_from(bound).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds a message every 150 ms, each late by what `late_us` says, to a clock that counts
    /// `own_ppm` millionths; the time it took, in its own microseconds.
    fn feed(
        meter: &mut RateMeter,
        own_ppm: u64,
        messages: u64,
        late_us: impl Fn(u64) -> u64,
    ) -> u64 {
        let mut own_us = 0;
        for n in 0..messages {
            let sent_us = n * 150_000;
            own_us = (sent_us + late_us(n)) * own_ppm / EVEN_PPM;
            meter.record(own_us, 77_000_000 + sent_us);
        }
        own_us
    }

    #[test]
    fn a_rate_is_current_once_the_present_clock_was_measured() {
        let mut meter = RateMeter::default();
        let began_us = feed(&mut meter, EVEN_PPM, 20, |_| 0);
        assert!(meter.is_current());
        meter.begin();
        for n in 1..=20 {
            let own_us = began_us + n * 150_000;
            meter.record(own_us, n * 300_000);
            assert_eq!(meter.is_current(), meter.rate_ppm(own_us) == Some(2 * EVEN_PPM), "{n}");
        }
        assert!(meter.is_current());
    }

    #[test]
    fn a_rate_is_known_after_a_second_and_forgotten_ten_seconds_after_the_last_message() {
        let mut meter = RateMeter::default();
        assert_eq!(meter.rate_ppm(0), None);
        let at = feed(&mut meter, EVEN_PPM, 5, |_| 0);
        assert_eq!(meter.rate_ppm(at), None, "{at} us are too little");
        let at = feed(&mut meter, EVEN_PPM, 20, |_| 0);
        assert_eq!(meter.rate_ppm(at), Some(EVEN_PPM));
        assert_eq!(meter.rate_ppm(at + MEASURED_US_MAX), None);
    }

    /// A node whose clock slows down calls what it holds too young only for as long as it takes to notice.
    #[test]
    fn a_rate_that_changes_is_known_two_seconds_later() {
        let mut meter = RateMeter::default();
        let at = feed(&mut meter, EVEN_PPM, 60, |_| 0);
        // The own clock runs at half the rate from here on.
        let sent_us = 77_000_000 + 60 * 150_000;
        let rates = (0..40).map(|n| {
            let own_us = at + n * 75_000;
            meter.record(own_us, sent_us + n * 150_000);
            (own_us - at, meter.rate_ppm(own_us).unwrap())
        });
        let late: Vec<_> =
            rates.filter(|(after_us, ppm)| *after_us > 2_100_000 && *ppm < 1_990_000).collect();
        assert_eq!(late, []);
    }

    #[test]
    fn a_new_leader_is_measured_anew_and_the_last_rate_stands_meanwhile() {
        let mut meter = RateMeter::default();
        let at = feed(&mut meter, 800_000, 40, |_| 0);
        meter.begin();
        // Its clock began elsewhere; the first message alone says nothing.
        meter.record(at + 1, 5);
        assert_eq!(meter.rate_ppm(at + 1), Some(1_250_000));
    }

    #[test]
    fn an_age_counted_by_a_slow_clock_is_stretched_and_one_by_a_fast_clock_is_not_shortened() {
        assert_eq!(age_bound_ms(1_000, EVEN_PPM), 1_002);
        assert_eq!(age_bound_ms(1_000, 1_250_000), 1_253);
        assert_eq!(age_bound_ms(1_000, 500_000), 1_002);
        assert_eq!(age_bound_ms(u64::MAX, EVEN_PPM), u64::MAX);
        assert_eq!(age_bound_ms(0, EVEN_PPM), 0);
    }

    proptest! {
        #[test]
        fn delays_that_differ_by_20_ms_hide_no_slow_clock(
            own_ppm in 500_000u64..2_000_000,
            late in proptest::collection::vec(0u64..20_000, 100),
        ) {
            let mut meter = RateMeter::default();
            let at = feed(&mut meter, own_ppm, 100, |n| late[n as usize]);
            let rate = meter.rate_ppm(at).expect("measured") as f64;
            let true_rate = 1e12 / own_ppm as f64;
            // The last second alone may call it higher.
            let off = rate / true_rate - 1.0;
            prop_assert!((-0.006..0.045).contains(&off), "{} for {}", rate, true_rate);
        }

        #[test]
        fn any_numbers_are_taken(samples in proptest::collection::vec(any::<(u64, u64)>(), 0..60)) {
            let mut meter = RateMeter::default();
            for (own_us, other_us) in samples {
                meter.record(own_us, other_us);
                let bound = age_bound_ms(1_000, meter.rate_ppm(own_us).unwrap_or(EVEN_PPM));
                prop_assert!(bound >= 1_002);
                prop_assert!(meter.buckets.len() <= BUCKETS_MAX);
            }
        }
    }
}
