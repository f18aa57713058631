//! Checks the leader's clock against the clocks of its followers.
//!
//! Within a term log time runs by the leader's clock, so neither a slow answer nor another set of followers moves it.
//! Each answer carries the follower's own clock. Two answers bound how much time passed in between, to within their
//! round trips and the drift. Log time is corrected only where those bounds of a majority exclude the leader's count,
//! which takes a clock with a wrong rate. It is also set back by time without a majority that nothing confirms.

use std::collections::{BTreeMap, BTreeSet};

use super::majority::{ClockSample, LeaderView};
use super::{AGREE_US, DRIFT_PPM, MS, WAIT_US, majority_of, scale_ppm};
use crate::types::ReplicaId;

/// A closed range of microseconds.
#[derive(Clone, Copy, Debug)]
struct MicrosRange {
    least: i64,
    most: i64,
}

fn signed(us: u64) -> i64 {
    // Far from overflow in sums, whatever a peer sends.
    us.min(1 << 58).cast_signed()
}

/// The leader's boot clock less the follower's clock, by one answer.
fn measured(sample: &ClockSample) -> MicrosRange {
    let elapsed = signed(sample.elapsed_ms.saturating_mul(MS));
    MicrosRange {
        least: signed(sample.asked_us) - elapsed - signed(MS),
        most: signed(sample.answered_us) - elapsed,
    }
}

#[derive(Debug)]
struct Follower {
    /// Its newest answer.
    sample: ClockSample,
    /// `sample` has not narrowed `offset` yet.
    is_new: bool,
    /// The leader's corrected clock less the follower's, by the answers before `sample`. `None` until the follower
    /// is compared for the first time since it started or returned.
    offset: Option<MicrosRange>,
    /// Boot clock at its first answer since then.
    first_us: u64,
    /// Since when a majority has contradicted it by more than the band.
    outvoted_us: Option<u64>,
}

impl Follower {
    /// The corrections of the leader's clock that this follower's clock allows.
    fn allows(&self) -> Option<MicrosRange> {
        let (offset, now) = (self.offset?, measured(&self.sample));
        Some(MicrosRange { least: offset.least - now.most, most: offset.most - now.least })
    }

    /// Takes a later answer of the same life. The bounds widen by the drift, unless that cannot explain the answer.
    fn update(&mut self, sample: ClockSample, correction: i64) {
        let passed_ms = sample.elapsed_ms.saturating_sub(self.sample.elapsed_ms);
        let drift = signed(scale_ppm(passed_ms.saturating_mul(MS), 2 * DRIFT_PPM));
        (self.sample, self.is_new) = (sample, true);
        if let (Some(allowed), Some(offset)) = (self.allows(), &mut self.offset)
            && (allowed.least - drift..=allowed.most + drift).contains(&correction)
        {
            *offset = MicrosRange { least: offset.least - drift, most: offset.most + drift };
        }
    }

    /// Counts from the newest answer, at which the leader's clock needed this correction.
    fn anchor(&mut self, correction: i64) {
        let now = measured(&self.sample);
        self.offset =
            Some(MicrosRange { least: now.least + correction, most: now.most + correction });
        (self.is_new, self.outvoted_us) = (false, None);
    }

    /// Narrows the offset by the newest answer, after a majority has decided on `correction`.
    fn settle(&mut self, view: &LeaderView<'_>, correction: i64) {
        let (Some(offset), Some(allowed)) = (self.offset, self.allows()) else {
            return self.anchor(correction);
        };
        let band = signed(view.pace.band_us());
        let is_outvoted = correction < allowed.least - band || correction > allowed.most + band;
        self.outvoted_us = is_outvoted.then(|| self.outvoted_us.unwrap_or(view.boot_us));
        let for_long = |since_us| view.boot_us.saturating_sub(since_us) > view.pace.stale_us();
        if self.outvoted_us.is_some_and(for_long) {
            // Else a follower that once was paused would stop log time as soon as the majority needs it.
            self.anchor(correction);
        } else if std::mem::take(&mut self.is_new) {
            let now = measured(&self.sample);
            let within = |us: i64| (us + correction).clamp(offset.least, offset.most);
            self.offset = Some(MicrosRange { least: within(now.least), most: within(now.most) });
        }
    }
}

/// The result of a check.
#[derive(Clone, Copy, Debug)]
pub struct Correction {
    /// Microseconds to add to log time: 0 unless a clock is wrong, or it steps back.
    pub by_us: i64,
    /// It takes back time without a majority that nothing confirms.
    pub is_step_back: bool,
}

/// Compares the leader's clock with its followers' clocks during one term.
#[derive(Debug, Default)]
pub struct RateCheck {
    followers: BTreeMap<ReplicaId, Follower>,
    /// The sum of all corrections of this term, microseconds.
    correction: i64,
    /// The leader's clock was found too fast in this term.
    was_fast: bool,
    /// A follower was admitted since the last vote that does not confirm the time without a majority.
    is_unconfirmed: bool,
}

