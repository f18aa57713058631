//! The states and steps of the model. No message is ever consumed, so each may be lost, late or repeated. Anyone may
//! decide by any votes that were ever given, which covers rival and dying coordinators.

use std::collections::{BTreeMap, BTreeSet};

use raftcache_core::shard::batch_ledger::{CommitLedger, decide, retry_waits};
use raftcache_core::testing::mutant::{Safeguard, disable, is_disabled};
use raftcache_core::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, NoCause, OverdueBatches, Participant, ShardMask,
};
use raftcache_core::types::{Generation, ShardId, SlotSet};
use raftcache_raft::safeguards::RaftSafeguards as _;
use stateright::{Model, Property};

pub const ATOMIC: &str = "a batch commits on all surviving shards or on none";
pub const SERIAL: &str = "a batch commits on the state that it read";
const FREED: &str = "one round of recovery frees all locks";
pub const COMMITTED: &str = "all batches commit";
pub const RETRIED: &str = "a retry commits only after its first run has on all survivors";
pub const PASSED: &str = "a batch commits on all its shards beside an undecided one";

const NO: CommitVote = CommitVote::No(NoCause::NotPrepared);

/// What happens at a shard that has a prepared batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overlap {
    /// It grants no hold, as at level 3.
    Never,
    /// It grants holds. Each batch locks the slot with its number here, on all its shards.
    Slots(&'static [u8]),
    /// The slots differ, and coordinators do not pass on what the holds have reported.
    Unnamed,
    /// The slots differ, and batch 1 returns the reply that its first shard remembers of batch 0.
    Retry,
}

#[derive(Clone, Copy, Debug)]
pub struct Commits {
    /// The participants of each batch.
    pub batches: &'static [&'static [usize]],
    /// The shards that may lose their majority.
    pub losable: &'static [usize],
    pub overlap: Overlap,
    pub without: Option<Safeguard>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Shard {
    ledger: CommitLedger,
    /// For each batch that got a hold, the number of commits to its slot that it read.
    read: BTreeMap<usize, usize>,
    /// Pairs of a batch, and another one that was undecided at its hold.
    reported: BTreeSet<(usize, usize)>,
    /// The batches whose held index is still the last one.
    held: BTreeSet<usize>,
    commits: Vec<usize>,
    votes: BTreeSet<(usize, CommitVote)>,
    is_lost: bool,
}

/// What happens to a shard. The number is that of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    Hold(usize),
    Prepare(usize),
    Inquire(usize, Vec<ShardId>),
    Finish(usize, CommitDecision),
    Lose,
}

fn id(batch: usize) -> CommitId {
    CommitId { seed: 0, counter: batch as u64 }
}

fn shard_id(at: usize) -> ShardId {
    ShardId(at as u16)
}

impl Shard {
    fn undecided(&self) -> Vec<usize> {
        self.ledger.undecided().map(|id| id.counter as usize).collect()
    }
}

/// The batches that the holds of `batch` have reported.
fn beside(shards: &[Shard], batch: usize) -> BTreeSet<usize> {
    let reported = shards.iter().flat_map(|shard| &shard.reported);
    reported.filter(|(held, _)| *held == batch).map(|(_, other)| *other).collect()
}

impl Commits {
    fn participants(&self, batch: usize) -> Vec<Participant> {
        let named = |at: &usize| Participant { shard: shard_id(*at), generation: Generation(1) };
        self.batches[batch].iter().map(named).collect()
    }

    /// How many of `others` lock the slot of `batch`.
    fn conflicts(&self, batch: usize, others: &[usize]) -> usize {
        let shares_slot = |other: &&usize| match self.overlap {
            Overlap::Never => true,
            Overlap::Slots(slots) => slots[batch] == slots[**other],
            Overlap::Unnamed | Overlap::Retry => batch == **other,
        };
        others.iter().filter(shares_slot).count()
    }

    fn may_hold(&self, shards: &[Shard], at: usize, batch: usize) -> bool {
        let shard = &shards[at];
        !shard.is_lost
            && match self.overlap {
                Overlap::Never => shard.undecided().is_empty(),
                Overlap::Retry if batch == 1 && at == self.batches[1][0] => {
                    shard.commits.contains(&0)
                }
                _ => true,
            }
    }

