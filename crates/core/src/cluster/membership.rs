//! The members of a group, and the next step of a membership change. Pure.
//!
//! A replica is replaced by one joint change (Ongaro, "Consensus: Bridging Theory and Practice", 4.3): the new replica
//! joins as a learner and catches up, the group enters the joint configuration, then it leaves it. Each step is one log
//! entry, computed from the current configuration alone, so a new leader can resume at any point.

use std::collections::{BTreeMap, BTreeSet};

use super::table::ReplicaPlacement;
use crate::types::{NodeId, ReplicaId};

/// Position of a log entry. An index alone is ambiguous: a later term may overwrite it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogPosition {
    /// Term of the leader that proposed it.
    pub term: u64,
    /// Index in the log.
    pub index: u64,
}

/// The replicas of a group, as one log entry names them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// Sets of voters: one, or two while they change. Each decides by its own majority.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// Every replica and where it lives; one that does not vote is a learner.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

/// A membership change: replicas join, replicas leave, or one takes the place of another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Replacement {
    /// The joining replicas, with ids that were never used.
    pub joins: Vec<ReplicaPlacement>,
    pub leaves: Vec<ReplicaId>,
    /// The leaving replica is healthy, so the change can wait until every other member answers.
    pub can_wait: bool,
    /// The joining replica is lost or no longer wanted: roll back to the old voters.
    pub take_back: bool,
    /// The term in which the controller confirmed the replacement to the leader. Without this check, a leader with a
    /// stale routing table would restart a replacement that was rolled back.
    pub confirmed: Option<u64>,
}

/// The leader's view of its group, from which the next step is computed.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// The newest configuration in its log.
    pub members: &'a Members,
    /// That configuration is committed, and so is an entry of the leader's own term.
    pub committed: bool,
    /// The leader's own replica.
    pub leader: ReplicaId,
    pub term: u64,
    /// The joining replicas have the log, and answered recently. If none joins, this is true of the voters that stay.
    pub caught_up: bool,
    /// So did every other member that stays. In a joint configuration, a missing member counts against both majorities.
    pub all_answer: bool,
    /// Only the joining replica would accept leadership: the other voters have full disks or wrong clocks.
    pub only_joiner_would_lead: bool,
}

/// The leader's next step in a membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipStep {
    /// Wait for the named event, then try again.
    Wait(&'static str),
    /// Ask the controller whether the replacement is still wanted.
    Confirm {
        /// The leader's term, for `Replacement::confirmed`.
        term: u64,
    },
    /// Append this configuration, provided that the one in the view is still the newest.
    Append(Members),
    /// The leader itself leaves, so it must transfer leadership first.
    HandOver,
    /// The change has ended and is committed.
    Done {
        /// True if the voters are the new ones; false if the change was rolled back.
        joined: bool,
    },
}

impl Members {
    /// Whether the replica is in any voter set.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|half| half.contains(&replica))
    }

    /// The configuration with only these voters, and no learners.
    fn only(&self, voters: BTreeSet<ReplicaId>) -> Members {
        let nodes = self.nodes.iter().filter(|(id, _)| voters.contains(id));
        Members { nodes: nodes.map(|(id, node)| (*id, *node)).collect(), voters: vec![voters] }
    }
}

impl Replacement {
    /// Progress of this voter set: 0 before the replacement, `done` after it. A single voter is replaced by way of a
    /// set of two, because the group needs a leader throughout.
    fn progress(&self, voters: &BTreeSet<ReplicaId>) -> u8 {
        let left = !self.leaves.is_empty() && !self.leaves.iter().any(|id| voters.contains(id));
        u8::from(self.has_joined(voters)) + u8::from(left)
    }

    fn has_joined(&self, voters: &BTreeSet<ReplicaId>) -> bool {
        !self.joins.is_empty() && self.joins.iter().all(|joins| voters.contains(&joins.replica))
    }

    fn done(&self) -> u8 {
        u8::from(!self.joins.is_empty()) + u8::from(!self.leaves.is_empty())
    }

