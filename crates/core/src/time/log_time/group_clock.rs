//! The clock of one replica of a group: its estimate of log time and, while it leads, log time itself.

use std::collections::BTreeSet;

use super::discipline::{Discipline, Slew, SlewedClock};
use super::estimate::{Estimate, LeaderTime};
use super::majority::{ClockSample, LeaderView, MajorityEstimate, Opening};
use super::rate_check::RateCheck;
use super::{HeartbeatPace, MS};
use crate::types::ReplicaId;

/// The inputs of the leader's clock at one moment.
#[derive(Clone, Copy, Debug)]
pub struct LeaderContext<'a> {
    /// The node's boot clock.
    pub boot_us: u64,
    /// This replica.
    pub own: ReplicaId,
    /// The voters; two sets in a joint configuration.
    pub halves: &'a [BTreeSet<ReplicaId>],
    /// Log time as applied, milliseconds.
    pub log_time_ms: u64,
    /// The wall offset as applied, milliseconds; `None` if unknown.
    pub wall_offset_ms: Option<i64>,
    /// The cluster's wall clock now, microseconds since the Unix epoch; `None` if no majority agrees.
    pub wall_us: Option<i64>,
    /// Bounds the age of the followers' answers.
    pub pace: HeartbeatPace,
}

impl LeaderContext<'_> {
    /// Log time by the cluster's wall clock, if that and the wall offset are known.
    fn by_wall_us(&self) -> Option<u64> {
        let by_wall_us = self.wall_us?.saturating_sub(self.wall_offset_ms?.saturating_mul(1_000));
        Some(u64::try_from(by_wall_us).unwrap_or(0))
    }
}

/// Log time at the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockReading {
    /// The time that stamps entries and that reads compare deadlines with, microseconds.
    pub now_us: u64,
    /// Entries carry this until one of them is applied.
    pub opening: Opening,
    /// Counts the steps back since the term began. Each has its own `opening`.
    pub steps_back: u64,
}

/// A new wall offset to log; log time does not move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewWallOffset {
    /// Wall time less log time, milliseconds.
    pub wall_offset_ms: i64,
}

/// Log time has stepped behind estimates that replicas may hold.
///
/// Invariant: each later append to a follower says so, until the follower has answered one. So a majority has given up
/// its lead before a write with a later stamp commits.
#[derive(Debug)]
struct StepBack {
    /// Boot clock at the step.
    at_us: u64,
    informed: BTreeSet<ReplicaId>,
}

impl StepBack {
    fn new(at_us: u64) -> Self {
        StepBack { at_us, informed: BTreeSet::new() }
    }
}

/// Log time of a term that has begun.
#[derive(Debug)]
struct RunningClock {
    clock: SlewedClock,
    check: RateCheck,
    discipline: Discipline,
    /// The default once an entry that carries it has been applied.
    opening: Opening,
    steps_back: u64,
    /// The last reading, microseconds. Invariant: only grows.
    last_read_us: u64,
    /// The last one of this term.
    step_back: Option<StepBack>,
}

#[derive(Debug)]
struct LeaderTerm {
    term: u64,
    /// Collects answers until the term is `running`.
    majority: MajorityEstimate,
    running: Option<RunningClock>,
}

impl LeaderTerm {
    /// The leader's state for `term`; `None` for a term before the one led.
    fn of(leads: &mut Option<LeaderTerm>, term: u64) -> Option<&mut LeaderTerm> {
        if leads.as_ref().is_none_or(|led| led.term < term) {
            let majority = MajorityEstimate::default();
            *leads = Some(LeaderTerm { term, majority, running: None });
        }
        leads.as_mut().filter(|led| led.term == term)
    }

    /// Its clock, if estimates may follow it. Not before the uncounted time or the step back is in the log: a chain that
    /// began with it would hide it from the next leader.
    fn published(&self) -> Option<&RunningClock> {
        self.running.as_ref().filter(|running| running.opening == Opening::default())
    }
}

