//! The two log rounds of a batch. Only votes decide. At a time-out or a lost majority, the coordinator leaves the batch to
//! the recovery of its shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::batch_ledger::decide;
use raftcache_core::shard::machine::ShardEffects;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::{CommitDecision, CommitVote, Participant};
use raftcache_core::types::commands::Prepare;
use raftcache_core::types::{Error, NodeId, Reason, Reply, ShardId};
use raftcache_raft::cross_shard::{Message, Participants as _, Response};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::coordinator::QueuedRequest;
use super::cuts::BatchFlush;
use super::holds::BatchHolds;
use super::messages;
use crate::retries::attempts::lacks_space;
use crate::safeguards::ServiceSafeguards as _;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(64));

/// A batch whose requests have run.
pub(super) struct BatchCommit {
    rounds: CommitRounds,
    /// For each participant, its held leader and its `Prepare`.
    prepares: Vec<(NodeId, Message)>,
    replies: Vec<(QueuedRequest, Reply)>,
    flush: Option<Box<BatchFlush>>,
}

struct CommitRounds {
    holds: BatchHolds,
    participants: Vec<Participant>,
    deadline: Instant,
}

/// The result of the first round.
#[derive(Debug)]
struct VoteTally {
    /// In the order of the participants.
    votes: Vec<(ShardId, Option<CommitVote>)>,
    decision: Option<CommitDecision>,
    /// A leader had no space to log its `Prepare`, so the batch cannot commit.
    no_space: Option<Error>,
}

impl BatchCommit {
    /// Releases the unused holds. `None` if the batch ends here.
    pub(super) fn new(
        holds: BatchHolds,
        effects: BTreeMap<ShardId, ShardEffects>,
        replies: Vec<(QueuedRequest, Reply)>,
    ) -> Option<Self> {
        let shards = Vec::from_iter(effects.keys().copied());
        let held: Result<Vec<_>, Error> = shards.iter().map(|shard| holds.get(*shard)).collect();
        let (Ok(held), false) = (held, replies.is_empty()) else {
            // The cause was logged where it arose.
            holds.release(|_| true);
            holds.count("not_run");
            fail(replies, &Reason::ScriptNotRun.into());
            return None;
        };
        let flush = BatchFlush::of(&holds, &effects, &replies);
        holds.release(|shard| !shards.contains(&shard));
        let beside = holds.beside(&shards);
        let generations = shards.into_iter().zip(held.iter().map(|(_, held)| held.generation));
        let participants = Vec::from_iter(
            generations.map(|(shard, generation)| Participant { shard, generation }),
        );
        let (batch, epoch, mut prepares) = (holds.batch, holds.table.epoch, Vec::new());
        for (ShardEffects { mut body, touches }, (node, held)) in effects.into_values().zip(held) {
            body.after_index = held.index;
            body.beside.clone_from(&beside);
            let prepare =
                Arc::new(Prepare { batch, epoch, participants: participants.clone(), body });
            prepares.push((node, Message::Prepare { prepare, touches }));
        }
        let deadline =
            replies.iter().map(|(one, _)| one.caller.deadline).fold(holds.timeout(), Ord::max);
        Some(BatchCommit {
            rounds: CommitRounds { holds, participants, deadline },
            prepares,
            replies,
            flush,
        })
    }

    /// Commits and answers. Drops `on_decided` after the first round.
    pub(super) async fn run(self, on_decided: oneshot::Sender<()>) {
        let BatchCommit { rounds, prepares, mut replies, flush } = self;
        let holds = &rounds.holds;
        let prepare = async {
            let commit = Box::pin(messages::begin(holds, &rounds.participants, &replies)).await?;
            Ok::<_, Error>((rounds.prepare_all(prepares).await, commit))
        };
        let prepared = tokio::select! {
            biased;
            prepared = prepare => prepared,
            never = holds.renew() => match never {},
        };
        let (tally, commit) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                holds.release(|_| true);
                holds.count("not_run");
                return fail(replies, &error);
            }
        };
        let receipts = commit.map(|it| messages::conclude(it, tally.decision, &mut replies));
        drop(on_decided);
        if let Some(flush) = flush.filter(|_| tally.decision != Some(CommitDecision::Abort)) {
            flush.record(&holds.coordinator, tally.decision.is_some());
        }
        let Some(decision @ CommitDecision::Commit { .. }) = tally.decision else {
            return rounds.give_up(tally, replies).await;
        };
        if is_disabled(Safeguard::AnswerAfterCommit) {
            answer(std::mem::take(&mut replies));
        }
        // The next script on these slots may run at another node, whose messages must not overtake.
        receipts.unwrap_or_default().wait().await;
        let votes = rounds.finish_all(decision, &tally).await;
        // INV-2, INV-9: acknowledged means applied at every participant.
        if votes.iter().all(|(_, vote)| *vote == Some(CommitVote::Committed)) {
            holds.count("committed");
            holds.coordinator.metrics().requests.inc_by(replies.len() as u64);
            answer(replies);
        } else {
            holds.log_failure("finish", None, &votes);
            holds.count("unknown");
            fail(replies, &unknown(&votes));
        }
    }
}

