//! An idle leader sets log time back after followers have restarted, and is replaced. The messages are scripted,
//! because these cases need delays that are finer than the steps of the model.

use std::collections::BTreeSet;

use crate::time::log_time::{
    ClockReading, ClockSample, GroupClock, HeartbeatPace, LeaderContext, LeaderTime, MS, SECOND,
};
use crate::types::ReplicaId;

const PACE: HeartbeatPace = HeartbeatPace { beat_us: 150 * MS, round_trip_us: MS };
/// The delay of a message on a fast link.
const FAST_US: u64 = MS / 2;

#[derive(Default)]
struct Voter {
    clock: GroupClock,
    life: u64,
    answered_us: Option<u64>,
}

/// Voter 0 leads term 2. All clocks are right.
struct Group {
    voters: Vec<Voter>,
    halves: Vec<BTreeSet<ReplicaId>>,
    now_us: u64,
    knows_wall: bool,
}

impl Group {
    fn new(halves: &[&[u64]]) -> Self {
        let halves: Vec<BTreeSet<_>> =
            halves.iter().map(|half| half.iter().copied().map(ReplicaId).collect()).collect();
        let mut group = Group { voters: Vec::new(), halves, now_us: 0, knows_wall: false };
        group.voters.resize_with(5, Voter::default);
        for voter in &mut group.voters {
            voter.clock.on_leader_time(0, told(1, 100 * SECOND, 0));
        }
        group.beats(20, &[1, 2, 3, 4]);
        group
    }

    fn read(&mut self, leader: usize, term: u64) -> Option<u64> {
        self.reading(leader, term).map(|reading| reading.now_us)
    }

    fn reading(&mut self, leader: usize, term: u64) -> Option<ClockReading> {
        let context = LeaderContext {
            boot_us: self.now_us,
            own: ReplicaId(leader as u64),
            halves: &self.halves,
            log_time_ms: 100_000,
            wall_offset_ms: Some(0),
            wall_us: self.knows_wall.then_some((100 * SECOND + self.now_us).cast_signed()),
            pace: PACE,
        };
        self.voters[leader].clock.read(term, &context)
    }

    /// Sends a heartbeat that takes `delay_us`, and waits for the answers.
    fn append(&mut self, (leader, term): (usize, u64), followers: &[usize], delay_us: u64) {
        let (reading, asked_us) = (self.reading(leader, term), self.now_us);
        let arrived_us = asked_us + delay_us;
        self.now_us = arrived_us + FAST_US;
        for &id in followers {
            let clock = &self.voters[leader].clock;
            let sent = clock.time_to_send(term, ReplicaId(id as u64), asked_us, reading, PACE);
            let follower = &mut self.voters[id];
            let age_us = follower.answered_us.replace(arrived_us).map(|us| arrived_us - us);
            if let Some((time_us, band_us)) = sent {
                let age_us = age_us.unwrap_or(u64::MAX);
                let leader = LeaderTime { term, time_us, band_us, age_us };
                follower.clock.on_leader_time(arrived_us, leader);
            }
            let sample = ClockSample {
                estimate_us: follower.clock.estimate_us(arrived_us),
                life: follower.life,
                elapsed_ms: arrived_us / MS,
                asked_us,
                answered_us: self.now_us,
            };
            self.voters[leader].clock.answered(term, ReplicaId(id as u64), sample);
        }
    }

    fn beats(&mut self, count: usize, followers: &[usize]) {
        for _ in 0..count {
            self.now_us += PACE.beat_us;
            self.append((0, 2), followers, FAST_US);
        }
    }

    /// As `step_back`, and the leader's opening entry is applied.
    fn restart(&mut self, restarted: &[usize], steady: &[usize], delay_us: u64) {
        let steps_back = self.step_back(restarted, steady, delay_us).steps_back;
        self.voters[0].clock.opened(2, steps_back, self.now_us);
    }