/// The clock of one replica of a group.
#[derive(Debug, Default)]
pub struct GroupClock {
    estimate: Estimate,
    leads: Option<LeaderTerm>,
}

impl GroupClock {
    /// This replica's estimate, microseconds, for the answer to an append; `None` without a chain.
    pub fn estimate_us(&self, boot_us: u64) -> Option<u64> {
        self.estimate.at(boot_us)
    }

    /// Called when an entry of `term` is applied that carries the `Opening` of a reading with these `steps_back`.
    pub fn opened(&mut self, term: u64, steps_back: u64, boot_us: u64) {
        let Some(led) = self.leads.as_mut().filter(|led| led.term == term) else { return };
        if let Some(running) = &mut led.running
            && running.steps_back == steps_back
            && std::mem::take(&mut running.opening) != Opening::default()
        {
            self.estimate.set(term, boot_us, running.clock.at(boot_us));
            // No append has carried it so far.
            running.step_back = running.step_back.take().map(|_| StepBack::new(boot_us));
        }
    }

    /// An append carried the leader's log time. It is ignored if this replica has led that term or a later one.
    pub fn on_leader_time(&mut self, boot_us: u64, leader: LeaderTime) {
        if self.leads.as_ref().is_none_or(|led| led.term < leader.term) {
            self.leads = None;
            self.estimate.on_leader_time(boot_us, leader);
        }
    }

    /// A follower answered an append that this replica sent as the leader of `term`.
    pub fn answered(&mut self, term: u64, replica: ReplicaId, sample: ClockSample) {
        match LeaderTerm::of(&mut self.leads, term) {
            Some(LeaderTerm { running: Some(running), .. }) => {
                running.check.answered(replica, sample);
                if let Some(step) = &mut running.step_back
                    && sample.asked_us > step.at_us
                {
                    step.informed.insert(replica);
                }
            }
            Some(led) => led.majority.answered(replica, sample),
            None => {}
        }
    }

    /// Log time now, for the leader of `term`. `None` while it must not stamp entries: no majority has answered in
    /// this term, or recently, so nothing checks its clock.
    pub fn read(&mut self, term: u64, context: &LeaderContext<'_>) -> Option<ClockReading> {
        let (boot_us, own_us) = (context.boot_us, self.estimate.at(context.boot_us));
        let mut view = LeaderView {
            boot_us,
            own: context.own,
            halves: context.halves,
            log_time_us: context.log_time_ms.saturating_mul(MS),
            by_wall_us: context.by_wall_us(),
            pace: context.pace,
        };
        let led = LeaderTerm::of(&mut self.leads, term)?;
        if led.running.is_none() {
            let (time_us, mut opening) = led.majority.open(&view, own_us)?;
            // The first append of a term takes off a lead of up to the band.
            let lead_us = led.majority.counted_us(own_us).saturating_sub(time_us);
            let is_restart = opening.wall_offset_unknown && view.log_time_us > 0;
            let is_behind = lead_us > view.pace.band_us() || is_restart;
            opening.wall_offset_unknown |= is_behind;
            led.running = Some(RunningClock {
                clock: SlewedClock::new(boot_us, time_us),
                check: RateCheck::new(led.majority.samples()),
                discipline: Discipline::default(),
                opening,
                steps_back: 0,
                last_read_us: time_us,
                step_back: is_behind.then(|| StepBack::new(boot_us)),
            });
        }
        let running = led.running.as_mut()?;
        // Entries in flight carry stamps that are not applied yet.
        view.log_time_us = view.log_time_us.max(running.last_read_us);
        let correction = running.check.check(&view, running.clock.at(boot_us))?;
        running.clock.correct(boot_us, correction.by_us);
        if correction.is_step_back {
            running.step_back = Some(StepBack::new(boot_us));
            // By the old offset, the wall time would undo the step after a restart of the majority.
            running.opening.wall_offset_unknown = true;
            running.steps_back += 1;
        }
        let time_us = running.clock.at(boot_us);
        running.clock.set_slew(boot_us, Slew::towards(view.by_wall_us, time_us));
        running.last_read_us = view.log_time_us.max(time_us);
        let RunningClock { last_read_us: now_us, opening, steps_back, .. } = *running;
        let reading = ClockReading { now_us, opening, steps_back };
        if led.published().is_some() {
            self.estimate.set(term, boot_us, reading.now_us);
        }
        Some(reading)
    }

