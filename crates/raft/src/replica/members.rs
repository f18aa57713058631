//! A group's membership in its leader's log, and membership changes.
//!
//! A change is one entry (`append_membership`), so its outcome is plain: refused before anything was
//! written, done, or unknown. After `Unknown` the next leader's configuration says what became of it.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use openraft::alias::{CommittedLeaderIdOf, SerdeInstantOf};
use openraft::async_runtime::{Instant as _, WatchReceiver};
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;
use openraft::vote::RaftLeaderId as _;
use openraft::{EntryPayload, Membership};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::membership::{
    LeaderView, LogPosition, Members, MembershipStep, Replacement,
};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::{LogKey, Outcome, ReplicaId};

use super::{Replica, StateMachine};
use crate::safeguards::RaftSafeguards as _;
use crate::types::{LogId, StoredMembership, TypeConfig, member_nodes, replica_nodes, term_of};

/// Entries that a replica may lack when it becomes a voter: those written during its round trip.
pub(crate) const BEHIND_MAX: u64 = 256;

/// Why a membership change was not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("this replica does not lead its group")]
    NotLeader,
    /// Nothing was written: the members, or their leader, are not those that were seen, or the last
    /// change is not committed.
    #[error("not changed: {0}")]
    Refused(String),
    /// The change may still take effect. The configuration of the next leader that commits an entry of its own term
    /// decides.
    #[error("perhaps changed: {0}")]
    Unknown(String),
}

impl Error {
    /// Whether the change may have been applied (INV-5).
    pub fn outcome(&self) -> Outcome {
        match self {
            Error::NotLeader | Error::Refused(_) => Outcome::Rejected,
            Error::Unknown(_) => Outcome::Unknown,
        }
    }
}

/// The members of a group as its leader saw them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Configuration {
    /// Position of the membership entry.
    pub at: LogPosition,
    pub members: Members,
    /// That entry is committed, and one of the leader's own term: nothing older can come back.
    pub settled: bool,
    /// The ids of the entry and of the leader, as openraft compares them.
    entry: LogId,
    leader: CommittedLeaderIdOf<TypeConfig>,
}

impl<M: StateMachine> Replica<M> {
    /// The newest configuration in the log of this leader.
    ///
    /// # Errors
    /// `NotLeader`; `Refused` before the group has members.
    pub fn configuration(&self) -> Result<Configuration, Error> {
        // Also without a quorum: with both sets of voters committed it may go on to one that has its majority.
        if self.inner.leads_term.load(Ordering::Acquire) == 0 {
            return Err(Error::NotLeader);
        }
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let leader = seen.vote.leader_id.to_committed();
        let entry = (*seen.membership_config.log_id())
            .ok_or_else(|| Error::Refused("the group has no members".to_owned()))?;
        let committed = seen.local_committed.as_ref();
        Ok(Configuration {
            at: LogPosition { term: term_of(&entry), index: entry.index },
            members: members_of(&seen.membership_config),
            settled: committed.is_some_and(|id| {
                id.index >= entry.index && term_of(id) == seen.vote.leader_id.term
            }),
            entry,
            leader,
        })
    }

    /// The sets of voters in this replica's log, none if it is empty. `None` if it stops, or leads while both
    /// sets of a change are committed: it needs no election to go on to one of them. Without a quorum it cannot:
    /// openraft lets a leader append nothing after its lease.
    pub async fn voters_found(&self) -> Option<Vec<BTreeSet<ReplicaId>>> {
        if self.configuration().is_ok_and(|now| now.settled && now.members.voters.len() > 1)
            && !self.has_lost_quorum()
        {
            return None;
        }
        // Not the metrics: they are empty until the replica has begun.
        let voters = self.inner.raft.with_raft_state(|state| {
            state.membership_state.effective().membership().get_joint_config().clone()
        });
        voters.await.ok()
    }

    /// Whether this replica votes, by its own log. One that does not yet may show next to nothing.
    pub fn votes(&self) -> bool {
        let metrics = self.inner.raft.server_metrics();
        let seen = metrics.borrow_watched();
        let sets = seen.membership_config.membership().get_joint_config();
        sets.iter().any(|half| half.contains(&self.inner.key.replica))
    }

    /// Whether `replica` may become a voter: it lacks at most `BEHIND_MAX` entries, it answered within the time of a
    /// promise, and nothing was found missing on its disk. A voter that does not answer would void the lease and hold
    /// up the very entry that makes the change final.
    pub fn has_caught_up(&self, replica: ReplicaId) -> bool {
        let key = LogKey { replica, ..self.inner.key };
        if self.inner.lost.subscribe().borrow().contains_key(&key) {
            return false;
        }
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let heard =
            seen.heartbeat.as_ref().and_then(|beats| beats.get(&replica).copied().flatten());
        let lately = |at: SerdeInstantOf<TypeConfig>| {
            at.into_inner().elapsed() < self.inner.settings.promise()
        };
        let matched =
            seen.replication.as_ref().and_then(|all| all.get(&replica).copied().flatten());
        let last = seen.last_log_index.unwrap_or(0);
        heard.is_some_and(lately) && matched.is_some_and(|id| id.index + BEHIND_MAX >= last)
    }