    /// The `restarted` are down for two seconds, while the `steady` answer. Then both answer until the leader stamps.
    fn step_back(&mut self, restarted: &[usize], steady: &[usize], delay_us: u64) -> ClockReading {
        for &id in restarted {
            self.voters[id] = Voter { life: self.voters[id].life + 1, ..Voter::default() };
        }
        self.beats(14, steady);
        while self.read(0, 2).is_none() {
            self.append((0, 2), &[restarted, steady].concat(), delay_us);
            self.now_us += PACE.beat_us;
        }
        self.reading(0, 2).expect("a majority answers")
    }

    /// The first stamp of a term.
    fn elect(&mut self, (leader, term): (usize, u64), followers: &[usize], delay_us: u64) -> u64 {
        loop {
            self.now_us += PACE.beat_us;
            self.append((leader, term), followers, delay_us);
            if let Some(time_us) = self.read(leader, term) {
                return time_us;
            }
        }
    }

    /// How far the next leader begins ahead of the last stamp and the time since, milliseconds.
    fn gain_ms(mut self, leader: usize, followers: &[usize], delay_us: u64) -> u64 {
        let stamp = (self.read(0, 2).expect("a majority answers"), self.now_us);
        self.gain_since_ms(stamp, leader, followers, delay_us)
    }

    fn gain_since_ms(
        &mut self,
        (stamp_us, stamped_us): (u64, u64),
        leader: usize,
        followers: &[usize],
        delay_us: u64,
    ) -> u64 {
        let time_us = self.elect((leader, 9), followers, delay_us);
        time_us.saturating_sub(stamp_us + self.now_us - stamped_us) / MS
    }
}

fn told(term: u64, time_us: u64, age_us: u64) -> LeaderTime {
    LeaderTime { term, time_us, band_us: PACE.band_to_send_us(), age_us }
}

#[test]
fn quick_answers_after_a_slow_one_set_nothing_back_again() {
    for delay_us in [FAST_US, 40 * MS, 120 * MS] {
        let mut group = Group::new(&[&[0, 1, 2]]);
        group.restart(&[1, 2], &[], delay_us);
        group.beats(10, &[1, 2]);
        assert_eq!(group.gain_ms(1, &[2], FAST_US), 0, "after a delay of {delay_us} us");
    }
}

#[test]
fn a_follower_that_learns_of_it_late_keeps_no_lead() {
    let mut group = Group::new(&[&[0, 1, 2, 3, 4]]);
    group.restart(&[2], &[1], FAST_US);
    group.now_us += 80 * MS;
    group.append((0, 2), &[2], FAST_US);
    group.beats(10, &[1, 2]);
    assert_eq!(group.gain_ms(1, &[3, 4], FAST_US), 0);
}

#[test]
fn a_new_leader_that_missed_it_begins_with_the_lower_bound_of_the_majority() {
    let mut group = Group::new(&[&[0, 1, 2]]);
    group.restart(&[1], &[], FAST_US);
    group.beats(5, &[1]);
    assert_eq!(group.gain_ms(2, &[1], 100 * MS), 0);
}

#[test]
fn the_end_of_a_joint_configuration_does_not_undo_it() {
    let mut group = Group::new(&[&[0, 1, 2], &[0, 3, 4]]);
    group.restart(&[1], &[3, 4], FAST_US);
    let before_us = group.read(0, 2);
    group.halves.remove(0);
    assert_eq!(group.read(0, 2), before_us);
}

#[test]
fn a_follower_that_gets_only_a_delayed_append_keeps_no_lead() {
    for (delay_us, answers_us) in [(3 * SECOND, FAST_US), (700 * MS, FAST_US), (SECOND, 400 * MS)] {
        let mut group = Group::new(&[&[0, 1, 2, 3, 4]]);
        group.restart(&[2], &[1], FAST_US);
        let stamp = (group.read(0, 2).expect("a majority answers"), group.now_us);
        group.now_us += 300 * MS;
        group.append((0, 2), &[1], delay_us);
        assert_eq!(group.gain_since_ms(stamp, 1, &[3, 4], answers_us), 0, "delayed {delay_us} us");
    }
}

#[test]
fn an_entry_that_is_sent_again_without_a_majority_still_brings_the_step() {
    let mut group = Group::new(&[&[0, 1, 2, 3, 4]]);
    group.restart(&[2], &[1], FAST_US);
    let stamp = (group.read(0, 2).expect("a majority answers"), group.now_us);
    group.now_us += SECOND;
    assert_eq!(group.read(0, 2), None);
    group.append((0, 2), &[1], FAST_US);
    assert_eq!(group.gain_since_ms(stamp, 1, &[3, 4], FAST_US), 0);
}

