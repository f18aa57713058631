//! Serves the Raft frames of peers, behind the restart guard and the check of the digest.

use std::time::Duration;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task;
use raftcache_base::transport::{FrameKind, PeerRefusal};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{NodeId, ReplicaId, wire};

use super::early_election::LastAppend;
use super::members::BEHIND_MAX;
use super::{Replica, StateMachine};
use crate::formats::frame_codec::{
    AnswerExtras, decode, decode_append, encode, encode_append_response,
};
use crate::formats::stored_formats::check_entry;
use crate::log::compactor;
use crate::log::entry_codec::decode_vote;
use crate::messages::{AppendResponse, RequestVote};
use crate::metrics::RaftMetrics;
use crate::replication::applied_by_all;
use crate::replication::digests::Mismatch;
use crate::safeguards::RaftSafeguards as _;
use crate::types::{TypeConfig, first_log_id, term_of};

impl<M: StateMachine> Replica<M> {
    /// Serves a Raft frame (append, vote, pre-vote, poll, transfer, confirmation, snapshot) of a peer.
    pub async fn handle(
        &self,
        from: NodeId,
        kind: FrameKind,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        let raft = &self.inner.raft;
        let payload = take_target(payload, self.inner.key.replica)?;
        if kind == FrameKind::Append {
            if self.is_slow() {
                return Box::pin(self.handle_append_in_time(from, payload)).await;
            }
            return self.handle_append(from, payload).await;
        }
        self.check_not_shortened()?;
        match kind {
            FrameKind::Vote | FrameKind::PreVote => {
                self.check_guard()?;
                let is_pre = kind == FrameKind::PreVote;
                let mut request =
                    self.asked_for_vote(&payload, if is_pre { "pre-vote" } else { "vote" })?;
                let theirs = request.last_log_id;
                if !is_pre && theirs == Some(first_log_id()) {
                    request = Box::pin(self.learn_members(&payload)).await?;
                }
                let answer = match is_pre {
                    true => raft
                        .pre_vote(VoteRequest::new(request.vote, theirs))
                        .await
                        .map_err(refuse)?,
                    false => Box::pin(self.vote(request)).await?,
                };
                self.answered_candidate(theirs, answer.last_log_id);
                Ok(encode(&answer))
            }
            FrameKind::Suspicion => decode_vote(payload)
                .map(|leader| self.poll_answer(&leader).encode())
                .map_err(refuse),
            FrameKind::EarlyVote => {
                self.check_guard()?;
                Box::pin(self.vote_early(self.asked_for_vote(&payload, "early vote")?)).await
            }
            FrameKind::TransferLeader => {
                self.check_guard()?;
                self.check_transfer(&payload)?;
                let request = decode(&payload, "transfer").map_err(refuse)?;
                let answer = raft.handle_transfer_leader(request).await;
                answer.map(|answer| encode(&answer)).map_err(refuse)
            }
            FrameKind::Confirm => {
                decode_vote(payload).map(|vote| self.confirms(&vote)).map_err(refuse)
            }
            FrameKind::Applied => Ok(applied_by_all::answer(&self.inner.context)),
            // Boxed: every frame would carry its size.
            FrameKind::Snapshot => {
                Box::pin(self.inner.receiver.handle(raft, &self.inner.cancel, payload)).await
            }
            other => Err(PeerRefusal(format!("{other:?} is not a Raft frame"))),
        }
    }

    /// Lets openraft decide on a vote.
    ///
    /// openraft waives a lease only if the request names its leader, and a frame names none. This replica's own leader
    /// is safe to name, because a term has one leader. It is the one that handed over, or an older one whose lease has
    /// ended. A newer leader's vote exceeds the candidate's, so openraft refuses the request anyway.
    pub(super) async fn vote(
        &self,
        request: RequestVote,
    ) -> Result<VoteResponse<TypeConfig>, PeerRefusal> {
        let raft = &self.inner.raft;
        let mut asked = VoteRequest::new(request.vote, request.last_log_id);
        if request.leadership_transfer {
            let own = raft.with_raft_state(|state| *state.vote_ref()).await.map_err(refuse)?;
            asked.leadership_transfer_from = Some(own);
        }
        raft.vote(asked).await.map_err(refuse)
    }

