//! The log time with which a term begins, as a majority of the voters has counted it.

use std::collections::{BTreeMap, BTreeSet};

use super::{HeartbeatPace, WAIT_US, WALL_MARGIN_US, majority_of};
use crate::types::ReplicaId;

/// The leader's inputs for comparing clocks.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// The leader's boot clock.
    pub boot_us: u64,
    /// The leader.
    pub own: ReplicaId,
    /// The voters; two sets in a joint configuration.
    pub halves: &'a [BTreeSet<ReplicaId>],
    /// The highest log time that was applied, or read in this term.
    pub log_time_us: u64,
    /// Log time by the cluster's wall clock, if that and the wall offset are known.
    pub by_wall_us: Option<u64>,
    /// Bounds the age of the followers' answers.
    pub pace: HeartbeatPace,
}

/// A follower's clocks, as its answer to an append shows them.
#[derive(Clone, Copy, Debug)]
pub struct ClockSample {
    /// Its estimate of log time; `None` without a chain.
    pub estimate_us: Option<u64>,
    /// Changes when the follower restarts.
    pub life: u64,
    /// Its own clock since that start, in whole milliseconds.
    pub elapsed_ms: u64,
    /// The leader's boot clock when it sent the append.
    pub asked_us: u64,
    /// The leader's boot clock when the answer arrived. The follower read its clocks in between.
    pub answered_us: u64,
}

impl ClockSample {
    /// Whether the append was sent so recently that the answer counts.
    pub(super) fn is_fresh(&self, view: &LeaderView<'_>) -> bool {
        view.boot_us.saturating_sub(self.asked_us) <= view.pace.stale_us()
    }

    /// Lower and upper bound of the follower's estimate now.
    pub(super) fn estimate_range(&self, boot_us: u64) -> Option<(u64, u64)> {
        let estimate_us = self.estimate_us?;
        let since = |us: u64| estimate_us.saturating_add(boot_us.saturating_sub(us));
        Some((since(self.answered_us), since(self.asked_us)))
    }
}

/// The clock update that a leader logs before any write, when its term begins and after a step back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Opening {
    /// The elapsed time is unknown, so the wall offset is unknown from here on.
    pub wall_offset_unknown: bool,
    /// Log time that the replicas counted, microseconds, if fewer than a majority of them did. The time between
    /// this and the stamp comes from wall clocks alone, and is added to the deadlines of locks.
    pub counted_us: Option<u64>,
}

/// The estimates of one set of voters.
#[derive(Clone, Copy, Debug)]
struct VoterSetEstimate {
    /// Lower and upper bound of the log time that a majority of the set has reached.
    least_us: u64,
    most_us: u64,
    /// Lower bound of the largest estimate.
    largest_us: u64,
    /// Voters with a chain are a majority.
    chained: bool,
    /// Voters with a chain or a wall clock are a majority.
    backed: bool,
    /// Whether every voter answered.
    complete: bool,
}

/// Collects the estimates of the voters until a term can begin.
#[derive(Debug, Default)]
pub struct MajorityEstimate {
    samples: BTreeMap<ReplicaId, ClockSample>,
    /// When a majority had answered, by the boot clock.
    ready_us: Option<u64>,
}

impl MajorityEstimate {
    /// A follower answered an append of this term.
    pub fn answered(&mut self, replica: ReplicaId, sample: ClockSample) {
        if self.samples.get(&replica).is_none_or(|known| known.asked_us <= sample.asked_us) {
            self.samples.insert(replica, sample);
        }
    }