#[test]
fn the_first_write_of_a_term_that_begins_behind_brings_the_step() {
    let mut group = Group::new(&[&[0, 1, 2]]);
    group.voters[0] = Voter { life: 1, ..Voter::default() };
    assert_eq!(group.elect((0, 3), &[1], FAST_US) / SECOND, 100, "the last logged time");
    group.append((0, 3), &[1], FAST_US);
    let estimate_us = group.voters[1].clock.estimate_us(group.now_us);
    assert!(estimate_us > Some(104 * SECOND), "it stays until the opening is applied");
    group.voters[0].clock.opened(3, 0, group.now_us);
    let stamp = (group.read(0, 3).expect("a majority answers"), group.now_us);
    group.now_us += SECOND;
    group.append((0, 3), &[1], FAST_US);
    assert_eq!(group.gain_since_ms(stamp, 1, &[2], FAST_US), 0);
}

#[test]
fn a_wall_time_that_returns_does_not_undo_it() {
    for delay_us in [FAST_US, 3 * SECOND] {
        let mut group = Group::new(&[&[0, 1, 2]]);
        group.restart(&[1], &[], FAST_US);
        let stamp = (group.read(0, 2).expect("a majority answers"), group.now_us);
        group.now_us += MS;
        group.append((0, 2), &[1], delay_us);
        group.knows_wall = true;
        assert_eq!(group.gain_since_ms(stamp, 1, &[2], FAST_US), 0, "delayed {delay_us} us");
    }
}

#[test]
fn a_follower_that_has_answered_keeps_its_estimate_through_a_delayed_append() {
    let mut group = Group::new(&[&[0, 1, 2, 3, 4]]);
    group.restart(&[2], &[1], FAST_US);
    group.beats(2, &[1, 2]);
    let stamp_us = group.read(0, 2).expect("a majority answers");
    group.append((0, 2), &[1, 2], 3 * SECOND);
    for voter in &group.voters[1..=2] {
        let counted_us = voter.clock.estimate_us(group.now_us).expect("a chain") - stamp_us;
        assert!((2_980 * MS..=3_001 * MS).contains(&counted_us), "{counted_us} us");
    }
}

#[test]
fn a_follower_that_learns_of_it_after_an_outage_loses_none_of_that_time() {
    let mut group = Group::new(&[&[0, 1, 2]]);
    group.restart(&[1], &[], FAST_US);
    group.beats(20, &[1]);
    let (stamp_us, stamped_us) = (group.read(0, 2).expect("a majority answers"), group.now_us);
    group.now_us += 60 * SECOND;
    group.beats(20, &[2]);
    assert_eq!(group.read(0, 2), Some(stamp_us + group.now_us - stamped_us));
}

#[test]
fn each_step_back_logs_the_offset_as_unknown_before_any_estimate_follows_it() {
    let mut group = Group::new(&[&[0, 1, 2]]);
    let first = group.step_back(&[1, 2], &[], FAST_US);
    assert!(first.opening.wall_offset_unknown);
    let second = group.step_back(&[1, 2], &[], FAST_US);
    for (logged, is_open) in [(first, false), (second, true)] {
        group.voters[0].clock.opened(2, logged.steps_back, group.now_us);
        group.beats(2, &[1, 2]);
        assert_eq!(group.voters[1].clock.estimate_us(group.now_us).is_some(), is_open);
        assert_eq!(group.reading(0, 2).unwrap().opening.wall_offset_unknown, !is_open);
    }
}

#[test]
fn a_term_that_begins_far_behind_an_estimate_logs_the_offset_as_unknown() {
    let mut group = Group::new(&[&[0, 1, 2]]);
    group.voters[2].clock.on_leader_time(group.now_us, told(2, 900 * SECOND, 0));
    group.elect((1, 3), &[0, 2], FAST_US);
    assert!(group.reading(1, 3).unwrap().opening.wall_offset_unknown);
}
