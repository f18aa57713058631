//! A leader's operations: propose, read index, leadership transfer.

use std::sync::Arc;

use bytes::Bytes;
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::linearizable_read::Linearizer;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{Error, NodeId, Reason, ReplicaId};

use super::{Replica, StateMachine, internal};
use crate::apply::state_machine::Applied;
use crate::types::{Payload, TypeConfig};

type ReadError = RaftError<TypeConfig, LinearizableReadError<TypeConfig>>;
pub(crate) type WriteResult = openraft::raft::ClientWriteResult<TypeConfig>;

/// The outcome of a proposal that openraft cannot answer, because it waits for the disk. The next leader may commit it.
pub(crate) fn lost_in_stall() -> Error {
    Reason::Lost { detail: "the disk of the former leader stalls".to_owned() }.into()
}

impl<M: StateMachine> Replica<M> {
    /// Hands a payload to openraft; the answer comes through the receiver. An error means that it
    /// was surely not proposed.
    pub(crate) async fn submit(
        &self,
        payload: Bytes,
    ) -> Result<impl Future<Output = Option<WriteResult>> + Send + 'static + use<M>, Error> {
        let (responder, receiver) = ProgressResponder::complete_only();
        self.inner
            .raft
            .client_write_ff(Payload(payload), Some(responder))
            .await
            .map_err(|_| Reason::Stopping)?;
        Ok(async move { receiver.await.ok() })
    }

    /// The outcome of a proposal. `None` stands for a responder dropped by a stopping replica: the entry may be in a
    /// log, so it is `Unknown`.
    pub(crate) fn conclude(&self, result: Option<WriteResult>) -> Result<(u64, Applied), Error> {
        match result {
            Some(Ok(response)) => Ok((response.log_id.index, response.data)),
            // openraft says so only before it appends the entry.
            Some(Err(ClientWriteError::ForwardToLeader(_))) => Err(self.not_leader()),
            Some(Err(error)) => Err(Reason::Lost { detail: error.to_string() }.into()),
            None => Err(Reason::Lost { detail: "the replica stopped".to_owned() }.into()),
        }
    }

    /// Proposes one payload and waits until it is applied here. Only on the leader, otherwise
    /// `NotLeader`. Outcomes follow INV-5.
    pub async fn propose(&self, payload: Bytes, deadline: Instant) -> Result<Applied, Error> {
        if now() >= deadline {
            return Err(Reason::DeadlineBeforePropose.into());
        }
        let answer = self.submit(payload).await?;
        match tokio::time::timeout_at(deadline, self.unless_stalled(answer)).await {
            Ok(Some(result)) => self.conclude(result).map(|(_, applied)| applied),
            Ok(None) => Err(lost_in_stall()),
            Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }

    /// Sends the replica on `node` its entries and the commit index up to `index` without the usual delay.
    pub(crate) fn hurry(&self, node: NodeId, index: u64) {
        if node != self.inner.node {
            self.inner.context.pacing.hurry(node, index);
        }
    }

    pub(crate) fn not_leader(&self) -> Error {
        let leader = self.leader().filter(|l| l.replica != self.inner.key.replica);
        Reason::NotLeader { group: self.inner.key.group, leader: leader.map(|l| l.node) }.into()
    }

    /// openraft's read index: waits until this replica has applied an entry of its term and hears a majority, or says
    /// why it does not. Reads use `confirm`.
    pub async fn barrier(&self, deadline: Instant) -> Result<(), Error> {
        let late = || Error::from(Reason::ReadFailed { detail: "deadline passed".to_owned() });
        let asked = self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex);
        // Boxed: every confirmation would carry its size.
        let asked = Box::pin(self.unless_stalled(asked));
        let linearizer = tokio::time::timeout_at(deadline, asked).await.map_err(|_| late())?;
        let linearizer = linearizer.ok_or_else(|| self.not_leader())?;
        let linearizer: Linearizer<TypeConfig> = linearizer.map_err(|e| self.read_error(e))?;
        let left = deadline.saturating_duration_since(now());
        match linearizer.try_await_ready(&self.inner.raft, Some(left)).await {
            Ok(Ok(_ready)) => Ok(()),
            Ok(Err(_behind)) => Err(late()),
            Err(_fatal) => Err(Reason::Stopping.into()),
        }
    }

    fn read_error(&self, error: ReadError) -> Error {
        reached(Probe::BarrierLost);
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(_)) => self.not_leader(),
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(quorum)) => {
                Reason::ReadFailed { detail: quorum.to_string() }.into()
            }
            RaftError::Fatal(_) => Reason::Stopping.into(),
        }
    }

    /// Hands leadership to the most up-to-date other voter and waits until it is gone from here.
    /// Voters that answered their last heartbeat come first.
    /// Does nothing if this replica does not lead, or is the only voter.
    pub async fn hand_over(&self, deadline: Instant) -> Result<(), Error> {
        self.hand_over_to(None, deadline).await
    }

    /// Hands leadership to `target`, or the most up-to-date other voter.
    pub async fn hand_over_to(
        &self,
        target: Option<ReplicaId>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let seen = self.leader();
        if !self.is_leader() {
            return Ok(());
        }
        let is_wanted = |id| target.is_none_or(|wanted| wanted == id);
        let Some(target) = self.successor_among(is_wanted) else { return Ok(()) };
        self.end_lease();
        let raft = &self.inner.raft;
        raft.trigger().transfer_leader(target).await.map_err(internal)?;
        // This request queues behind the trigger.
        let this = Arc::downgrade(&self.inner);
        let begun = raft.external_request(move |state| {
            if let Some(inner) = this.upgrade() {
                Replica { inner }.lease_ended(state.vote_ref().leader_id.term);
            }
        });
        begun.await.map_err(internal)?;
        let changed = tokio::time::timeout_at(deadline, self.leader_changed(seen)).await;
        // If the target stays silent, openraft lets this replica campaign again.
        let voted = raft.server_metrics().borrow_watched().vote.leader_id;
        let has_campaigned =
            seen.is_some_and(|old| voted.voted_for == old.replica && voted.term > old.term);
        if changed.is_err() || has_campaigned {
            let detail = format!("{target} did not take over in time");
            return Err(Reason::ReadFailed { detail }.into());
        }
        reached(Probe::HandedOver);
        Ok(())
    }

    /// Other voters that want to lead and answer in time, and how many entries each lacks; empty unless leading.
    pub fn voters_behind(&self) -> Vec<(ReplicaId, u64)> {
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let last = seen.last_log_index.unwrap_or(0);
        let voters: Vec<ReplicaId> = seen.membership_config.voter_ids().collect();
        let progress = seen.replication.iter().flatten();
        progress
            .filter(|(id, _)| **id != self.inner.key.replica && voters.contains(id))
            .filter(|(id, _)| !self.inner.context.is_reluctant(**id))
            .filter(|(id, _)| !self.inner.context.missed_heartbeat(**id))
            // A voter that never answered is no candidate, however short the log.
            .filter_map(|(id, matched)| Some((*id, last.saturating_sub((*matched)?.index))))
            .collect()
    }

    pub(super) fn successor_among(
        &self,
        may_lead: impl Fn(ReplicaId) -> bool,
    ) -> Option<ReplicaId> {
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let voters: Vec<ReplicaId> = seen.membership_config.voter_ids().collect();
        let progress = seen.replication.as_ref()?;
        progress
            .iter()
            .filter(|(id, _)| **id != self.inner.key.replica && voters.contains(id))
            .filter(|(id, _)| may_lead(**id))
            // A transfer that is refused leaves its leader unable to propose until the next election.
            .filter(|(id, matched)| matched.is_some() && !self.inner.context.is_reluctant(**id))
            // In a group at rest the log of one that just died is as long as any.
            .max_by_key(|(id, matched)| {
                (!self.inner.context.missed_heartbeat(**id), matched.map(|id| id.index))
            })
            .map(|(id, _)| *id)
    }
}