    /// Whether the coordinator leaves a retry out of its batch.
    fn retry_waits(&self, shards: &[Shard], batch: usize) -> bool {
        let mask = |batch| ShardMask::of(&self.participants(batch));
        self.overlap == Overlap::Retry && batch == 1 && {
            let batches = beside(shards, batch).into_iter().map(|of| (id(of), mask(of))).collect();
            retry_waits(mask(0), &OverdueBatches { batches, locked: SlotSet::empty() })
        }
    }

    fn apply(&self, shards: &[Shard], shard: &mut Shard, event: &Event) {
        let (batch, vote) = match *event {
            Event::Hold(batch) => {
                shard.read.insert(batch, self.conflicts(batch, &shard.commits));
                shard.reported.extend(shard.undecided().into_iter().map(|other| (batch, other)));
                shard.held.insert(batch);
                return;
            }
            Event::Lose => {
                // Its votes are still on their way.
                let Shard { read, reported, votes, .. } = std::mem::take(shard);
                *shard = Shard { read, reported, votes, is_lost: true, ..Shard::default() };
                return;
            }
            Event::Prepare(batch) => {
                let named = beside(shards, batch).into_iter().map(id);
                let named = Vec::from_iter(named.filter(|_| self.overlap != Overlap::Unnamed));
                let follows = shard.held.contains(&batch) || is_disabled(Safeguard::HeldIndex);
                let is_free = self.conflicts(batch, &shard.undecided()) == 0
                    || is_disabled(Safeguard::DisjointLocks);
                let objection = (!follows || !is_free).then_some(NoCause::Overtaken);
                (
                    batch,
                    shard
                        .ledger
                        .prepare(id(batch), &self.participants(batch), &named, objection)
                        .err(),
                )
            }
            Event::Inquire(batch, ref lost) => {
                if let Some(vote) = shard.ledger.unlogged_vote(id(batch), lost) {
                    shard.votes.insert((batch, vote));
                    return;
                }
                shard.ledger.record_losses(id(batch), lost);
                (batch, None)
            }
            Event::Finish(batch, decision) => {
                let before = shard.undecided();
                if shard.ledger.finish(id(batch), decision) && decision != CommitDecision::Abort {
                    let after = shard.undecided();
                    shard.commits.extend(before.into_iter().filter(|one| !after.contains(one)));
                }
                (batch, None)
            }
        };
        shard.held.clear();
        let vote = vote.unwrap_or_else(|| shard.ledger.vote(id(batch)));
        shard.votes.insert((batch, if matches!(vote, CommitVote::No(_)) { NO } else { vote }));
    }

    /// The losses that a routing table may show. The last has all.
    fn views(&self, shards: &[Shard], batch: usize) -> Vec<Vec<ShardId>> {
        let mut views: Vec<Vec<ShardId>> = vec![Vec::new()];
        for &at in self.batches[batch].iter().filter(|at| shards[**at].is_lost) {
            for mut view in views.clone() {
                view.push(shard_id(at));
                views.push(view);
            }
        }
        views
    }

    /// Every decision that anyone may have reached.
    fn decisions(&self, shards: &[Shard], batch: usize) -> BTreeSet<CommitDecision> {
        let mut ballots: Vec<Vec<(ShardId, Option<CommitVote>)>> = vec![Vec::new()];
        let silence = is_disabled(Safeguard::NoAbortOnTimeout).then_some(NO);
        for &at in self.batches[batch] {
            let given = shards[at].votes.iter().filter(|(of, _)| *of == batch);
            let earlier = std::mem::take(&mut ballots);
            for vote in given.map(|(_, vote)| Some(vote.clone())).chain([silence.clone()]) {
                for mut ballot in earlier.clone() {
                    ballot.push((shard_id(at), vote.clone()));
                    ballots.push(ballot);
                }
            }
        }
        let mut decisions = BTreeSet::new();
        for lost in self.views(shards, batch) {
            decisions.extend(ballots.iter().filter_map(|votes| decide(votes, &lost)));
        }
        decisions
    }

    fn survivors(&self, shards: &[Shard], batch: usize) -> Vec<usize> {
        self.batches[batch].iter().copied().filter(|at| !shards[*at].is_lost).collect()
    }