    /// The newest answer of each follower.
    pub fn samples(&self) -> impl Iterator<Item = (ReplicaId, ClockSample)> + '_ {
        self.samples.iter().map(|(replica, sample)| (*replica, *sample))
    }

    /// Log time now, microseconds, for a leader whose own estimate is `own_us`; `None` while it must wait.
    pub fn open(&mut self, view: &LeaderView<'_>, own_us: Option<u64>) -> Option<(u64, Opening)> {
        self.samples.retain(|replica, _| view.halves.iter().any(|half| half.contains(replica)));
        let halves = view.halves.iter().map(|voters| self.half(view, own_us, voters));
        let halves: Vec<VoterSetEstimate> = halves.collect::<Option<_>>()?;
        let least_us = halves.iter().map(|half| half.least_us).min()?;
        let most_us = halves.iter().map(|half| half.most_us).min()?;
        if !self.may_open(view, own_us, &halves) {
            return None;
        }
        // No message delays the leader's own estimate, so it counts unless the majority contradicts it.
        let band_us = view.pace.band_us();
        let agreed = least_us.saturating_sub(band_us)..=most_us.saturating_add(band_us);
        let agrees = |own_us: &u64| agreed.contains(own_us);
        let time_us = own_us.filter(agrees).map_or(least_us, |own_us| own_us.min(most_us));
        let chained = halves.iter().all(|half| half.chained);
        let counted_us = (!chained).then(|| self.counted_us(own_us).max(view.log_time_us));
        let wall_offset_unknown = !halves.iter().all(|half| half.backed);
        Some((time_us.max(view.log_time_us), Opening { wall_offset_unknown, counted_us }))
    }

    /// Whether to begin: at once where a majority agrees, else after a wait for the others.
    fn may_open(
        &mut self,
        view: &LeaderView<'_>,
        own_us: Option<u64>,
        halves: &[VoterSetEstimate],
    ) -> bool {
        let begins = view.log_time_us == 0 && own_us.is_none();
        let ready_us = *self.ready_us.get_or_insert(view.boot_us);
        let waited = view.boot_us.saturating_sub(ready_us) >= WAIT_US;
        let band_us = view.pace.band_us();
        let settled = |half: &VoterSetEstimate| {
            let agree = half.largest_us - half.least_us <= band_us;
            half.complete && half.backed || half.chained && agree
        };
        // A new group has no earlier log time to continue.
        begins || waited || halves.iter().all(settled)
    }

    /// `None` unless a majority of `voters` answered lately.
    fn half(
        &self,
        view: &LeaderView<'_>,
        own_us: Option<u64>,
        voters: &BTreeSet<ReplicaId>,
    ) -> Option<VoterSetEstimate> {
        let range_of = |voter: &ReplicaId| match self.samples.get(voter) {
            _ if *voter == view.own => Some(own_us.map(|own_us| (own_us, own_us))),
            sample => Some(sample.filter(|s| s.is_fresh(view))?.estimate_range(view.boot_us)),
        };
        let answers: Vec<Option<(u64, u64)>> = voters.iter().filter_map(range_of).collect();
        let needed = majority_of(voters.len());
        let chained = answers.iter().flatten().count() >= needed;
        // Wall clocks count only if there are too few chains.
        let without = (!chained).then(|| range_without_chain(view));
        let (mut least, mut most): (Vec<u64>, Vec<u64>) =
            answers.iter().filter_map(|range| range.or(without)).unzip();
        least.sort_unstable();
        most.sort_unstable();
        Some(VoterSetEstimate {
            least_us: *least.iter().nth_back(needed - 1)?,
            most_us: *most.iter().nth_back(needed - 1)?,
            largest_us: *least.last()?,
            chained,
            backed: chained || view.by_wall_us.is_some(),
            complete: answers.len() == voters.len(),
        })
    }

    /// The largest estimate of a voter with a chain.
    pub(super) fn counted_us(&self, own_us: Option<u64>) -> u64 {
        let others = self.samples.values().filter_map(|sample| sample.estimate_us);
        others.chain(own_us).max().unwrap_or(0)
    }
}

/// The estimate assumed for a voter without a chain: log time by the cluster's wall clock, which earlier stamps may
/// have lagged, and at least the applied log time.
fn range_without_chain(view: &LeaderView<'_>) -> (u64, u64) {
    let by_wall_us = view.by_wall_us.unwrap_or(0);
    let least_us = by_wall_us.saturating_sub(WALL_MARGIN_US);
    (least_us.max(view.log_time_us), by_wall_us.max(view.log_time_us))
}

#[cfg(test)]
mod tests {
    use super::super::{MS, SECOND};
    use super::*;

    const PACE: HeartbeatPace = HeartbeatPace { beat_us: 150 * MS, round_trip_us: MS };

    fn voters(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().map(|id| ReplicaId(*id)).collect()
    }