    /// `time_us` and `band_us` of the [`LeaderTime`] for an append to `follower`, if it may carry one. `reading` comes
    /// from `read`.
    pub fn time_to_send(
        &self,
        term: u64,
        follower: ReplicaId,
        boot_us: u64,
        reading: Option<ClockReading>,
        pace: HeartbeatPace,
    ) -> Option<(u64, u64)> {
        let running = self.leads.as_ref().filter(|led| led.term == term)?.published()?;
        if running.step_back.as_ref().is_some_and(|step| !step.informed.contains(&follower)) {
            // Also without a reading: the append may carry entries that were stamped after the step.
            let time_us = running.last_read_us.max(running.clock.at(boot_us));
            return Some((time_us, LeaderTime::STEP_BACK));
        }
        Some((reading?.now_us, pace.band_to_send_us()))
    }

    /// The wall offset to log, if the cluster's wall clock disagrees with the logged one. `reading` comes from
    /// `read`.
    pub fn new_wall_offset(
        &mut self,
        term: u64,
        context: &LeaderContext<'_>,
        reading: &ClockReading,
    ) -> Option<NewWallOffset> {
        let discipline = &mut LeaderTerm::of(&mut self.leads, term)?.running.as_mut()?.discipline;
        let (boot_us, wall_us) = (context.boot_us, context.wall_us);
        let logged_ms = context.wall_offset_ms.filter(|_| !reading.opening.wall_offset_unknown);
        let wall_offset_ms =
            discipline.new_wall_offset_ms(boot_us, wall_us, reading.now_us, logged_ms)?;
        Some(NewWallOffset { wall_offset_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{SECOND, WALL_MARGIN_US};
    use super::*;

    fn context<'a>(halves: &'a [BTreeSet<ReplicaId>], boot_us: u64) -> LeaderContext<'a> {
        LeaderContext {
            boot_us,
            own: ReplicaId(1),
            halves,
            log_time_ms: 0,
            wall_offset_ms: None,
            wall_us: None,
            pace: HeartbeatPace { beat_us: 150 * MS, round_trip_us: MS },
        }
    }

    /// An answer of a follower whose clock is the leader's.
    fn sample(estimate_us: Option<u64>, (asked_us, answered_us): (u64, u64)) -> ClockSample {
        ClockSample { estimate_us, life: 1, elapsed_ms: asked_us / MS, asked_us, answered_us }
    }

    fn sends(clock: &GroupClock, term: u64, reading: ClockReading) -> bool {
        clock.time_to_send(term, ReplicaId(2), 0, Some(reading), context(&[], 0).pace).is_some()
    }

    fn told(term: u64, time_us: u64) -> LeaderTime {
        LeaderTime { term, time_us, band_us: 250 * MS + 1, age_us: 0 }
    }

    #[test]
    fn one_node_alone_counts_by_its_own_clock() {
        let halves = [BTreeSet::from([ReplicaId(1)])];
        let mut clock = GroupClock::default();
        let first = clock.read(1, &context(&halves, SECOND)).expect("a new group");
        assert_eq!((first.now_us, first.opening.wall_offset_unknown), (0, true));
        let later = clock.read(1, &context(&halves, 11 * SECOND)).expect("open");
        assert_eq!((later.now_us, sends(&clock, 1, later)), (10 * SECOND, false));
        clock.opened(1, 0, 11 * SECOND);
        let opened = clock.read(1, &context(&halves, 11 * SECOND)).expect("open");
        assert!(sends(&clock, 1, opened), "the log says that it began");

        let mut restarted = GroupClock::default();
        let found = |boot_us| LeaderContext { log_time_ms: 70_000, ..context(&halves, boot_us) };
        assert_eq!(restarted.read(2, &found(SECOND)), None, "a wall may still be found");
        let first = restarted.read(2, &found(2 * SECOND)).expect("waited");
        assert_eq!((first.now_us, first.opening.wall_offset_unknown), (70 * SECOND, true));
    }

    /// Everybody restarted, the walls are an hour ahead, and the leader is lost before an entry says that
    /// nobody counted that hour: the next leader must find it out again, or locks would be given away.
    #[test]
    fn what_nobody_counted_is_no_chain_before_the_log_says_so() {
        let halves = [(1..=3).map(ReplicaId).collect::<BTreeSet<_>>()];
        let known = |boot_us: u64| LeaderContext {
            log_time_ms: 1_000,
            wall_offset_ms: Some(0),
            wall_us: Some((3_601 * SECOND + WALL_MARGIN_US + boot_us).cast_signed()),
            ..context(&halves, boot_us)
        };
        let (mut first, mut second) = (GroupClock::default(), GroupClock::default());
        first.answered(1, ReplicaId(2), sample(None, (0, 0)));
        first.answered(1, ReplicaId(3), sample(None, (0, 0)));
        let reading = first.read(1, &known(0)).expect("all answered");
        assert_eq!((reading.now_us, sends(&first, 1, reading)), (3_601 * SECOND, false));
        assert_eq!(reading.opening.counted_us, Some(SECOND));
        assert_eq!(first.estimate_us(0), None, "it is no chain");
        // Followers that answer so still count, and time goes on.
        first.answered(1, ReplicaId(2), sample(None, (200 * MS, 200 * MS)));
        let later = first.read(1, &known(200 * MS)).expect("a majority answers");
        assert_eq!((later.now_us / MS, later.opening), (3_601_200, reading.opening));
        let leading = LeaderContext { own: ReplicaId(2), ..known(SECOND) };
        second.answered(2, ReplicaId(1), sample(first.estimate_us(SECOND), (SECOND, SECOND)));
        second.answered(2, ReplicaId(3), sample(None, (SECOND, SECOND)));
        let next = second.read(2, &leading).expect("all answered");
        assert_eq!(next.opening, reading.opening, "and is said again");
        first.opened(1, 0, SECOND);
        assert!(first.estimate_us(SECOND).is_some());
    }

    #[test]
    fn a_leader_that_hears_nobody_counts_on_and_stamps_nothing() {
        let halves = [(1..=3).map(ReplicaId).collect::<BTreeSet<_>>()];
        let mut clock = GroupClock::default();
        clock.on_leader_time(0, told(1, 100 * SECOND));
        clock.answered(2, ReplicaId(2), sample(Some(100 * SECOND), (0, 0)));
        let begun = clock.read(2, &context(&halves, 0)).expect("two agree");
        assert_eq!((begun.now_us, sends(&clock, 2, begun)), (100 * SECOND, true));
        let late = clock.read(2, &context(&halves, 450 * MS)).expect("open");
        assert_eq!(late.now_us, 100_450 * MS, "it does not stand still while it stamps");
        assert_eq!(clock.read(2, &context(&halves, 60 * SECOND)), None, "nobody answers");
        assert_eq!(clock.estimate_us(60 * SECOND), Some(160 * SECOND));
        clock.answered(2, ReplicaId(3), sample(Some(101 * SECOND), (0, 60 * SECOND)));
        assert_eq!(clock.read(2, &context(&halves, 60 * SECOND)), None, "a minute on its way");
        clock.answered(2, ReplicaId(2), sample(Some(160 * SECOND), (60 * SECOND, 60 * SECOND)));
        let healed = clock.read(2, &context(&halves, 60 * SECOND)).expect("open");
        assert_eq!(healed.now_us, 160 * SECOND);
        assert_eq!(clock.read(1, &context(&halves, 60 * SECOND)), None, "an earlier term");
        clock.on_leader_time(60 * SECOND, told(1, 170 * SECOND));
        assert_eq!(clock.read(2, &context(&halves, 60 * SECOND)), Some(healed), "it leads on");
    }
}