    fn asked_for_vote(
        &self,
        payload: &Bytes,
        what: &'static str,
    ) -> Result<RequestVote, PeerRefusal> {
        let request: RequestVote = decode(payload, what).map_err(refuse)?;
        self.inner.context.quorum.on_voter_contact(request.vote.leader_id.voted_for);
        Ok(request)
    }

    /// After a restart a replica neither votes nor campaigns for a while (`RaftSettings::restart_guard`).
    fn check_guard(&self) -> Result<(), PeerRefusal> {
        if self.in_restart_guard() {
            return Err(refuse("restarted a moment ago, and does not vote yet"));
        }
        Ok(())
    }

    /// A follower whose snapshots do not keep up takes no more entries; heartbeats pass, so that it
    /// does not campaign. Its leader tries again, and sends a snapshot when it has purged (INV-8).
    ///
    /// A log of which nothing is committed takes entries all the same: no snapshot shortens it, and only an entry of a
    /// new leader commits or replaces its entries (Ongaro 2014, section 3.6.2). The leaders' own bound holds for it.
    fn check_log_bound(&self) -> Result<(), PeerRefusal> {
        let log = &self.inner.log;
        let (held, bytes_max) = (log.bytes(), compactor::FOLLOWER_BUDGETS * self.log_budget());
        let can_shrink = || {
            log.committed().is_some_and(|id| id.index > log.purged_index())
                || is_disabled(Safeguard::UncommittedLog)
        };
        if log.exceeds_memory(compactor::FOLLOWER_BUDGETS) && can_shrink() {
            return Err(PeerRefusal("the log fills its memory: the disk lags".to_owned()));
        }
        if held < bytes_max || !can_shrink() {
            return Ok(());
        }
        Err(PeerRefusal(format!("the log holds {held} bytes, the bound is {bytes_max}")))
    }

    /// Gives an append up once its leader has. Appends that wait for a hung disk would fill the peer's connection, and
    /// block its other frames.
    async fn handle_append_in_time(
        &self,
        from: NodeId,
        payload: Bytes,
    ) -> Result<Bytes, PeerRefusal> {
        let limit = self.inner.settings.no_quorum_after();
        let answer = tokio::time::timeout(limit, self.handle_append(from, payload)).await;
        answer.map_err(|_| refuse("the disk stalls"))?
    }

    async fn handle_append(&self, from: NodeId, payload: Bytes) -> Result<Bytes, PeerRefusal> {
        let inner = &self.inner;
        let (began, arrived) = (now(), inner.freshness.arrived());
        let arrived_us = inner.context.clock.boot_us();
        let (request, extras) = decode_append(payload).map_err(refuse)?;
        check_commit_term(&request)?;
        request.entries.iter().try_for_each(check_entry::<M>).map_err(refuse)?;
        if self.lacks(&request.vote, extras.acknowledged) {
            // Beside the flag the answer counts for nothing.
            let clock = inner.freshness.clock();
            let (reluctant, shortened) = (true, true);
            let answer = AnswerExtras { clock, reluctant, shortened, ..AnswerExtras::default() };
            return Ok(encode_append_response(&AppendResponse::Conflict, answer));
        }
        if self.is_stalled() {
            // INV-8: openraft's queue would keep each retry, with its entries.
            return Err(refuse("the disk stalls"));
        }
        if !request.entries.is_empty() {
            self.check_log_bound()?;
        }
        let leader = request.vote.leader_id;
        let append = LastAppend { vote: request.vote, node: from, arrived: began };
        let (term, committed) = (leader.term, request.leader_commit.map_or(0, |id| id.index));
        // openraft answers a heartbeat before earlier entries are flushed. A follower whose disk hangs would then count
        // as healthy, and could be chosen as the next leader.
        let flushes = (request.entries.is_empty() && inner.log.is_durable())
            .then(|| inner.log.earlier_flushes());
        let response =
            AppendResponse::from(inner.raft.append_entries(request).await.map_err(refuse)?);
        if let Some(flushes) = flushes.filter(|_| response.is_success()) {
            let flushed = Box::pin(inner.cancel.run_until_cancelled(flushes)).await;
            flushed.ok_or_else(|| refuse("the replica has stopped"))?;
        }
        let is_led = !matches!(response, AppendResponse::HigherVote(_));
        if is_led && let Some(log_time) = extras.log_time {
            inner.context.clock.on_leader_log_time(
                term,
                log_time,
                arrived_us,
                inner.freshness.echoed_us(extras.echo),
            );
        }
        if response.is_success() {
            self.on_leader_contact();
            let acked_ago = Some(extras.quorum_age_ms).filter(|age_ms| *age_ms != u64::MAX);
            inner
                .context
                .quorum
                .on_leader_contact(leader.term, acked_ago.map(Duration::from_millis));
            inner.context.quorum.on_voter_contact(leader.voted_for);
            let applied = self.applied_index();
            inner.freshness.on_append(term, arrived, &extras, applied);
            if let Some((index, digest)) = extras.checkpoint
                && let Some(mismatch) = inner.digests.check(index, digest)
            {
                return Err(self.diverged(mismatch));
            }
        }
        // A replica in its restart guard would refuse a transfer as well.
        let reluctant = self.is_reluctant() || self.in_restart_guard() || self.replays(committed);
        let clock = inner.freshness.clock();
        let estimate_us = inner.context.clock.estimate_us();
        let promise_ms = if is_led { self.grant_promise(append, extras.promise_ms) } else { 0 };
        let answer = AnswerExtras { clock, estimate_us, promise_ms, reluctant, shortened: false };
        Ok(encode_append_response(&response, answer))
    }