impl RateCheck {
    /// Begins with the answers that opened the term.
    pub fn new(samples: impl Iterator<Item = (ReplicaId, ClockSample)>) -> Self {
        let mut check = RateCheck::default();
        samples.for_each(|(replica, sample)| check.answered(replica, sample));
        check.followers.values_mut().for_each(|follower| follower.anchor(0));
        check
    }

    /// A follower answered an append of this term.
    pub fn answered(&mut self, replica: ReplicaId, sample: ClockSample) {
        match self.followers.get_mut(&replica) {
            Some(known) if known.sample.asked_us > sample.asked_us => {}
            Some(known) if known.sample.life == sample.life => {
                known.update(sample, self.correction)
            }
            _ => {
                let first_us = sample.answered_us;
                let new =
                    Follower { sample, is_new: true, offset: None, first_us, outvoted_us: None };
                self.followers.insert(replica, new);
            }
        }
    }

    /// Checks log time, which is `time_us` by the leader's clock. `None` if no majority answered lately.
    pub fn check(&mut self, view: &LeaderView<'_>, time_us: u64) -> Option<Correction> {
        // Only voters are kept: a learner that becomes a voter answers the next append.
        self.followers.retain(|replica, _| view.halves.iter().any(|half| half.contains(replica)));
        let mut correction = self.vote(view).or_else(|| {
            self.admit_restarted(view, time_us);
            self.vote(view)
        })?;
        // The majority went on without the others. One that was paused meanwhile would take that time back as soon
        // as the majority needs it, so it returns as one that restarted.
        self.followers.retain(|_, known| known.sample.is_fresh(view));
        for follower in self.followers.values_mut() {
            follower.settle(view, correction);
        }
        let is_step_back = std::mem::take(&mut self.is_unconfirmed) && correction < self.correction;
        if is_step_back {
            // All count from here. The followers' estimates would not notice a small second step back.
            self.followers.values_mut().for_each(|follower| follower.anchor(correction));
        } else if correction < self.correction && !std::mem::replace(&mut self.was_fast, true) {
            // A fast clock gains a round trip and up to a heartbeat that no answer shows. That would add up over terms.
            let gained = signed(view.pace.round_trip_us.saturating_add(view.pace.beat_us));
            correction -= gained;
            for offset in self.followers.values_mut().filter_map(|known| known.offset.as_mut()) {
                *offset = MicrosRange { least: offset.least - gained, most: offset.most - gained };
            }
        }
        let by_us = correction - std::mem::replace(&mut self.correction, correction);
        Some(Correction { by_us, is_step_back })
    }

    /// The correction nearest to the present one that a majority of each half allows.
    fn vote(&self, view: &LeaderView<'_>) -> Option<i64> {
        let nearest = |voter: &ReplicaId| {
            if *voter == view.own {
                return Some(self.correction);
            }
            let follower = self.followers.get(voter).filter(|known| known.sample.is_fresh(view))?;
            follower.allows().map(|allowed| self.correction.clamp(allowed.least, allowed.most))
        };
        let of_half = |voters: &BTreeSet<ReplicaId>| {
            let mut votes: Vec<i64> = voters.iter().filter_map(nearest).collect();
            votes.sort_unstable();
            votes.iter().nth_back(majority_of(voters.len()) - 1).copied()
        };
        view.halves.iter().map(of_half).min().flatten()
    }

