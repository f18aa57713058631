//! Proposes commands from any node: finds the controller's leader, forwards the command and retries.

use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind};
use raftcache_core::cluster::machine::alarms::AckAlarms;
use raftcache_core::cluster::machine::{ClusterCommand, ClusterReply, refusal};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{Error, GroupId, NodeId, Outcome, Reason, RoutingEpoch};
use raftcache_raft::replica::Replica;
use tokio::time::timeout_at;

use crate::handle::{Controller, internal};
use crate::messages::{ControlAnswer, ControlRequest, decode, encode};
use crate::timing::{ATTEMPT_TIMEOUT, ELECTION_PAUSE, RETRY_PAUSE};

/// Changes nothing at any level. Its reply proves a quorum, and has the current epoch.
pub(crate) const NO_OP: ClusterCommand = ClusterCommand::AckAlarms(AckAlarms::Ids(Vec::new()));

/// The reply to a proposal, and the leader that gave it.
pub(crate) struct Proposed<R = ClusterReply> {
    pub(crate) reply: R,
    /// The node that applied the command.
    pub(crate) leader: NodeId,
    /// An earlier attempt may have been applied too.
    pub(crate) repeated: bool,
}

impl Controller {
    /// Proposes `command`, locally or through the leader's node, and retries until `deadline`. Commands are idempotent,
    /// so an unknown outcome may be retried.
    ///
    /// # Errors
    /// `DeadlineBeforePropose` if surely nothing was proposed, `DeadlineAfterPropose` if it may have been; `Stopping`;
    /// any error that is not retryable.
    pub async fn propose(
        &self,
        command: &ClusterCommand,
        deadline: Instant,
    ) -> Result<ClusterReply, Error> {
        Ok(self.propose_to_leader(command, deadline).await?.reply)
    }

    /// Proposes `command` with the retries of `propose`. Returns the reply, and the leader that applied the command.
    pub(crate) async fn propose_to_leader(
        &self,
        command: &ClusterCommand,
        deadline: Instant,
    ) -> Result<Proposed, Error> {
        let payload = cluster_record::encode_command(command);
        let attempt = |node, until| self.propose_at(node, payload.clone(), until);
        let Proposed { reply, leader, repeated } = self.call_leader(attempt, deadline).await?;
        Ok(Proposed { reply: decode_reply(reply)?, leader, repeated })
    }

    /// Makes `attempt` at the node that most likely leads, until one succeeds. Fails as `propose` does.
    pub(crate) async fn call_leader<F: Future<Output = Result<Bytes, Error>>>(
        &self,
        attempt: impl Fn(NodeId, Instant) -> F,
        deadline: Instant,
    ) -> Result<Proposed<Bytes>, Error> {
        let mut unknown = false;
        let (began, mut turn) = (now(), 0);
        while now() < deadline {
            if self.inner.cancel.is_cancelled() {
                break;
            }
            let until = deadline.min(now() + ATTEMPT_TIMEOUT);
            let error = match self.likely_leader(turn) {
                Some(leader) => match attempt(leader, until).await {
                    Ok(reply) => return Ok(Proposed { reply, leader, repeated: unknown }),
                    Err(error) => error,
                },
                None => Error::from(Reason::NotReady),
            };
            unknown |= error.outcome() == Outcome::Unknown;
            if !error.retryable() && error.reason != Reason::DeadlineBeforePropose {
                return Err(error);
            }
            let hint = match error.reason {
                Reason::NotLeader { leader, .. } => leader.filter(|l| *l != self.node()),
                _ => None,
            };
            self.inner.leader_hint.send_replace(hint);
            turn += 1;
            // A hint is followed at once, but a circle of wrong hints must not spin.
            if hint.is_none() || turn % 3 == 0 {
                let pause =
                    if began.elapsed() < 2 * RETRY_PAUSE { ELECTION_PAUSE } else { RETRY_PAUSE };
                self.wait_for_leader(deadline.min(now() + pause)).await;
            }
        }
        Err(Error::from(if unknown {
            Reason::DeadlineAfterPropose
        } else if self.inner.cancel.is_cancelled() {
            Reason::Stopping
        } else {
            Reason::DeadlineBeforePropose
        }))
    }

