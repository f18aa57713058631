//! No lease outlasts an early election (docs/adr/0004-reads-and-elections.md), in every order of messages and restarts.
//!
//! A living leader has two voters, of which the first may campaign at any time: the rules do not trust the poll. Their
//! record of promises is the product's own code. All clocks run at one rate, so a lease takes its whole promise.

use raftcache_core::testing::mutant::{Safeguard, disable, is_disabled};
use raftcache_raft::election::promises::Promises;
use raftcache_raft::safeguards::RaftSafeguards as _;
use stateright::{Checker, HasDiscoveries, Model, Property};

const OLD_TERM: u64 = 1;
const CANDIDATE: usize = 0;
const FRESH: &str = "no lease beside a new leader";

/// Times are ticks.
#[derive(Clone, Copy, Debug)]
struct Elections {
    promise: u8,
    ticks: u8,
    without: Option<Safeguard>,
}

const SMALL: Elections = Elections { promise: 1, ticks: 1, without: None };

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Append {
    Sent {
        at: u8,
        wanted: u8,
    },
    /// Raft has accepted it, and the promise is still to be made.
    Accepted {
        at: u8,
        wanted: u8,
        arrived: u8,
    },
    Answered {
        at: u8,
        promised: u8,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Voter {
    promises: Promises<u8>,
    append: Option<Append>,
    /// Set while it outwaits its promises.
    votes_at: Option<u8>,
    has_voted: bool,
    guard_until: u8,
    /// The leader's record of this voter.
    lease_until: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Group {
    now: u8,
    voters: [Voter; 2],
}

impl Group {
    fn has_lease(&self) -> bool {
        self.voters.iter().any(|voter| self.now < voter.lease_until)
    }

    fn has_elected(&self) -> bool {
        self.voters.iter().all(|voter| voter.has_voted)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Move {
    Tick,
    /// Replaces an append under way, which is lost.
    Send {
        wanted: u8,
    },
    Advance,
    Join,
    Vote,
    Restart,
}

impl Elections {
    fn advance(&self, voter: &mut Voter, append: Append, now: u8) -> Option<Append> {
        match append {
            Append::Sent { at, wanted } => {
                (!voter.has_voted).then_some(Append::Accepted { at, wanted, arrived: now })
            }
            Append::Accepted { at, wanted, arrived } => {
                let is_granted = wanted > 0 && voter.promises.grant(OLD_TERM, arrived + wanted);
                Some(Append::Answered { at, promised: if is_granted { wanted } else { 0 } })
            }
            Append::Answered { at, promised } => {
                let lease =
                    if is_disabled(Safeguard::LeaseByPromise) { self.promise } else { promised };
                voter.lease_until = voter.lease_until.max(at + lease);
                None
            }
        }
    }
}

impl Model for Elections {
    type State = Group;
    type Action = (usize, Move);

    fn init_states(&self) -> Vec<Group> {
        let voter = Voter {
            promises: Promises::new(0),
            append: None,
            votes_at: None,
            has_voted: false,
            guard_until: 0,
            lease_until: 0,
        };
        vec![Group { now: 0, voters: [voter; 2] }]
    }

    fn actions(&self, _: &Group, actions: &mut Vec<(usize, Move)>) {
        actions.push((CANDIDATE, Move::Tick));
        let sends = [0, self.promise].map(|wanted| Move::Send { wanted });
        for step in sends.into_iter().chain([Move::Advance, Move::Join, Move::Vote, Move::Restart])
        {
            actions.extend([(0, step), (1, step)]);
        }
    }

    fn next_state(&self, group: &Group, (id, step): (usize, Move)) -> Option<Group> {
        let _out = self.without.map(disable);
        let (mut next, now) = (*group, group.now);
        let is_asked = id == CANDIDATE || group.voters[CANDIDATE].has_voted;
        let voter = &mut next.voters[id];
        match step {
            Move::Tick if now < self.ticks => next.now += 1,
            Move::Send { wanted } => voter.append = Some(Append::Sent { at: now, wanted }),
            Move::Advance => voter.append = self.advance(voter, group.voters[id].append?, now),
            Move::Join if is_asked && !voter.has_voted && now >= voter.guard_until => {
                let rule = [Safeguard::CandidateKeepsPromise, Safeguard::VoterKeepsPromise][id];
                let is_marked = id == CANDIDATE || !is_disabled(Safeguard::EarlyVotesMarked);
                let until =
                    if is_marked { voter.promises.join_early_election(OLD_TERM + 1) } else { 0 };
                voter.votes_at = Some(if is_disabled(rule) { 0 } else { until });
            }
            Move::Vote if now >= voter.votes_at? => {
                (voter.votes_at, voter.has_voted) = (None, true)
            }
            Move::Restart => {
                (voter.promises, voter.votes_at) = (Promises::new(0), None);
                voter.append.take_if(|append| matches!(append, Append::Accepted { .. }));
                if !is_disabled(Safeguard::RestartGuard) {
                    voter.guard_until = now + self.promise;
                }
            }
            Move::Tick | Move::Join | Move::Vote => return None,
        }
        // All past times are alike, which saves states.
        for voter in &mut next.voters {
            voter.guard_until = voter.guard_until.max(next.now);
            voter.lease_until = voter.lease_until.max(next.now);
            voter.votes_at = voter.votes_at.map(|at| at.max(next.now));
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(FRESH, |_, group| !(group.has_lease() && group.has_elected())),
            Property::<Self>::sometimes("a lease", |_, group| group.has_lease()),
            Property::<Self>::sometimes("an election without a wait", |_, group| {
                group.has_elected() && group.now == 0
            }),
        ]
    }
}

fn holds(model: Elections) {
    let checker = model.checker().spawn_bfs().join();
    println!("{model:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn no_lease_outlasts_an_early_election() {
    holds(SMALL);
}

#[test]
fn overlapping_promises_change_nothing() {
    holds(Elections { promise: 2, ticks: 3, without: None });
}

#[test]
fn every_safeguard_is_needed() {
    for safeguard in crate::failover::PROMISE_RULES.into_iter().chain([Safeguard::RestartGuard]) {
        let checker = Elections { without: Some(safeguard), ..SMALL }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
        let path =
            checker.discovery(FRESH).unwrap_or_else(|| panic!("{safeguard:?}: still {FRESH}"));
        println!("{safeguard:?}: {:?}", path.into_actions());
    }
}
