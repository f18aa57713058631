//! The rules of the commit over shards (INV-9): how a participant votes, and what the votes decide. They know no keys, so
//! that the model in `tests/simulation/commit_model/` can run them.
//!
//! A shard keeps only its last commit with each other shard, which proves that both have finished the earlier batches.
//! Overdue batches would break that proof. So they need these rules, each with a mutant in the model:
//!
//! - The prepared batches of a shard lock different slots, or a batch would commit on a state that it did not read.
//! - A `Prepare` names the overdue batches of all its shards. A shard that has any other votes no.
//! - A commit spares the commits that its `Prepare` names, and those that followed its `Prepare`. Otherwise a shard
//!   would forget a commit that another still asks for, and that one would abort.
//! - A retry waits while a batch with the shards of its first run is overdue. Otherwise a request could be acknowledged
//!   before all its shards have applied it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};

use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::ShardId;
use crate::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, NoCause, OverdueBatches, PREPARED_MAX, Participant,
    ShardMask, get_commit_ids, get_participants, get_shards, put_commit_ids, put_participants,
    put_shards,
};
use crate::types::commands::fields::get_count;
use crate::types::wire::{Error, get_u8, get_varint, put_varint};

const WHAT: &str = "ledger of batches";
/// In place of the number of undecided batches, 0 or 1: a number follows, and each batch has its `spared`. Level 4.
const SEVERAL: u8 = 2;

/// The participants that are among `lost`, or that a voter has recorded as lost.
pub fn known_losses(votes: &[(ShardId, Option<CommitVote>)], lost: &[ShardId]) -> Vec<ShardId> {
    let mut all = lost.to_vec();
    for (_, vote) in votes {
        if let Some(CommitVote::Prepared { lost }) = vote {
            all.extend(lost.iter().copied());
        }
    }
    votes.iter().map(|(shard, _)| *shard).filter(|shard| all.contains(shard)).collect()
}

/// Decides a batch. `votes` has each participant, with `None` if it is silent; a vote may be of any age. The generations
/// of `lost` have ended. Without a decision, inquire again and name `known_losses`.
pub fn decide(votes: &[(ShardId, Option<CommitVote>)], lost: &[ShardId]) -> Option<CommitDecision> {
    let lost = known_losses(votes, lost);
    let (mut has_no, mut are_prepared) = (false, true);
    for (shard, vote) in votes.iter().filter(|(shard, _)| !lost.contains(shard)) {
        match vote {
            Some(CommitVote::Committed) if is_disabled(Safeguard::SurvivorDecides) => {}
            Some(CommitVote::Committed | CommitVote::Committing) => {
                return Some(CommitDecision::Commit { witness: Some(*shard) });
            }
            Some(CommitVote::No(_)) => has_no = !is_disabled(Safeguard::AllPrepared),
            Some(CommitVote::Prepared { lost: recorded }) => {
                are_prepared &= lost.iter().all(|shard| recorded.contains(shard))
                    || is_disabled(Safeguard::LossRecorded);
            }
            None => are_prepared = false,
        }
    }
    if has_no || (are_prepared && !lost.is_empty()) {
        return Some(CommitDecision::Abort);
    }
    are_prepared.then_some(CommitDecision::Commit { witness: None })
}

/// Whether a retry must wait, because its first run with these shards may be among the `overdue` batches.
pub fn retry_waits(first_run: ShardMask, overdue: &OverdueBatches) -> bool {
    overdue.batches.iter().any(|(_, shards)| *shards == first_run)
        && !is_disabled(Safeguard::RetryWaitsForFirstRun)
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UndecidedCommit {
    batch: CommitId,
    participants: Vec<Participant>,
    /// In the order of `participants`.
    lost: Vec<ShardId>,
    /// The batches that a participant may not have finished when it prepared this one.
    spared: Vec<CommitId>,
}

/// What a shard knows of batches.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct CommitLedger {
    /// The oldest first. Invariant: at most `PREPARED_MAX`.
    undecided: Vec<UndecidedCommit>,
    /// The commits that each participant may still ask for: the last one with it, and those which that batch has spared.
    last_commits: BTreeMap<Participant, BTreeSet<CommitId>>,
}

impl CommitLedger {
    /// The prepared batches, the oldest first.
    pub fn undecided(&self) -> impl ExactSizeIterator<Item = CommitId> {
        self.undecided.iter().map(|undecided| undecided.batch)
    }

    pub fn vote(&self, batch: CommitId) -> CommitVote {
        if let Some(own) = self.undecided.iter().find(|own| own.batch == batch) {
            CommitVote::Prepared { lost: own.lost.clone() }
        } else if self.last_commits.values().any(|last| last.contains(&batch)) {
            CommitVote::Committed
        } else {
            CommitVote::No(NoCause::NotPrepared)
        }
    }

    /// The answer to an `Inquire` that needs no log entry: it records no loss, and has no late `Prepare` to stop.
    pub fn unlogged_vote(&self, batch: CommitId, lost: &[ShardId]) -> Option<CommitVote> {
        Some(self.vote(batch)).filter(|vote| match vote {
            CommitVote::Prepared { lost: recorded } => {
                lost.iter().all(|one| recorded.contains(one))
            }
            CommitVote::Committed | CommitVote::Committing => true,
            CommitVote::No(_) => is_disabled(Safeguard::InquireLogged),
        })
    }

