//! What the controller asks of the node that it runs on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_core::cluster::membership::{Replacement, Step};
use raftcache_core::cluster::reconcile::StartReplica;
use raftcache_core::types::{Error, LogKey, NodeId, ReplicaId};

use super::balance::Leadership;
use crate::raft::cluster_machine::ClusterStateMachine;
use crate::raft::replica::{Replica, members};
use crate::runtime::clock::Instant;

/// Why a node could not do what the driver asked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HostError {
    /// The replica ran before and its log is gone or damaged: it must not run under this id again.
    #[error("the log of replica {0} is lost")]
    LogLost(LogKey),
    /// What the replica left cannot be read in this life of the node.
    #[error("the log or the snapshot of replica {0} cannot be read")]
    Unreadable(LogKey),
    /// Tried again later.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// What runs replicas on a node. Implemented where the node is wired.
pub trait ReplicaHost: Send + Sync + 'static {
    /// Starts a replica of a shard; done if it runs already.
    fn start_replica(&self, start: StartReplica) -> BoxFuture<'_, Result<(), HostError>>;

    /// Stops a replica and keeps its log; done if it does not run.
    fn stop_replica(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>>;

    /// Stops a replica that is placed here no more, keeps what it holds on the disk, and never starts
    /// it again; done if there is nothing of it.
    fn set_aside(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>>;

    /// Stops a replica that has moved to another node, and deletes what it holds.
    fn delete(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>> {
        self.set_aside(key)
    }

    /// Replicas of shards that run now.
    fn running(&self) -> BTreeSet<LogKey>;

    /// False while the disk lets nothing start.
    fn may_start(&self) -> bool {
        true
    }

    /// Replicas of shards that left something on the disk, running or not, and are not set aside.
    fn present(&self) -> BoxFuture<'_, Result<BTreeSet<LogKey>, HostError>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }

    /// Replicas, here and on nodes that this one leads, whose log was found shorter than
    /// what they acknowledged.
    fn found_lost(&self) -> BTreeSet<LogKey> {
        BTreeSet::new()
    }

    /// Such a replica belongs to its group no more.
    fn forget_lost(&self, _key: LogKey) {}

    /// Makes `members` the first members of the replica's group; done if it has members.
    fn initialize(
        &self,
        key: LogKey,
        members: Vec<(ReplicaId, NodeId)>,
    ) -> BoxFuture<'_, Result<(), Error>>;

    /// Does the next step of a replacement, if this replica leads its group, which may be the controller's.
    fn replace(
        &self,
        key: LogKey,
        replacement: Replacement,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Step, members::Error>>;

    /// The sets of voters in the replica's log, unless it may go on to other ones by itself.
    fn voters_found(&self, key: LogKey) -> BoxFuture<'_, Option<Vec<BTreeSet<ReplicaId>>>>;

    /// How long a leader may go on to serve that no majority hears any more.
    fn leads_on(&self) -> Duration;

    /// Groups led from here, the controller's among them.
    fn leading(&self) -> BTreeMap<LogKey, Leadership>;

    /// Hands the leadership of the replica's group to another replica.
    fn hand_over(
        &self,
        key: LogKey,
        to: ReplicaId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>>;
}

/// Runs the controller's replica on a node. Implemented where the node is wired.
pub trait ControllerHost: Send + Sync + 'static {
    /// The replica to go on with after a start: the one that ran here last, else the `founder`'s, unless that ran here
    /// before and moved away.
    fn last(&self, founder: Option<ReplicaId>) -> BoxFuture<'static, Option<ReplicaId>>;

    /// Opens its log, or begins one, and starts it; waits while the disk lets nothing run. Called
    /// again when the replica opened before has ended.
    ///
    /// # Errors
    /// What is retryable is tried again; the rest stands for a replica that must not run.
    fn open(
        &self,
        replica: ReplicaId,
    ) -> BoxFuture<'static, Result<Replica<ClusterStateMachine>, HostError>>;

    /// Waits until the replica opened last must end, because the disk under it failed.
    fn over(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// The replica opened last is about to be shut down: no frame finds it any more, and no status shows it.
    fn close(&self) {}

    /// Deletes what the replicas in `moved` left here. None of them runs, and none ever starts again.
    fn delete(&self, moved: BTreeSet<ReplicaId>) -> BoxFuture<'static, Result<(), HostError>>;
}