    /// True while much of the log up to `committed` is not applied. A new replica takes a long log far faster than it
    /// applies it, and a leader answers nobody before it has applied everything. Also true until a new voter has sorted its keys.
    pub(super) fn replays(&self, committed: u64) -> bool {
        let applied = self.applied_index();
        committed.min(self.inner.log.last_index()).saturating_sub(applied) > BEHIND_MAX
            // A learner sorts only after its promotion, which must not wait for that.
            || (self.inner.machine.has_long_sort_ahead() && self.votes())
    }

    /// INV-3 is broken: stop this replica rather than serve state that differs from the leader's.
    fn diverged(&self, mismatch: Mismatch) -> PeerRefusal {
        let key = self.inner.key;
        if !self.inner.cancel.is_cancelled() {
            self.inner.metrics.of::<RaftMetrics>().digest_mismatches.inc();
            tracing::error!(replica = %key, ?mismatch, "replica differs from its leader; stopping it");
            self.inner.cancel.cancel();
            let raft = self.inner.raft.clone();
            task::spawn("stop diverged replica", async move {
                if let Err(error) = raft.shutdown().await {
                    tracing::error!(replica = %key, %error, "diverged replica did not stop cleanly");
                }
            });
        }
        PeerRefusal(format!("replica {key} differs from its leader at index {}", mismatch.index))
    }
}

/// A deposed leader of a release up to level 3 can send its old vote with its successor's commit index (openraft
/// #2245). That index says nothing about the old leader's entries (INV-1, INV-3).
fn check_commit_term(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), PeerRefusal> {
    let term = request.vote.leader_id.term;
    match request.leader_commit {
        Some(commit) if term_of(&commit) > term && !is_disabled(Safeguard::CommitTerm) => {
            Err(PeerRefusal(format!("the commit {commit} is beyond its leader's term {term}")))
        }
        _ => Ok(()),
    }
}

/// Checks that a frame is for this replica, not for another one of the group that lived here.
fn take_target(mut payload: Bytes, own: ReplicaId) -> Result<Bytes, PeerRefusal> {
    let target = wire::get_u64(&mut payload, "target replica").map_err(refuse)?;
    if target != own.0 && !is_disabled(Safeguard::TargetReplica) {
        return Err(PeerRefusal(format!("{} does not run here, {own} does", ReplicaId(target))));
    }
    Ok(payload)
}

pub(super) fn refuse(error: impl std::fmt::Display) -> PeerRefusal {
    PeerRefusal(error.to_string())
}
