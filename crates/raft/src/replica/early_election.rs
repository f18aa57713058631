//! Elects before the time-out if the leader's node refuses connections (docs/adr/0004-reads-and-elections.md).
//!
//! A refusal only decides when to elect. Leases stay sound if the leader lives, because the candidate and each voter
//! first stop promising, and then wait for the end of what they have promised.
//!
//! A reset or a late hello is no refusal, because healthy, busy nodes cause both. The poll replaces Pre-Vote, which
//! openraft refuses so soon after an append. A voter that has just restarted cannot help, and a silent one delays the
//! poll by one heartbeat. The candidate starts a transfer to itself, whose votes bypass openraft's own promise.
//!
//! These rules protect the lease instead. Each is named after its mutant.
//!
//! | rule | meaning |
//! | --- | --- |
//! | `LeaseByPromise` | An acknowledgement prolongs the lease only by the promise that it reports. |
//! | `PromisesStop` | A replica that joins an early election promises the old leader nothing more. |
//! | `CandidateKeepsPromise` | The candidate then waits for the end of its promise. |
//! | `VoterKeepsPromise` | Each voter does the same. |
//! | `EarlyVotesMarked` | The vote request has its own frame kind, so that no voter mistakes it for a real transfer. |
//! | `RestartGuard` | A restarted replica has forgotten its promise, and does not vote for at least 1 s. |

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{Level, NodeId, ReplicaId};
use tokio::time::{sleep, sleep_until};

use super::{Inner, Replica, StateMachine};
use crate::election::suspicion::{PollAnswer, Stance, should_campaign};
use crate::formats::frame_codec::{addressed, encode};
use crate::log::entry_codec::encode_vote;
use crate::messages::RequestVote;
use crate::metrics::RaftMetrics;
use crate::safeguards::RaftSafeguards as _;
use crate::types::Vote;

/// Pauses between polls. The voters' redials are a few milliseconds apart.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(16));

/// The last append that a follower accepted from a leader that states its promises.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastAppend {
    pub(super) vote: Vote,
    pub(super) node: NodeId,
    pub(super) arrived: Instant,
}

/// Reacts to refused redials until the replica is dropped.
pub(super) async fn watch_refusals<M: StateMachine>(this: Weak<Inner<M>>) {
    let refused = this.upgrade().map(|inner| inner.context.transport.refused_redials());
    let Some(mut refused) = refused else { return };
    while refused.changed().await.is_ok()
        && let Some(inner) = this.upgrade()
    {
        Replica { inner }.replace_suspected_leader().await;
    }
}

impl<M: StateMachine> Inner<M> {
    /// From the floor on, this replica's appends state the promise that they want. Only such a leader is suspected.
    pub(super) fn enable_early_elections(&self) {
        let is_stated = &self.context.lease_demand.is_stated;
        let level =
            || self.machine.figure(|state| state.machine.level(), |summary, _| summary.level);
        if !is_stated.load(Ordering::Relaxed) && level() >= Level::FLOOR {
            is_stated.store(true, Ordering::Relaxed);
        }
    }
}

impl<M: StateMachine> Replica<M> {
    /// The leader, if its node has refused a redial lately, and has sent no append since.
    fn suspected_leader(&self) -> Option<LastAppend> {
        let inner = &self.inner;
        let last = (*inner.last_append.lock())?;
        let refused_at = *inner.context.transport.refused_redials().borrow().get(&last.node)?;
        let is_recent = refused_at.elapsed() < inner.settings.election_min;
        (is_recent && refused_at >= last.arrived).then_some(last)
    }

    /// Whether this follower could replace its leader without a timer: it may vote, the leader allows early elections,
    /// no promise is left, and log time has arrived.
    #[cfg(any(test, feature = "testing"))]
    pub fn can_succeed_early(&self) -> bool {
        let last = *self.inner.last_append.lock();
        let promised_until = self.inner.context.promises.lock().until();
        last.is_some_and(|last| self.inner.log.holds_vote(&last.vote))
            && self.may_vote()
            && promised_until <= now()
            && self.clock().estimate_us().is_some()
    }

    fn may_vote(&self) -> bool {
        !self.in_restart_guard() && !self.is_shortened() && self.votes()
    }

    /// This replica's answer to a poll about `leader`.
    pub(super) fn poll_answer(&self, leader: &Vote) -> PollAnswer {
        let (log, next_term) = (&self.inner.log, leader.leader_id.term.saturating_add(1));
        let may_vote = self.may_vote();
        let has_joined = self.inner.context.promises.lock().has_joined(next_term);
        let stance = if has_joined || log.votes_above(leader) {
            Stance::Elects
        } else if may_vote && self.suspected_leader().is_some_and(|last| last.vote == *leader) {
            Stance::Suspects
        } else {
            Stance::Trusts
        };
        let committed = log.committed().map_or(0, |id| id.index);
        let may_lead = may_vote && !self.is_reluctant() && !self.replays(committed);
        PollAnswer { stance, may_lead, last: log.last_id() }
    }