    /// The majority needs followers that have just restarted or returned. Their clocks say nothing of the time
    /// since log time was last read. That time counts as far as their estimate or the cluster's wall confirms it.
    fn admit_restarted(&mut self, view: &LeaderView<'_>, time_us: u64) {
        let is_waiting =
            |known: &&mut Follower| known.offset.is_none() && known.sample.is_fresh(view);
        for follower in self.followers.values_mut().filter(is_waiting) {
            let estimate_us = follower.sample.estimate_range(view.boot_us).map(|(_, most)| most);
            let confirmed_us = estimate_us.max(view.by_wall_us);
            let excess_us = time_us.saturating_sub(confirmed_us.unwrap_or(0).max(view.log_time_us));
            let drift_us = scale_ppm(time_us.saturating_sub(view.log_time_us), 2 * DRIFT_PPM);
            // A stall that hid the follower hid the wall clocks as well.
            let waited = view.boot_us.saturating_sub(follower.first_us) >= WAIT_US;
            if excess_us <= AGREE_US + drift_us {
                follower.anchor(self.correction);
            } else if view.by_wall_us.is_some() || waited {
                follower.anchor(self.correction - signed(excess_us));
                self.is_unconfirmed = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{HeartbeatPace, SECOND};
    use super::*;

    /// The leader of three voters, whose log time and boot clock both began at 0.
    struct Leader {
        check: RateCheck,
        halves: [BTreeSet<ReplicaId>; 1],
        read_us: u64,
        by_wall_us: Option<u64>,
    }

    fn sample(life: u64, elapsed_ms: u64, (asked_ms, answered_ms): (u64, u64)) -> ClockSample {
        let (asked_us, answered_us) = (asked_ms * MS, answered_ms * MS);
        ClockSample { estimate_us: None, life, elapsed_ms, asked_us, answered_us }
    }

    impl Leader {
        fn new() -> Self {
            let check =
                RateCheck::new([2, 3].map(|id| (ReplicaId(id), sample(1, 0, (0, 0)))).into_iter());
            Leader {
                check,
                halves: [(1..=3).map(ReplicaId).collect()],
                read_us: 0,
                by_wall_us: None,
            }
        }

        fn answered(&mut self, id: u64, elapsed_ms: u64, boot_ms: u64) {
            self.check.answered(ReplicaId(id), sample(1, elapsed_ms, (boot_ms, boot_ms)));
        }

        fn time_ms(&mut self, boot_ms: u64) -> Option<u64> {
            let view = LeaderView {
                boot_us: boot_ms * MS,
                own: ReplicaId(1),
                halves: &self.halves,
                log_time_us: self.read_us,
                by_wall_us: self.by_wall_us,
                pace: HeartbeatPace { beat_us: 150 * MS, round_trip_us: MS },
            };
            let time_us = view.boot_us.saturating_add_signed(self.check.correction);
            self.read_us = time_us.saturating_add_signed(self.check.check(&view, time_us)?.by_us);
            Some(self.read_us / MS)
        }
    }

    #[test]
    fn sound_clocks_correct_nothing_however_slow_the_answers_are() {
        let mut leader = Leader::new();
        for beat in 1..2_000 {
            let (asked_ms, there_ms, back_ms) = (beat * 150, beat * 7 % 70, beat * 13 % 70);
            let read_ms = asked_ms + there_ms;
            let (id, elapsed_ms) = match beat / 100 % 2 {
                0 => (2, read_ms + read_ms / 600),
                _ => (3, read_ms - read_ms / 600),
            };
            leader
                .check
                .answered(ReplicaId(id), sample(1, elapsed_ms, (asked_ms, read_ms + back_ms)));
            assert_eq!(leader.time_ms(asked_ms + 149), Some(asked_ms + 149));
        }
        assert_eq!(leader.time_ms(301_000), None, "nobody answers");
    }

    #[test]
    fn a_majority_corrects_a_leader_whose_rate_is_wrong() {
        for (own_ms, true_ms) in [(150, 75), (150, 300)] {
            let mut leader = Leader::new();
            for beat in 1..=400 {
                for id in [2, 3] {
                    leader.answered(id, beat * true_ms, beat * own_ms);
                    leader.time_ms(beat * own_ms);
                }
            }
            let wall_offset_ms =
                leader.time_ms(400 * own_ms).expect("all answer").abs_diff(400 * true_ms);
            assert!(wall_offset_ms <= 155, "{wall_offset_ms} ms off at {own_ms}:{true_ms}");
        }
    }

    #[test]
    fn one_follower_moves_nothing_while_the_other_answers_and_is_forgiven_later() {
        for leap_ms in [-60_000, 60_000] {
            let mut leader = Leader::new();
            for boot_ms in (100_000..104_000_u64).step_by(100) {
                leader.answered(2, boot_ms.saturating_add_signed(leap_ms), boot_ms);
                if boot_ms < 102_000 {
                    leader.answered(3, boot_ms, boot_ms);
                }
                assert_eq!(leader.time_ms(boot_ms), Some(boot_ms));
            }
        }
    }

    #[test]
    fn a_follower_that_was_paused_takes_no_time_back_when_the_majority_needs_it() {
        const PAUSE_MS: u64 = 3_600_000;
        let mut leader = Leader::new();
        for boot_ms in (0..=PAUSE_MS).step_by(150) {
            leader.answered(3, boot_ms, boot_ms);
            assert_eq!(leader.time_ms(boot_ms), Some(boot_ms));
        }
        for boot_ms in (PAUSE_MS + 600..PAUSE_MS + 5_000).step_by(150) {
            leader.by_wall_us = Some(boot_ms * MS);
            leader.answered(2, boot_ms - PAUSE_MS, boot_ms);
            assert_eq!(leader.time_ms(boot_ms), Some(boot_ms));
        }
    }

    #[test]
    fn the_time_without_a_majority_counts_as_far_as_the_wall_confirms_it() {
        for (by_wall_s, at_once, later) in
            [(Some(120), Some(120_000), 121_000), (Some(60), Some(60_001), 61_001), (None, None, 1)]
        {
            let mut leader = Leader::new();
            leader.by_wall_us = by_wall_s.map(|seconds| seconds * SECOND);
            leader.check.answered(ReplicaId(2), sample(2, 0, (120_000, 120_000)));
            assert_eq!(leader.time_ms(120_000), at_once);
            leader.check.answered(ReplicaId(2), sample(2, 1_000, (121_000, 121_000)));
            assert_eq!(leader.time_ms(121_000), Some(later));
        }
    }
}