    fn view(halves: &[BTreeSet<ReplicaId>], boot_ms: u64) -> LeaderView<'_> {
        LeaderView {
            boot_us: boot_ms * MS,
            own: ReplicaId(1),
            halves,
            log_time_us: 500 * SECOND,
            by_wall_us: None,
            pace: PACE,
        }
    }

    fn answer(
        majority: &mut MajorityEstimate,
        id: u64,
        (asked, answered): (u64, u64),
        ms: Option<u64>,
    ) {
        let (estimate_us, asked_us, answered_us) =
            (ms.map(|ms| ms * MS), asked * MS, answered * MS);
        let sample = ClockSample { estimate_us, life: 1, elapsed_ms: 0, asked_us, answered_us };
        majority.answered(ReplicaId(id), sample);
    }

    fn open_ms(
        majority: &mut MajorityEstimate,
        view: &LeaderView<'_>,
        own_ms: Option<u64>,
    ) -> Option<u64> {
        majority.open(view, own_ms.map(|ms| ms * MS)).map(|(time_us, _)| time_us / MS)
    }

    #[test]
    fn the_leaders_estimate_counts_unless_a_majority_contradicts_it() {
        let halves = [voters(&[1, 2, 3])];
        let (mut majority, at) = (MajorityEstimate::default(), view(&halves, 90));
        assert_eq!(open_ms(&mut majority, &at, Some(1_000_000)), None, "nobody answered");
        answer(&mut majority, 2, (0, 90), Some(1_000_000));
        answer(&mut majority, 3, (0, 90), Some(1_000_010));
        assert_eq!(open_ms(&mut majority, &at, Some(1_000_070)), Some(1_000_070), "slow answers");
        assert_eq!(open_ms(&mut majority, &at, Some(999_900)), Some(999_900), "no step forward");
        assert_eq!(open_ms(&mut majority, &at, Some(9_000_000)), Some(1_000_010), "far ahead");
        assert_eq!(open_ms(&mut majority, &at, Some(600_000)), Some(1_000_000), "far behind");
        let at = LeaderView { by_wall_us: Some(9_000 * SECOND), ..at };
        assert_eq!(majority.open(&at, None), Some((1_000 * SECOND, Opening::default())));
    }

    #[test]
    fn a_joint_configuration_counts_the_smaller_half() {
        let joint = [voters(&[1, 2, 3]), voters(&[1, 4, 5])];
        let (mut majority, at) = (MajorityEstimate::default(), view(&joint, 0));
        answer(&mut majority, 2, (0, 0), Some(600_100));
        assert_eq!(open_ms(&mut majority, &at, Some(600_100)), None, "4 and 5 are not heard");
        answer(&mut majority, 4, (0, 0), Some(600_040));
        assert_eq!(open_ms(&mut majority, &at, Some(600_100)), Some(600_040));
    }

    #[test]
    fn where_the_best_differ_it_waits_for_the_others_for_a_second() {
        let halves = [voters(&[1, 2, 3])];
        let mut majority = MajorityEstimate::default();
        answer(&mut majority, 2, (0, 0), Some(900_000));
        assert_eq!(open_ms(&mut majority, &view(&halves, 0), Some(1_000_000)), None);
        assert_eq!(open_ms(&mut majority, &view(&halves, 1_000), Some(1_001_000)), None, "stale");
        answer(&mut majority, 2, (1_000, 1_000), Some(901_000));
        assert_eq!(open_ms(&mut majority, &view(&halves, 1_000), Some(1_001_000)), Some(901_000));

        let mut majority = MajorityEstimate::default();
        answer(&mut majority, 2, (0, 0), Some(900_000));
        assert_eq!(open_ms(&mut majority, &view(&halves, 0), Some(1_000_000)), None);
        answer(&mut majority, 3, (10, 10), Some(1_000_000));
        assert_eq!(open_ms(&mut majority, &view(&halves, 10), Some(1_000_010)), Some(1_000_000));
    }

    #[test]
    fn a_voter_without_a_chain_counts_as_the_wall_less_the_margin() {
        let halves = [voters(&[1, 2, 3])];
        let mut majority = MajorityEstimate::default();
        answer(&mut majority, 2, (0, 0), Some(600_000));
        answer(&mut majority, 3, (0, 0), None);
        let at = LeaderView { by_wall_us: Some(650 * SECOND), ..view(&halves, 0) };
        // Two of three by their walls: what they say beyond the one that counted is no lock's time.
        let opening = Opening { wall_offset_unknown: false, counted_us: Some(600 * SECOND) };
        assert_eq!(majority.open(&at, None), Some((650 * SECOND - WALL_MARGIN_US, opening)));
        answer(&mut majority, 2, (0, 0), None);
        assert_eq!(open_ms(&mut majority, &at, Some(649_990)), Some(649_990), "its own is exact");
    }

    #[test]
    fn without_chains_and_without_a_wall_the_time_between_is_unknown() {
        let halves = [voters(&[1, 2, 3])];
        let mut majority = MajorityEstimate::default();
        answer(&mut majority, 2, (0, 0), None);
        answer(&mut majority, 3, (0, 0), None);
        assert_eq!(majority.open(&view(&halves, 0), None), None, "a wall may still be found");
        answer(&mut majority, 2, (900, 900), None);
        let opening = Opening { wall_offset_unknown: true, counted_us: Some(500 * SECOND) };
        assert_eq!(majority.open(&view(&halves, 1_000), None), Some((500 * SECOND, opening)));
    }
}