    /// The next step towards the end of the replacement.
    ///
    /// Invariant: a step shares a whole set of voters with the configuration before it, so no two
    /// majorities decide apart; nobody votes who was not caught up when the voters changed.
    pub fn next(&self, view: &LeaderView<'_>) -> MembershipStep {
        if !view.committed {
            return MembershipStep::Wait("the last change of voters to be committed");
        }
        let halves = &view.members.voters;
        if let [voters] = halves.as_slice() {
            return self.step_of_one_set(voters, view);
        }
        // Finish or roll back; never stay in the joint configuration.
        let end = match self.take_back {
            false => halves.iter().max_by_key(|half| self.progress(half)),
            true => halves.iter().min_by_key(|half| self.progress(half)),
        };
        match end {
            None => MembershipStep::Wait("the group to have members"),
            Some(end) if !end.contains(&view.leader) => MembershipStep::HandOver,
            Some(end) => MembershipStep::Append(view.members.only(end.clone())),
        }
    }

    fn step_of_one_set(
        &self,
        voters: &BTreeSet<ReplicaId>,
        view: &LeaderView<'_>,
    ) -> MembershipStep {
        let members = view.members;
        let progress = self.progress(voters);
        // The leaving replica may never have been a voter: a placeholder that was lost from the start.
        let is_back = self.take_back && !self.has_joined(voters);
        if progress == self.done() || is_back {
            // The learner of a change that was rolled back must be removed.
            let stray = |id: &ReplicaId| !voters.contains(id) && self.concerns(*id);
            return match members.nodes.keys().any(stray) {
                true => MembershipStep::Append(members.only(voters.clone())),
                false => MembershipStep::Done { joined: progress == self.done() },
            };
        }
        let mut after = voters.clone();
        let is_confirmed = self.confirmed == Some(view.term);
        if self.take_back {
            after.retain(|id| self.joins.iter().all(|joins| joins.replica != *id));
        } else if self.joins.iter().any(|joins| !members.nodes.contains_key(&joins.replica)) {
            if !is_confirmed {
                return MembershipStep::Confirm { term: view.term };
            }
            let mut next = members.clone();
            next.nodes.extend(self.joins.iter().map(|joins| (joins.replica, joins.node)));
            return MembershipStep::Append(next);
        } else if !view.caught_up {
            return MembershipStep::Wait("the new voters to catch up");
        } else if self.can_wait && !view.all_answer {
            return MembershipStep::Wait("every member to answer");
        } else if self.joins.is_empty() && !is_confirmed {
            // No learner in the log shows that the change still stands.
            return MembershipStep::Confirm { term: view.term };
        } else {
            after.extend(self.joins.iter().map(|joins| joins.replica));
            after.retain(|id| voters.len() == 1 || !self.leaves.contains(id));
        }
        if after == *voters || after.is_empty() {
            return MembershipStep::Wait("another replica: the last one never leaves");
        }
        // A learner cannot lead. So it becomes a voter first, and the leader transfers during the joint configuration.
        let later = view.only_joiner_would_lead && !self.take_back;
        if !after.contains(&view.leader) && !later {
            return MembershipStep::HandOver;
        }
        MembershipStep::Append(Members {
            voters: vec![voters.clone(), after],
            nodes: members.nodes.clone(),
        })
    }