    fn is_atomic(&self, shards: &[Shard], batch: usize) -> bool {
        let survivors = self.survivors(shards, batch);
        let has_committed = |at: &usize| shards[*at].commits.contains(&batch);
        !survivors.iter().any(has_committed)
            || survivors
                .iter()
                .all(|at| has_committed(at) || shards[*at].undecided().contains(&batch))
    }

    fn is_committed(&self, shards: &[Shard], batch: usize) -> bool {
        self.survivors(shards, batch).iter().all(|at| shards[*at].commits.contains(&batch))
    }

    fn recovers(&self, mut shards: Vec<Shard>) -> bool {
        for (batch, participants) in self.batches.iter().enumerate() {
            let lost = self.views(&shards, batch).pop().expect("one view has no loss");
            let mut votes = Vec::new();
            for &at in *participants {
                let Shard { ledger, is_lost, .. } = &mut shards[at];
                if ledger.unlogged_vote(id(batch), &lost).is_none() {
                    ledger.record_losses(id(batch), &lost);
                }
                votes.push((shard_id(at), (!*is_lost).then(|| ledger.vote(id(batch)))));
            }
            let Some(decision) = decide(&votes, &lost) else { return false };
            for &at in *participants {
                shards[at].ledger.finish(id(batch), decision);
            }
        }
        shards.iter().all(|shard| shard.undecided().is_empty())
    }
}

impl Model for Commits {
    type State = Vec<Shard>;
    type Action = (usize, Event);

    fn init_states(&self) -> Vec<Self::State> {
        let last = self.batches.concat().into_iter().max().expect("a batch has participants");
        vec![vec![Shard::default(); last + 1]]
    }

    fn actions(&self, shards: &Self::State, actions: &mut Vec<Self::Action>) {
        // The checker has its own thread.
        let _out = self.without.map(disable);
        let losable = self.losable.iter().filter(|at| !shards[**at].is_lost);
        actions.extend(losable.map(|at| (*at, Event::Lose)));
        for (batch, participants) in self.batches.iter().enumerate() {
            if let Some(&at) =
                participants.iter().find(|at| !shards[**at].read.contains_key(&batch))
            {
                if self.may_hold(shards, at, batch) {
                    actions.push((at, Event::Hold(batch)));
                }
                continue;
            }
            if self.retry_waits(shards, batch) {
                continue;
            }
            let mut events = vec![Event::Prepare(batch)];
            events.extend(
                self.views(shards, batch).into_iter().map(|lost| Event::Inquire(batch, lost)),
            );
            events.extend(
                self.decisions(shards, batch).into_iter().map(|one| Event::Finish(batch, one)),
            );
            for &at in *participants {
                if !shards[at].is_lost || is_disabled(Safeguard::OwnGeneration) {
                    actions.extend(events.iter().map(|event| (at, event.clone())));
                }
            }
        }
    }

    fn next_state(&self, shards: &Self::State, (at, event): Self::Action) -> Option<Self::State> {
        let (_out, mut shard) = (self.without.map(disable), shards[at].clone());
        self.apply(shards, &mut shard, &event);
        (shard != shards[at]).then(|| {
            let mut next = shards.clone();
            next[at] = shard;
            next
        })
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(ATOMIC, |model, shards| {
                (0..model.batches.len()).all(|batch| model.is_atomic(shards, batch))
            }),
            Property::<Self>::always(SERIAL, |model, shards| {
                shards.iter().all(|shard| {
                    shard.commits.iter().enumerate().all(|(before, batch)| {
                        shard.read[batch] == model.conflicts(*batch, &shard.commits[..before])
                    })
                })
            }),
            Property::<Self>::always(FREED, |model, shards| model.recovers(shards.clone())),
            Property::<Self>::always(RETRIED, |model, shards| {
                model.overlap != Overlap::Retry
                    || shards.iter().all(|shard| !shard.commits.contains(&1))
                    || model.is_committed(shards, 0)
            }),
            Property::<Self>::sometimes(PASSED, |model, shards| {
                shards.iter().any(|shard| {
                    shard.reported.iter().any(|(batch, other)| {
                        shard.undecided().contains(other) && model.is_committed(shards, *batch)
                    })
                })
            }),
            Property::<Self>::sometimes(COMMITTED, |model, shards| {
                let commits: usize = shards.iter().map(|shard| shard.commits.len()).sum();
                commits == model.batches.concat().len()
            }),
        ]
    }
}
