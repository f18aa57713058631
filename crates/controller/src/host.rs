//! The interfaces through which the controller runs replicas on its node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::membership::{MembershipStep, Replacement};
use raftcache_core::cluster::reconcile::StartReplica;
use raftcache_core::types::{Error, LogKey, NodeId, ReplicaId};
use raftcache_raft::controller_group::ControllerGroup;
use raftcache_raft::replica::members;
use raftcache_service::hot_keys::HotView;

use crate::leaders::balance::Leadership;

/// Why a node could not do what the driver asked.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HostError {
    /// The replica ran before and its log is gone or damaged: it must not run under this id again.
    #[error("the log of replica {0} is lost")]
    LogLost(LogKey),
    /// The replica's log or snapshot cannot be read in this incarnation of the node.
    #[error("the log or the snapshot of replica {0} cannot be read")]
    Unreadable(LogKey),
    /// The caller retries later.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// Runs shard replicas on a node. Implemented in `node`.
pub trait ReplicaHost: Send + Sync + 'static {
    /// Starts a shard replica. Does nothing if it already runs.
    fn start_replica(&self, start: StartReplica) -> BoxFuture<'_, Result<(), HostError>>;

    /// How many replicas may start side by side. At least 1.
    fn parallel_starts(&self) -> usize;

    /// Stops a replica and keeps its log. Does nothing if it does not run.
    fn stop_replica(&self, key: LogKey) -> BoxFuture<'_, ()>;

    /// Stops a replica that is no longer placed here, keeps its data on disk, and never starts it again. Does nothing
    /// if the node has no trace of it.
    fn set_aside(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>>;

    /// Stops a replica that has moved to another node, and deletes its data.
    fn delete(&self, key: LogKey) -> BoxFuture<'_, Result<(), HostError>> {
        self.set_aside(key)
    }

    /// Replicas of shards that run now.
    fn running(&self) -> BTreeSet<LogKey>;

    /// False while the state of the disk prevents starting replicas.
    fn may_start(&self) -> bool {
        true
    }

    /// True while the replica must not start, because an entry of its log would kill the node.
    fn is_held(&self, _key: LogKey) -> bool {
        false
    }

    /// Shard replicas with data on disk, running or not, that are not set aside.
    fn present(&self) -> BoxFuture<'_, Result<BTreeSet<LogKey>, HostError>> {
        Box::pin(std::future::ready(Ok(BTreeSet::new())))
    }

    /// Replicas whose log is shorter than they acknowledged: local ones, and followers in groups that this node leads.
    fn found_lost(&self) -> BTreeSet<LogKey> {
        BTreeSet::new()
    }

    /// Removes a replica from `found_lost` once it has left its group.
    fn forget_lost(&self, _key: LogKey) {}

    /// Makes `members` the first members of the replica's group. Does nothing if the group has members.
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
    ) -> BoxFuture<'_, Result<MembershipStep, members::Error>>;

    /// The voter sets in the replica's log. `None` if the replica may still change them by itself.
    fn voters_found(&self, key: LogKey) -> BoxFuture<'_, Option<Vec<BTreeSet<ReplicaId>>>>;

    /// How long a leader may keep serving after it lost contact with a majority.
    fn stale_leader_max(&self) -> Duration;

    /// Groups led from here, the controller's among them.
    fn leading(&self) -> BTreeMap<LogKey, Leadership>;

    /// The node that Sentinels and load balancers send their clients to. `None` also if the cluster has neither.
    fn master(&self) -> Option<NodeId> {
        None
    }

    /// The recent load of all nodes.
    fn hot_view(&self) -> Arc<HotView> {
        Arc::default()
    }

    /// Transfers the leadership of the replica's group to another replica.
    fn hand_over(
        &self,
        key: LogKey,
        to: ReplicaId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>>;
}

/// Runs the controller's replica on a node. Implemented in `node`.
pub trait ControllerHost: Send + Sync + 'static {
    /// The replica to resume after a start: the one that ran here last, else `founder`, unless that one ran here and
    /// moved away.
    fn last_replica(&self, founder: Option<ReplicaId>) -> BoxFuture<'_, Option<ReplicaId>>;

    /// Opens or creates the replica's log and starts the replica. Waits while the disk is unusable. Called again after
    /// the previous replica has ended.
    ///
    /// # Errors
    /// The caller retries a retryable error. Any other error means that the replica must not run.
    fn open(&self, replica: ReplicaId) -> BoxFuture<'_, Result<ControllerGroup, HostError>>;

    /// Waits until the replica opened last must end, because the disk under it failed.
    fn disk_failed(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Unregisters the replica opened last before its shutdown: frames no longer reach it, and the status omits it.
    fn close(&self) {}

    /// Deletes the local data of the replicas in `moved`. None of them runs, and none ever starts again.
    fn delete(&self, moved: BTreeSet<ReplicaId>) -> BoxFuture<'_, Result<(), HostError>>;
}