    fn concerns(&self, replica: ReplicaId) -> bool {
        self.joins.iter().any(|joins| joins.replica == replica) || self.leaves.contains(&replica)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn members(voters: &[u64]) -> Members {
        let voters: BTreeSet<ReplicaId> = voters.iter().copied().map(ReplicaId).collect();
        let nodes = voters.iter().map(|id| (*id, NodeId(id.0))).collect();
        Members { voters: vec![voters], nodes }
    }

    fn replacement(joins: Option<u64>, leaves: Option<u64>) -> Replacement {
        let joins = joins.map(|id| ReplicaPlacement { replica: ReplicaId(id), node: NodeId(id) });
        Replacement {
            joins: Vec::from_iter(joins),
            leaves: Vec::from_iter(leaves.map(ReplicaId)),
            can_wait: false,
            take_back: false,
            confirmed: Some(1),
        }
    }

    /// What openraft's `append_membership` takes, and what the safety of joint consensus needs.
    fn check_transition(before: &Members, after: &Members) {
        let shared = before.voters.iter().any(|half| after.voters.contains(half));
        assert!(shared, "{before:?} and {after:?} may decide apart");
        let all: BTreeSet<&ReplicaId> = after.voters.iter().flatten().collect();
        assert!(
            all.iter().all(|id| after.nodes.contains_key(id)),
            "a voter without a node: {after:?}"
        );
        assert!(after.voters.iter().all(|half| !half.is_empty()));
    }

    proptest! {
        /// Whoever leads, whatever entry was lost with its leader, and wherever the driver is stopped: it
        /// ends with the voters that were asked for.
        #[test]
        fn every_way_ends_with_the_voters_asked_for(
            size in 1u64..6,
            joins in any::<bool>(),
            leaves in proptest::option::of(1u64..7),
            events in proptest::collection::vec((0u64..8, any::<bool>(), any::<bool>()), 0..40),
            back_at in proptest::option::of(0usize..40),
        ) {
            let start = members(&(1..=size).collect::<Vec<u64>>());
            // Beyond them all is one that was never a voter.
            let leaves = leaves.filter(|id| *id <= size && (size > 1 || joins) || *id == 6 && joins);
            let mut change = Replacement { can_wait: size % 2 == 0, ..replacement(joins.then_some(9), leaves) };
            let mut wanted = start.voters[0].clone();
            wanted.extend(change.joins.iter().map(|joins| joins.replica));
            change.leaves.iter().for_each(|leaves| assert!(wanted.remove(leaves) || leaves.0 == 6));
            let mut now = start.clone();
            let mut end = None;
            let calm = std::iter::repeat_n((0, true, true), 16);
            for (at, (leader, survives, caught_up)) in events.into_iter().chain(calm).enumerate() {
                change.take_back |= back_at == Some(at);
                let voters: Vec<ReplicaId> = now.voters.iter().flatten().copied().collect();
                // In the calm somebody leads who stays, if there is one.
                let goes = if change.take_back { Some(ReplicaId(9)) } else { leaves.map(ReplicaId) };
                let stays = voters.iter().copied().find(|id| Some(*id) != goes);
                let leader = match (at < 40 && leader > 0, stays) {
                    (false, Some(stays)) => stays,
                    _ => voters[leader as usize % voters.len()],
                };
                let all_answer = caught_up || at % 2 == 0;
                let term = at as u64 / 8;
                let only_joiner_would_lead = joins && at % 3 == 0;
                let view = LeaderView {
                    members: &now, committed: true, leader, term, caught_up, all_answer, only_joiner_would_lead,
                };
                match change.next(&view) {
                    MembershipStep::Append(next) => {
                        check_transition(&now, &next);
                        prop_assert!(next.is_voter(leader), "a leader takes itself out");
                        let promoted = next.is_voter(ReplicaId(9)) && !now.is_voter(ReplicaId(9));
                        prop_assert!(!promoted || caught_up, "it votes and lacks the log");
                        if survives {
                            now = next;
                        }
                    }
                    MembershipStep::Done { joined } => end = Some(joined),
                    MembershipStep::Confirm { term } => change.confirmed = Some(term),
                    MembershipStep::Wait(_) | MembershipStep::HandOver => {}
                }
            }
            prop_assert!(end.is_some(), "{:?}", now);
            prop_assert!(change.take_back || end == Some(true));
            let end = if end == Some(true) { &wanted } else { &start.voters[0] };
            prop_assert_eq!(&now.voters, &vec![end.clone()]);
            prop_assert_eq!(now.nodes.len(), end.len(), "no learner is left: {:?}", now);
        }
    }

    #[test]
    fn one_of_three_is_replaced_in_three_entries() {
        let change = replacement(Some(4), Some(3));
        let mut now = members(&[1, 2, 3]);
        let mut steps: Vec<Vec<Vec<u64>>> = Vec::new();
        loop {
            let view = LeaderView {
                members: &now,
                committed: true,
                leader: ReplicaId(1),
                term: 1,
                caught_up: true,
                all_answer: true,
                only_joiner_would_lead: false,
            };
            match change.next(&view) {
                MembershipStep::Append(next) => now = next,
                MembershipStep::Done { joined } => {
                    assert!(joined);
                    break;
                }
                step => panic!("{step:?} at {now:?}"),
            }
            steps
                .push(now.voters.iter().map(|half| half.iter().map(|id| id.0).collect()).collect());
        }
        let expected: Vec<Vec<Vec<u64>>> =
            vec![vec![vec![1, 2, 3]], vec![vec![1, 2, 3], vec![1, 2, 4]], vec![vec![1, 2, 4]]];
        assert_eq!(steps, expected);
    }

    #[test]
    fn a_resize_is_one_joint_change_that_the_controller_has_confirmed() {
        let sizes = |mut change: Replacement, mut now: Members| {
            let mut sizes: Vec<Vec<usize>> = Vec::new();
            loop {
                let view = LeaderView {
                    members: &now,
                    committed: true,
                    leader: ReplicaId(1),
                    term: 2,
                    caught_up: true,
                    all_answer: true,
                    only_joiner_would_lead: false,
                };
                match change.next(&view) {
                    MembershipStep::Confirm { term } => change.confirmed = Some(term),
                    MembershipStep::Append(next) => {
                        assert_eq!(change.confirmed, Some(2));
                        check_transition(&now, &next);
                        sizes.push(next.voters.iter().map(BTreeSet::len).collect());
                        now = next;
                    }
                    MembershipStep::Done { joined: true } => return sizes,
                    step => panic!("{step:?} at {now:?}"),
                }
            }
        };
        let mut grow = replacement(Some(2), None);
        grow.joins.extend(replacement(Some(3), None).joins);
        assert_eq!(sizes(grow, members(&[1])), [vec![1], vec![1, 3], vec![3]]);
        let mut shrink = replacement(None, Some(2));
        shrink.leaves.push(ReplicaId(3));
        assert_eq!(sizes(shrink, members(&[1, 2, 3])), [vec![3, 1], vec![1]]);
    }

    #[test]
    fn it_waits_for_what_is_not_settled_and_leads_no_group_that_it_leaves() {
        let change = replacement(Some(4), Some(1));
        let mut with_learner = members(&[1, 2, 3]);
        with_learner.nodes.insert(ReplicaId(4), NodeId(4));
        let view = |committed, leader, caught_up| LeaderView {
            members: &with_learner,
            committed,
            leader: ReplicaId(leader),
            term: 1,
            caught_up,
            all_answer: false,
            only_joiner_would_lead: false,
        };
        assert!(matches!(change.next(&view(false, 1, true)), MembershipStep::Wait(_)));
        assert!(matches!(change.next(&view(true, 1, false)), MembershipStep::Wait(_)));
        assert_eq!(change.next(&view(true, 1, true)), MembershipStep::HandOver);
        assert!(matches!(change.next(&view(true, 2, true)), MembershipStep::Append(_)));
        let first = members(&[1, 2, 3]);
        let later = LeaderView { members: &first, term: 2, ..view(true, 2, true) };
        assert_eq!(
            change.next(&later),
            MembershipStep::Confirm { term: 2 },
            "another term said so"
        );
        let alone = members(&[1]);
        let patient = Replacement { can_wait: true, ..change };
        assert!(
            matches!(patient.next(&view(true, 2, true)), MembershipStep::Wait(_)),
            "one does not answer"
        );
        let all_answer = LeaderView { all_answer: true, ..view(true, 2, true) };
        assert!(matches!(patient.next(&all_answer), MembershipStep::Append(_)));
        let last = LeaderView { members: &alone, leader: ReplicaId(1), ..all_answer };
        assert!(matches!(replacement(None, Some(1)).next(&last), MembershipStep::Wait(_)));
    }
}
