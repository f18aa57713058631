//! The rules of the commit over shards (INV-9): how a participant votes, and what the votes decide. They know no keys, so
//! that the model in `tests/simulation/commit_model/` can run them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};

use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::ShardId;
use crate::types::batch_commit::{
    CommitDecision, CommitId, CommitVote, NoCause, Participant, get_participants, get_shards,
    put_participants, put_shards,
};
use crate::types::commands::fields::get_bool;
use crate::types::wire::{Error, get_varint, put_varint};

const WHAT: &str = "ledger of batches";

/// The participants that are among `lost`, or that a voter has recorded as lost.
pub fn known_losses(votes: &[(ShardId, Option<CommitVote>)], lost: &[ShardId]) -> Vec<ShardId> {
    let mut all: BTreeSet<ShardId> = lost.iter().copied().collect();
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

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct UndecidedCommit {
    batch: CommitId,
    participants: Vec<Participant>,
    /// In the order of `participants`.
    lost: Vec<ShardId>,
}

/// What a shard knows of batches.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct CommitLedger {
    undecided: Option<UndecidedCommit>,
    /// The last batch committed with each participant. That one prepared it, so it has finished all earlier ones.
    last_commits: BTreeMap<Participant, CommitId>,
}

impl CommitLedger {
    /// The prepared batch.
    pub fn undecided(&self) -> Option<CommitId> {
        self.undecided.as_ref().map(|undecided| undecided.batch)
    }

    /// The participants of the prepared batch that are recorded as lost.
    pub fn losses(&self) -> &[ShardId] {
        self.undecided.as_ref().map(|undecided| &undecided.lost[..]).unwrap_or_default()
    }

    pub fn vote(&self, batch: CommitId) -> CommitVote {
        if self.undecided() == Some(batch) {
            CommitVote::Prepared { lost: self.losses().to_vec() }
        } else if self.last_commits.values().any(|last| *last == batch) {
            CommitVote::Committed
        } else {
            CommitVote::No(NoCause::NotPrepared)
        }
    }

    /// Prepares a batch, unless the shard has an `objection`.
    ///
    /// # Errors
    /// The vote; nothing has changed.
    pub fn prepare(
        &mut self,
        batch: CommitId,
        participants: &[Participant],
        objection: Option<NoCause>,
    ) -> Result<(), CommitVote> {
        let vote = self.vote(batch);
        if !matches!(vote, CommitVote::No(_)) && !is_disabled(Safeguard::VoteIsState) {
            return Err(vote);
        }
        if let Some(cause) = self.undecided().map(|_| NoCause::OtherBatch).or(objection) {
            return Err(CommitVote::No(cause));
        }
        let participants = participants.to_vec();
        self.undecided = Some(UndecidedCommit { batch, participants, lost: Vec::new() });
        Ok(())
    }

    pub fn record_losses(&mut self, batch: CommitId, lost: &[ShardId]) {
        let Some(own) = self.undecided.as_mut().filter(|own| own.batch == batch) else { return };
        let shards = own.participants.iter().map(|participant| participant.shard);
        own.lost = shards.filter(|one| lost.contains(one) || own.lost.contains(one)).collect();
    }

    /// Returns whether the decision has ended the prepared batch.
    pub fn finish(&mut self, batch: CommitId, decision: CommitDecision) -> bool {
        let takes = |own: &mut UndecidedCommit| {
            // Once all survivors have recorded a loss they may abort, so none of them may be the first to commit.
            let is_allowed = match decision {
                CommitDecision::Abort => true,
                CommitDecision::Commit { witness: None } => own.lost.is_empty(),
                CommitDecision::Commit { witness: Some(shard) } => !own.lost.contains(&shard),
            };
            (own.batch == batch || is_disabled(Safeguard::FinishNamesBatch))
                && (is_allowed || is_disabled(Safeguard::CommitWitness))
        };
        let Some(own) = self.undecided.take_if(takes) else { return false };
        if decision != CommitDecision::Abort {
            if is_disabled(Safeguard::LastCommits) {
                self.last_commits.clear();
            }
            own.participants.iter().for_each(|with| self.note_commit(*with, own.batch));
        }
        true
    }

    fn note_commit(&mut self, with: Participant, batch: CommitId) {
        if self.last_commits.insert(with, batch).is_none() {
            self.last_commits
                .retain(|old, _| old.shard != with.shard || old.generation >= with.generation);
        }
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.last_commits.len() as u64);
        for (participant, batch) in &self.last_commits {
            participant.encode(out);
            batch.encode(out);
        }
        out.put_u8(self.undecided.is_some().into());
        if let Some(undecided) = &self.undecided {
            undecided.batch.encode(out);
            put_participants(out, &undecided.participants);
            put_shards(out, &undecided.lost);
        }
    }

    pub(super) fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let mut ledger = CommitLedger::default();
        for _ in 0..get_varint(input, WHAT)? {
            ledger.last_commits.insert(Participant::decode(input)?, CommitId::decode(input)?);
        }
        if get_bool(input, WHAT)? {
            ledger.undecided = Some(UndecidedCommit {
                batch: CommitId::decode(input)?,
                participants: get_participants(input)?,
                lost: get_shards(input)?,
            });
        }
        Ok(ledger)
    }
}