    /// Waits until the local replica learns of another leader, or until `until`.
    async fn wait_for_leader(&self, until: Instant) {
        let change = async {
            match self.replica() {
                Some(replica) => {
                    replica.leader_changed(replica.leader()).await;
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.inner.cancel.cancelled() => {}
            _ = timeout_at(until, change) => {}
        }
    }

    /// The node that most likely leads.
    fn likely_leader(&self, turn: usize) -> Option<NodeId> {
        let replica = self.replica();
        if replica.as_ref().is_some_and(Replica::is_leader) {
            return Some(self.node());
        }
        let here = replica.and_then(|replica| replica.leader()).map(|leader| leader.node);
        let hint = *self.inner.leader_hint.borrow();
        hint.or(here.filter(|node| *node != self.node())).or(self.some_peer(turn))
    }

    /// One attempt at `node`, which applies the command only if it leads the controller.
    pub(crate) async fn propose_at(
        &self,
        node: NodeId,
        command: Bytes,
        until: Instant,
    ) -> Result<Bytes, Error> {
        if node != self.node() {
            return self.forward(node, FrameKind::Control, command, until).await;
        }
        match self.replica().filter(Replica::is_leader) {
            Some(replica) => self.propose_from(node, &replica, command, until).await,
            None => Err(not_leader(None)),
        }
    }

    /// Sends a `ControlRequest` to another node.
    pub(crate) async fn forward(
        &self,
        to: NodeId,
        kind: FrameKind,
        command: Bytes,
        until: Instant,
    ) -> Result<Bytes, Error> {
        let timeout_ms = millis(until.saturating_duration_since(now()));
        let request = encode(&ControlRequest { timeout_ms, command });
        let answer =
            self.call_peer(to, kind, request, until).await.map_err(|error| match error {
                transport::Error::Unreachable { .. } | transport::Error::Refused { .. } => {
                    Error::from(Reason::NotReady)
                }
                transport::Error::NoAnswer { .. } => lost(error.to_string()),
            })?;
        match decode(&answer, "control answer").map_err(|refusal| lost(refusal.to_string()))? {
            ControlAnswer::Reply(reply) => Ok(reply),
            ControlAnswer::NotLeader(leader) => Err(not_leader(leader)),
            ControlAnswer::Failed { unknown: true, detail } => Err(lost(detail)),
            ControlAnswer::Failed { unknown: false, .. } => Err(Reason::NotReady.into()),
        }
    }

    /// Proposes the command that `command_for` derives from the table, and again while the table proves outdated.
    ///
    /// # Errors
    /// Fails as `propose` does, or with `Lost` if an attempt before the failure may have been applied.
    pub(crate) async fn propose_from_table(
        &self,
        command_for: &(dyn Fn(&RoutingTable) -> ClusterCommand + Sync),
        deadline: Instant,
    ) -> Result<RoutingEpoch, Error> {
        let mut may_be_applied = false;
        let recorded = loop {
            let table = Arc::clone(&self.inner.table.borrow());
            let command = command_for(table.as_ref());
            let proposed = match self.propose_to_leader(&command, deadline).await {
                Ok(proposed) => proposed,
                Err(error) => break Err(error),
            };
            may_be_applied |= proposed.repeated;
            let ClusterReply::AlreadyDecided { epoch } = proposed.reply else {
                break epoch_of(proposed.reply);
            };
            self.wait_for_table(epoch, deadline).await?;
        };
        recorded.map_err(|error| if may_be_applied { lost(error.to_string()) } else { error })
    }

    /// Proposes `command` and returns the epoch that reflects it.
    pub(crate) async fn propose_for_epoch(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<RoutingEpoch, Error> {
        epoch_of(self.propose(&command, deadline).await?)
    }

    /// Proposes `command` and waits for the table that reflects it.
    pub(crate) async fn propose_for_table(
        &self,
        command: ClusterCommand,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        let epoch = self.propose_for_epoch(command, deadline).await?;
        self.wait_for_table(epoch, deadline).await
    }

    /// A table with every change from before this call.
    ///
    /// # Errors
    /// Fails as `propose` does, but the outcome is always `Rejected`: only a no-op is proposed.
    pub async fn current_table(&self, deadline: Instant) -> Result<Arc<RoutingTable>, Error> {
        self.propose_for_table(NO_OP, deadline).await.map_err(rejected_read)
    }

    /// Waits until this node has the table of `epoch`, or a later one.
    pub(crate) async fn wait_for_table(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> Result<Arc<RoutingTable>, Error> {
        self.saw_epoch(self.node(), epoch);
        let mut tables = self.table();
        let shown = timeout_at(deadline, tables.wait_for(|table| table.epoch >= epoch)).await;
        match shown {
            Ok(Ok(table)) => Ok(Arc::clone(&table)),
            // The command was applied, but this node does not have the resulting table.
            Ok(Err(_)) | Err(_) => Err(Reason::DeadlineAfterPropose.into()),
        }
    }
}

/// The routing epoch that reflects an applied command.
///
/// # Errors
/// If the controller refused the command.
pub(crate) fn epoch_of(reply: ClusterReply) -> Result<RoutingEpoch, Error> {
    match reply {
        ClusterReply::Done { epoch } => Ok(epoch),
        ClusterReply::Invalid { problem } => Err(refusal::error_of(&problem, "command")),
        ClusterReply::NotFormed => Err(Reason::NotReady.into()),
        other => Err(internal(format!("the controller answered {other:?}"))),
    }
}

/// A failed read has changed nothing, whatever became of its proposal (INV-5).
pub(crate) fn rejected_read(error: Error) -> Error {
    match error.outcome() {
        Outcome::Unknown => Reason::DeadlineBeforePropose.into(),
        Outcome::Rejected => error,
    }
}

pub(crate) fn decode_reply(reply: Bytes) -> Result<ClusterReply, Error> {
    cluster_record::decode_reply(reply)
        .map_err(|error| internal(format!("controller's reply: {error}")))
}

pub(crate) fn not_leader(leader: Option<NodeId>) -> Error {
    Reason::NotLeader { group: GroupId::CONTROLLER, leader }.into()
}

fn lost(detail: String) -> Error {
    Reason::Lost { detail }.into()
}