    /// Polls the voters while this replica suspects its leader. Campaigns at most once a term.
    async fn replace_suspected_leader(&self) {
        let (began, mut backoff) = (now(), POLL_BACKOFF);
        while let Some(leader) = self.suspected_leader()
            && self.poll_answer(&leader.vote).stance == Stance::Suspects
        {
            let is_patient = began.elapsed() < self.inner.settings.heartbeat;
            let (own, answers) = (self.inner.key.replica, self.poll_voters(&leader.vote).await);
            if self.clock().with_voters(|halves| should_campaign(own, halves, &answers, is_patient))
            {
                return self.campaign_early(leader).await;
            }
            sleep(backoff.pause()).await;
        }
    }

    /// The answers that arrive within a heartbeat, and this replica's own.
    async fn poll_voters(&self, leader: &Vote) -> Vec<(ReplicaId, PollAnswer)> {
        let (inner, until) = (&self.inner, now() + self.inner.settings.heartbeat);
        let (own, transport) = (inner.key.replica, &inner.context.transport);
        let members = Arc::clone(&inner.raft.server_metrics().borrow_watched().membership_config);
        let mut calls = Vec::new();
        for id in members.voter_ids().filter(|id| ![own, leader.leader_id.voted_for].contains(id)) {
            let Some(at) = members.membership().get_node(&id) else { continue };
            let frame = addressed(id, &encode_vote(leader));
            let call = transport.call(at.node, inner.key.group, FrameKind::Suspicion, frame, until);
            // A voter without a valid answer supports nobody.
            calls.push(async move { Some((id, PollAnswer::decode(call.await.ok()?).ok()?)) });
        }
        let answers = join_all(calls).await;
        answers.into_iter().flatten().chain([(own, self.poll_answer(leader))]).collect()
    }

    async fn campaign_early(&self, leader: LastAppend) {
        let (inner, term) = (&self.inner, leader.vote.leader_id.term.saturating_add(1));
        self.outwait_promises(term, Safeguard::CandidateKeepsPromise).await;
        // openraft has no other way past its own lease. It ignores the request if the vote has changed. The request
        // names no log id, so openraft never drops that lease without campaigning.
        let request = TransferLeaderRequest::new(leader.vote, inner.key.replica, None);
        match inner.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {
                reached(Probe::EarlyElection);
                let (group, labels) = inner.metrics.of::<RaftMetrics>().group(inner.key.group);
                group.early_elections.with_label_values(&labels).inc();
                tracing::info!(replica = %inner.key, peer = leader.node.0, term, "the leader refuses connections; campaigning");
            }
            outcome => tracing::debug!(replica = %inner.key, ?outcome, "no early election"),
        }
    }

    pub(super) async fn vote_early(&self, request: RequestVote) -> Result<Bytes, PeerRefusal> {
        self.outwait_promises(request.vote.leader_id.term, Safeguard::VoterKeepsPromise).await;
        self.vote(request).await.map(|answer| encode(&answer))
    }

    /// Afterwards no leader before `term` has a promise of this replica, or gets one.
    async fn outwait_promises(&self, term: u64, safeguard: Safeguard) {
        let until = self.inner.context.promises.lock().join_early_election(term);
        if now() < until && !is_disabled(safeguard) {
            sleep_until(until).await;
        }
    }

    /// Makes the promise for an accepted append, and returns its length. It never exceeds the time for which openraft
    /// refuses ordinary votes.
    pub(super) fn grant_promise(&self, append: LastAppend, wanted_ms: Option<u32>) -> u32 {
        let inner = &self.inner;
        if wanted_ms.is_some() {
            let mut last = inner.last_append.lock();
            // Appends can finish out of order.
            *last = last.filter(|last| last.arrived > append.arrived).or(Some(append));
        }
        let longest_ms = u32::try_from(inner.settings.promise().as_millis()).unwrap_or(u32::MAX);
        let promise_ms = wanted_ms.map_or(longest_ms, |wanted_ms| wanted_ms.min(longest_ms));
        let until = append.arrived + Duration::from_millis(promise_ms.into());
        let term = append.vote.leader_id.term;
        if promise_ms > 0 && inner.context.promises.lock().grant(term, until) {
            promise_ms
        } else {
            0
        }
    }
}