impl CommitRounds {
    async fn prepare_all(&self, prepares: Vec<(NodeId, Message)>) -> VoteTally {
        let votes = Vec::from_iter(self.participants.iter().map(|one| (one.shard, None)));
        let mut tally = VoteTally { decision: decide(&votes, &[]), votes, no_space: None };
        let mut pending = FuturesUnordered::new();
        for (at, (node, message)) in prepares.into_iter().enumerate() {
            pending.push(
                async move { (at, self.prepare(self.participants[at], node, message).await) },
            );
        }
        while tally.decision.is_none()
            && let Some((at, (vote, no_space))) = pending.next().await
        {
            tally.votes[at].1 = vote;
            tally.no_space = tally.no_space.take().or(no_space);
            tally.decision = decide(&tally.votes, &[]);
        }
        tally
    }

    /// The participant's vote, and the error of a leader without space.
    async fn prepare(
        &self,
        participant: Participant,
        node: NodeId,
        message: Message,
    ) -> (Option<CommitVote>, Option<Error>) {
        let (Participant { shard, generation }, holds) = (participant, &self.holds);
        let result = holds.coordinator.leaders.send_to(node, shard, message, self.deadline).await;
        if matches!(result, Ok(Response::Lapsed | Response::Vote(CommitVote::No(_)))) {
            holds.on_late();
        }
        if let Ok(Response::Vote(vote)) = result {
            return (Some(vote), None);
        }
        holds.log_failure("prepare", Some(shard), &result);
        let no_space = result.err().filter(|error| lacks_space(&error.reason));
        // `Inquire` would wait behind the hold.
        holds.release(|held| held == shard);
        let inquire = Message::Inquire { generation, batch: holds.batch, lost: Vec::new() };
        (self.vote(participant, inquire).await, no_space)
    }

    /// Sends `Finish` to those that may be prepared. Returns the last vote of each participant.
    async fn finish_all(
        &self,
        decision: CommitDecision,
        tally: &VoteTally,
    ) -> Vec<(ShardId, Option<CommitVote>)> {
        let mut calls = Vec::new();
        for (one, (shard, vote)) in self.participants.iter().zip(&tally.votes) {
            let finish =
                Message::Finish { generation: one.generation, batch: self.holds.batch, decision };
            calls.push(async move {
                match vote {
                    Some(CommitVote::Committed | CommitVote::No(_)) => (*shard, vote.clone()),
                    Some(CommitVote::Prepared { .. } | CommitVote::Committing) | None => {
                        (*shard, self.finish(*one, finish).await)
                    }
                }
            });
        }
        join_all(calls).await
    }

    /// Sends `Finish`, and waits for the end of a swap, whose steps the participant's leader logs.
    async fn finish(&self, participant: Participant, mut message: Message) -> Option<CommitVote> {
        let (generation, mut backoff) = (participant.generation, BACKOFF);
        loop {
            let vote = self.vote(participant, message).await;
            if vote != Some(CommitVote::Committing) || now() >= self.deadline {
                return vote;
            }
            sleep(backoff.pause()).await;
            message = Message::Inquire { generation, batch: self.holds.batch, lost: Vec::new() };
        }
    }

    /// Repeats a message until the participant votes. `None` at the deadline, or at the end of its generation.
    async fn vote(&self, participant: Participant, message: Message) -> Option<CommitVote> {
        let (leaders, shard, mut backoff) =
            (&self.holds.coordinator.leaders, participant.shard, BACKOFF);
        loop {
            let result = leaders.send(shard, message.clone(), self.deadline).await;
            if let Ok(Response::Vote(vote)) = result {
                return Some(vote);
            }
            let generation = leaders.table().shards.get(&shard).map(|placed| placed.generation);
            if now() >= self.deadline || generation != Some(participant.generation) {
                self.holds.log_failure("vote", Some(shard), &(message, result, generation));
                return None;
            }
            sleep(backoff.pause()).await;
        }
    }

    async fn give_up(&self, tally: VoteTally, replies: Vec<(QueuedRequest, Reply)>) {
        let holds = &self.holds;
        holds.log_failure("decide", None, &tally);
        holds.count(if tally.decision.is_some() { "aborted" } else { "unknown" });
        holds.release(|_| true);
        match tally.no_space.as_ref().filter(|_| tally.decision.is_some()) {
            Some(error) if replies.len() == 1 => fail(replies, error),
            Some(_) => {
                let mut requests = Vec::from_iter(replies.into_iter().map(|(one, _)| one));
                requests.iter_mut().for_each(|one| one.caller.runs_alone = true);
                holds.coordinator.requeue(requests);
            }
            // INV-5: a shard also votes no for a batch that it committed long ago.
            None => fail(replies, &unknown(&tally.votes)),
        }
        if let Some(decision) = tally.decision {
            self.finish_all(decision, &tally).await;
        }
    }
}

pub(super) fn answer(replies: Vec<(QueuedRequest, Reply)>) {
    replies.into_iter().for_each(|(one, reply)| one.caller.answer(Ok(reply)));
}

pub(super) fn fail(replies: Vec<(QueuedRequest, Reply)>, error: &Error) {
    replies.into_iter().for_each(|(one, _)| one.caller.answer(Err(error.clone())));
}

/// The error after `Prepare` was sent. The sender retries under the same request id.
fn unknown(votes: &[(ShardId, Option<CommitVote>)]) -> Error {
    if is_disabled(Safeguard::UnknownAfterPrepare) {
        return Reason::ScriptNotRun.into();
    }
    let open = votes.iter().filter(|(_, vote)| *vote != Some(CommitVote::Committed));
    let shards = Vec::from_iter(open.map(|(shard, _)| shard.0));
    Reason::Lost { detail: format!("shards {shards:?} have not confirmed the commit") }.into()
}
