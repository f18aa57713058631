//! Confirms leadership with a majority: the basis of linearizable reads.
//!
//! openraft answers the same question with a heartbeat (Ongaro 2014, section 6.4). That waits in the queue of each
//! replica behind appends and flushes, and has both report to all who watch them. Here a voter only reads the vote in
//! its log, and no other task is woken.
//!
//! It is sound because a later leader needs the votes of a majority, and each of them is in its voter's log before it
//! is given. One of those voters is among the majority that is asked here, and said that its vote is still the old one
//! after the read had begun: so the later leader was elected after that, and has acknowledged nothing the read lacks.
//! The old leader has applied the writes that it acknowledged, in this life (`leads_term`), and those of its
//! predecessors with the first entry of its own term.
//!
//! Any majority will do. So once a heartbeat all voters are asked, and in between only those that answered first then.
//! If they are slow or say no, the others are asked as well.
//!
//! The argument needs no question, only a vote that was read after the read began. So a node that forwards reads sends
//! its replica's vote with them. If that replica and the leader are a majority, the leader asks nobody.
//!
//! The leader must still ask with five replicas, for a node without a replica, and for `GetOrFill`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::WatchReceiver;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::FrameKind;
use raftcache_core::codec::forward::Confirmation;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId};
use tokio::time::timeout_at;

use super::{Replica, StateMachine};
use crate::election::quorum::is_majority;
use crate::formats::frame_codec::addressed;
use crate::log::entry_codec::encode_vote;
use crate::safeguards::RaftSafeguards as _;
use crate::types::Vote;

/// The answers of a voter.
const YES: &[u8] = &[1];
const NO: &[u8] = &[0];

/// How long the voters that were asked first may take until the others are asked too.
const HEDGE_AFTER: Duration = Duration::from_millis(4);

/// The majority that answered first when all were asked last.
#[derive(Debug, Default)]
pub(super) struct Fastest {
    /// When that was, in heartbeats of the node's clock: its groups choose together, and then share their frames.
    beat: u128,
    voters: BTreeSet<ReplicaId>,
}

impl<M: StateMachine> Replica<M> {
    /// After it returns, the local machine shows at least every write acknowledged before the call. Only on the
    /// leader.
    ///
    /// # Errors
    /// `NotLeader`, or `ReadFailed` if no majority answers in time.
    pub async fn confirm(&self, deadline: Instant) -> Result<(), Error> {
        let (settings, announced) = (&self.inner.settings, self.announced_commit());
        let mut patience = 2 * settings.heartbeat;
        while !self.is_confirmed(deadline.min(now() + patience)).await {
            // The replica is newly elected, cut off or deposed: openraft waits, or returns the reason.
            self.barrier(deadline).await?;
            // A majority seems to answer, perhaps slowly.
            patience = settings.election_min;
        }
        if self.records_before(announced) {
            let late = |_| Reason::ReadFailed { detail: "deadline passed".to_owned() };
            timeout_at(deadline, self.applied_past(announced - 1)).await.map_err(late)?;
        }
        Ok(())
    }

    /// This replica's confirmation of its leader, valid for reads that began before the call.
    pub fn confirmation(&self) -> Option<Confirmation> {
        let voter = self.inner.key.replica;
        if is_disabled(Safeguard::ConfirmedByVote) {
            return self.leader().map(|seen| Confirmation {
                voter,
                leader: seen.replica,
                term: seen.term,
            });
        }
        let vote = self.inner.log.last_vote().filter(|vote| vote.committed)?.leader_id;
        // A shortened log may have lost a later vote, and a stopped replica sees none that is given after a restart.
        let is_current = self.check_running().is_ok() || is_disabled(Safeguard::CarriedWholeLog);
        is_current.then_some(Confirmation { voter, leader: vote.voted_for, term: vote.term })
    }

    /// Whether `carried` replaces `confirm` for the reads that came with it.
    pub(crate) fn is_confirmed_by(&self, carried: &Confirmation) -> bool {
        let (inner, own) = (&self.inner, self.inner.key.replica);
        let vote = self.own_vote_unless(
            is_disabled(Safeguard::CarriedOwnTerm),
            is_disabled(Safeguard::CarriedOwnVote),
        );
        let is_same = vote.is_some_and(|vote| {
            vote == Vote::new_committed(carried.term, carried.leader)
                || is_disabled(Safeguard::CarriedSameVote)
        });
        let are_majority = || {
            // The published membership, as in `is_confirmed`.
            let server = inner.raft.server_metrics();
            let seen = server.borrow_watched();
            let halves = seen.membership_config.membership().get_joint_config();
            let skipped =
                if is_disabled(Safeguard::CarriedBothSets) { halves.len() / 2 } else { 0 };
            is_majority(&halves[skipped..], |id| *id == own || *id == carried.voter)
        };
        is_same
            && (are_majority() || is_disabled(Safeguard::CarriedMajority))
            && (!self.records_before(self.announced_commit())
                || is_disabled(Safeguard::CarriedAnnouncedCommit))
    }