    /// Voters and learners that have not answered for `no_quorum_after`. Empty unless this replica leads and a majority
    /// answers.
    pub fn unheard(&self) -> Vec<ReplicaId> {
        let after = self.inner.settings.no_quorum_after();
        if self.configuration().is_err() || self.quorum().age.is_none_or(|age| age >= after) {
            return Vec::new();
        }
        let metrics = self.inner.raft.metrics();
        let seen = metrics.borrow_watched();
        let answers = |at: SerdeInstantOf<TypeConfig>| at.into_inner().elapsed() < after;
        let beats = seen.heartbeat.iter().flatten();
        beats
            .filter(|(id, heard)| **id != self.inner.key.replica && !heard.is_some_and(answers))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Appends `members`, if the configuration is still the one that was `seen` and its leader still
    /// leads; comes back when it is committed and applied.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn change_members(
        &self,
        seen: &Configuration,
        members: &Members,
        deadline: Instant,
    ) -> Result<(), Error> {
        let nodes = replica_nodes(members.nodes.iter().map(|(id, node)| (*id, *node)));
        let mut voters = members.voters.clone();
        if is_disabled(Safeguard::NewMajority)
            && let [_, new] = &mut voters[..]
        {
            new.retain(|id| *id == self.inner.key.replica);
        }
        let next =
            Membership::new(voters, nodes).map_err(|error| Error::Refused(error.to_string()))?;
        let conditions = [
            Precondition::LastMembershipLogId { last_membership_log_id: Some(seen.entry) },
            Precondition::CommittedLeaderId { committed_leader_id: seen.leader },
        ];
        let left = deadline.saturating_duration_since(now());
        let change = self.inner.raft.append_membership(next, EntryPayload::Blank, conditions);
        let Ok(result) = tokio::time::timeout(left, change).await else {
            return Err(Error::Unknown("the deadline passed".to_owned()));
        };
        result.map(|_| ()).map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Error::NotLeader,
            RaftError::APIError(
                refused @ (ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(_)),
            ) => Error::Refused(refused.to_string()),
            unknown @ (RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))
            | RaftError::Fatal(_)) => Error::Unknown(unknown.to_string()),
        })
    }

    /// Does the next step of a replacement, if this replica leads. Returns the step taken, or the reason to wait. After
    /// any error the next call starts from the current membership. Safe to call from several places at once.
    ///
    /// # Errors
    /// See `Error`.
    pub async fn replace(
        &self,
        replacement: &Replacement,
        deadline: Instant,
    ) -> Result<MembershipStep, Error> {
        let seen = self.configuration()?;
        let joins = || replacement.joins.iter().map(|joins| joins.replica);
        let stays = |id: &ReplicaId| seen.members.is_voter(*id) && !replacement.leaves.contains(id);
        let mut unheard = self.unheard();
        unheard.retain(stays);
        let others = seen.members.nodes.keys().copied().filter(|id| *id != self.inner.key.replica);
        let caught_up = match replacement.joins.is_empty() {
            true => others.filter(stays).all(|id| self.has_caught_up(id)),
            false => joins().all(|id| self.has_caught_up(id)),
        };
        // Two replicas that both leave must not pass the leadership back and forth.
        let successor = self.successor_among(|id| match replacement.take_back {
            true => joins().all(|joins| joins != id),
            false => stays(&id),
        });
        let no_successor = successor.is_none();
        let step = replacement.next(&LeaderView {
            members: &seen.members,
            committed: seen.settled,
            leader: self.inner.key.replica,
            term: seen.leader.term,
            caught_up,
            all_answer: unheard.is_empty(),
            only_joiner_would_lead: no_successor
                && joins().any(|joins| !self.inner.context.is_reluctant(joins)),
        });
        match &step {
            MembershipStep::Append(members) => {
                self.change_members(&seen, members, deadline).await?;
                reached(match members.voters.len() {
                    1 if members.voters == seen.members.voters => Probe::LearnerAdded,
                    1 => Probe::VotersChanged,
                    _ => Probe::VotersJoint,
                });
            }
            MembershipStep::HandOver if no_successor => {
                return Ok(MembershipStep::Wait("a voter that wants to lead"));
            }
            MembershipStep::HandOver => {
                let handed = self.hand_over_to(successor, deadline).await;
                handed.map_err(|error| Error::Refused(error.to_string()))?;
            }
            // The members that were seen are those of the group only if this replica led it then.
            MembershipStep::Done { .. } => {
                let led = self.confirm(deadline).await;
                led.map_err(|error| Error::Refused(error.to_string()))?;
                // A change that was given up may have come after all. Unlike the metrics, this call queues behind it.
                let newest = self
                    .inner
                    .raft
                    .with_raft_state(|state| *state.membership_state.effective().log_id());
                let newest = tokio::time::timeout_at(deadline, newest).await;
                if !matches!(newest, Ok(Ok(Some(entry))) if entry == seen.entry) {
                    return Err(Error::Refused("the members changed meanwhile".to_owned()));
                }
            }
            MembershipStep::Wait(_) | MembershipStep::Confirm { .. } => {}
        }
        Ok(step)
    }
}

fn members_of(stored: &StoredMembership) -> Members {
    Members {
        voters: stored.membership().get_joint_config().clone(),
        nodes: member_nodes(stored.membership()),
    }
}