    /// Prepares a batch, unless the shard has an `objection`. All participants get the same `beside`, so a commit proves
    /// that none of them had any other batch prepared.
    ///
    /// # Errors
    /// The vote; nothing has changed.
    pub fn prepare(
        &mut self,
        batch: CommitId,
        participants: &[Participant],
        beside: &[CommitId],
        objection: Option<NoCause>,
    ) -> Result<(), CommitVote> {
        let vote = self.vote(batch);
        if !matches!(vote, CommitVote::No(_)) && !is_disabled(Safeguard::VoteIsState) {
            return Err(vote);
        }
        let are_named = self.undecided().all(|other| beside.contains(&other))
            || is_disabled(Safeguard::PrepareNamesOthers);
        if !are_named || self.undecided.len() == PREPARED_MAX {
            return Err(CommitVote::No(NoCause::OtherBatch));
        }
        if let Some(cause) = objection {
            return Err(CommitVote::No(cause));
        }
        let participants = participants.to_vec();
        let spared =
            if is_disabled(Safeguard::NamedCommitsStay) { Vec::new() } else { beside.to_vec() };
        self.undecided.push(UndecidedCommit { batch, participants, lost: Vec::new(), spared });
        Ok(())
    }

    pub fn record_losses(&mut self, batch: CommitId, lost: &[ShardId]) {
        let Some(own) = self.undecided.iter_mut().find(|own| own.batch == batch) else { return };
        let shards = own.participants.iter().map(|participant| participant.shard);
        own.lost = shards.filter(|one| lost.contains(one) || own.lost.contains(one)).collect();
    }

    /// Returns whether the decision has ended a prepared batch.
    pub fn finish(&mut self, batch: CommitId, decision: CommitDecision) -> bool {
        let takes = |own: &UndecidedCommit| {
            // Once all survivors have recorded a loss they may abort, so none of them may be the first to commit.
            let is_allowed = match decision {
                CommitDecision::Abort => true,
                CommitDecision::Commit { witness: None } => own.lost.is_empty(),
                CommitDecision::Commit { witness: Some(shard) } => !own.lost.contains(&shard),
            };
            (own.batch == batch || is_disabled(Safeguard::FinishNamesBatch))
                && (is_allowed || is_disabled(Safeguard::CommitWitness))
        };
        let Some(at) = self.undecided.iter().position(takes) else { return false };
        let own = self.undecided.remove(at);
        if decision != CommitDecision::Abort {
            if is_disabled(Safeguard::LastCommits) {
                self.last_commits.clear();
            }
            own.participants.iter().for_each(|with| self.note_commit(*with, &own));
            self.spare(own.batch);
        }
        true
    }

    fn note_commit(&mut self, with: Participant, own: &UndecidedCommit) {
        if !self.last_commits.contains_key(&with) {
            self.last_commits
                .retain(|old, _| old.shard != with.shard || old.generation >= with.generation);
        }
        let last = self.last_commits.entry(with).or_default();
        last.retain(|earlier| own.spared.contains(earlier));
        last.insert(own.batch);
    }

    /// The batches that are still undecided prove nothing about this commit.
    fn spare(&mut self, committed: CommitId) {
        for other in &mut self.undecided {
            // INV-8. A batch that is not committed yet is added again by its commit.
            other.spared.retain(|batch| {
                *batch != committed && self.last_commits.values().any(|last| last.contains(batch))
            });
            if !is_disabled(Safeguard::LaterCommitsStay) {
                other.spared.push(committed);
            }
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.last_commits.values().map(|last| last.len() as u64).sum());
        for (participant, last) in &self.last_commits {
            for batch in last {
                participant.encode(out);
                batch.encode(out);
            }
        }
        let are_several =
            self.undecided.len() > 1 || self.undecided.iter().any(|own| !own.spared.is_empty());
        if are_several {
            out.put_u8(SEVERAL);
        }
        put_varint(out, self.undecided.len() as u64);
        for undecided in &self.undecided {
            undecided.batch.encode(out);
            put_participants(out, &undecided.participants);
            put_shards(out, &undecided.lost);
            if are_several {
                put_commit_ids(out, &undecided.spared);
            }
        }
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut ledger = CommitLedger::default();
        for _ in 0..get_varint(input, WHAT)? {
            let last = ledger.last_commits.entry(Participant::decode(input)?).or_default();
            last.insert(CommitId::decode(input)?);
        }
        let tag = get_u8(input, WHAT)?;
        let count = match tag {
            0 | 1 => tag.into(),
            SEVERAL => get_count(input, WHAT, PREPARED_MAX)?,
            _ => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        };
        for _ in 0..count {
            ledger.undecided.push(UndecidedCommit {
                batch: CommitId::decode(input)?,
                participants: get_participants(input)?,
                lost: get_shards(input)?,
                spared: if tag == SEVERAL { get_commit_ids(input)? } else { Vec::new() },
            });
        }
        Ok(ledger)
    }
}