    /// Whether the machine records a feed, and has not applied `index`.
    fn records_before(&self, index: u64) -> bool {
        let (applied, is_recording) = self.inner.machine.figure(
            |state| (state.applied, state.machine.is_recording()),
            |summary, applied| (applied, summary.is_recording),
        );
        is_recording && applied.map_or(0, |id| id.index) < index
    }

    /// The highest commit index that was sent to a follower. That follower may apply the entry first, and report it to
    /// a watch. INV-1: a read that follows the event must see the entry, so it waits for this index.
    pub(crate) fn announced_commit(&self) -> u64 {
        self.inner.context.announced_commit.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Whether a majority says by `until` that it has voted for no later leader.
    async fn is_confirmed(&self, until: Instant) -> bool {
        let Some(vote) = self.own_vote() else { return false };
        if is_disabled(Safeguard::ReadsConfirmed) {
            return true;
        }
        // The published membership is at most one change behind the effective one, and majorities before and after one
        // change share a voter.
        let members =
            Arc::clone(&self.inner.raft.server_metrics().borrow_watched().membership_config);
        let halves = members.membership().get_joint_config();
        let (inner, payload) = (&self.inner, encode_vote(&vote));
        let asked = now();
        let ask = |(replica, node): (ReplicaId, NodeId)| {
            let frame = addressed(replica, &payload);
            let context = &inner.context;
            let call =
                context.transport.call(node, context.group, FrameKind::Confirm, frame, until);
            async move { (replica, call.await) }
        };
        let beat = u128::from(self.clock().boot_us()) / inner.settings.heartbeat.as_micros();
        let (first, mut spared): (Vec<_>, Vec<_>) = {
            let fastest = inner.fastest.lock();
            let nodes = members.membership().nodes().map(|(id, node)| (*id, node.node));
            nodes
                .filter(|(id, _)| *id != inner.key.replica)
                .filter(|(id, _)| halves.iter().any(|half| half.contains(id)))
                .partition(|(id, _)| fastest.beat != beat || fastest.voters.contains(id))
        };
        let mut answers: FuturesUnordered<_> = first.into_iter().map(ask).collect();
        let mut confirmed = BTreeSet::from([inner.key.replica]);
        while !is_majority(halves, |id| confirmed.contains(id)) {
            let answer = match spared.is_empty() {
                true => answers.next().await,
                false => timeout_at(asked + HEDGE_AFTER, answers.next()).await.ok().flatten(),
            };
            match answer {
                Some((replica, Ok(answer))) if *answer == *YES => {
                    confirmed.insert(replica);
                }
                None if spared.is_empty() => return false,
                _ => answers.extend(spared.drain(..).map(ask)),
            }
        }
        *inner.fastest.lock() = Fastest { beat, voters: confirmed };
        true
    }

    /// The vote under which this replica leads and has applied an entry.
    pub(super) fn own_vote(&self) -> Option<Vote> {
        self.own_vote_unless(false, false)
    }

    /// Only mutants skip a check.
    fn own_vote_unless(&self, skips_applied: bool, skips_log: bool) -> Option<Vote> {
        let (inner, leads) = (&self.inner, Vote::new_committed);
        let term = inner.leads_term.load(std::sync::atomic::Ordering::Acquire);
        let vote = leads(term, inner.key.replica);
        let knows = term > 0 && (self.applied_term() == term || skips_applied);
        (knows && (inner.log.holds_vote(&vote) || skips_log)).then_some(vote)
    }

    /// Answers a leader that asks whether it still is one.
    pub(super) fn confirms(&self, leader: &Vote) -> Bytes {
        let holds = match is_disabled(Safeguard::ConfirmedByVote) {
            true => self.leader().is_some_and(|seen| seen.term == leader.leader_id.term),
            false => self.inner.log.holds_vote(leader),
        };
        Bytes::from_static(if holds { YES } else { NO })
    }
}
