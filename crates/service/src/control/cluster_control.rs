//! The service's interface to the controller, which is a higher layer. Cluster state is read from the routing table.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use raftcache_base::auth::{KnownUsers, UserChange};
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::follow_config::FollowOrder;
use raftcache_core::cluster::machine::alarms::{AckAlarms, Alarm};
use raftcache_core::cluster::machine::{LoadScript, Order};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::libraries::LibraryEdit;
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{Error, NodeId, ReplicaId, RoutingEpoch, ShardId};

use crate::control::source_dialer::SourceDialer;
use crate::control::survivor_cache::Survivor;

/// The controller's answer to a look-up of a script.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptLookup {
    /// The answer reflects every flush up to this routing epoch.
    pub epoch: RoutingEpoch,
    pub source: Option<ScriptSource>,
}

/// The state of the controller that a backup saves.
#[derive(Debug)]
pub struct ControllerContents {
    pub table: Arc<RoutingTable>,
    /// Oldest first; `None` on a node without a replica of the controller.
    pub scripts: Option<Vec<Bytes>>,
}

/// Calls that the controller or the node's host carries out.
pub trait ClusterControl: Send + Sync + 'static {
    /// Acknowledges alarms; returns those that are still active.
    ///
    /// # Errors
    /// `InvalidArgument` for an unknown alarm; any error of the controller's group.
    fn acknowledge(
        &self,
        which: AckAlarms,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Alarm>, Error>>;

    /// Carries out an operator's order; returns the resulting routing table.
    ///
    /// # Errors
    /// `InvalidArgument` for an impossible order; any error of the controller's group.
    fn order(
        &self,
        order: Order,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>>;

    /// Forces a new controller on this node, because the disks of the nodes in `gone` are lost; returns its table.
    ///
    /// # Errors
    /// `InvalidArgument` if the controller needs no recovery, or cannot be recovered this way.
    fn recover(
        &self,
        gone: BTreeSet<NodeId>,
        accept_data_loss: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>>;

    /// Raises the cluster to the highest level of this build; returns the resulting routing table.
    ///
    /// # Errors
    /// `InvalidArgument` if a node has an older build; `UpgradeWaits`; any error of the controller's group.
    fn finish_upgrade(
        &self,
        defaults: Option<Choices>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>>;

    /// Reports replicas of any node as lost for good; returns the resulting routing table.
    ///
    /// # Errors
    /// Any error of the controller's group.
    fn report_lost(
        &self,
        replicas: Vec<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>>;

    /// Loads a replica of the shard that was set aside on this node, by default the latest.
    ///
    /// # Errors
    /// `InvalidArgument` if there is none; `ResourceExhausted` while another one is loaded.
    fn survivor(
        &self,
        shard: ShardId,
        replica: Option<ReplicaId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Survivor, Error>>;

    /// Stores a script; returns the routing epoch at which it was stored.
    ///
    /// # Errors
    /// Any error of the controller's group.
    fn load_script(
        &self,
        load: LoadScript,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<RoutingEpoch, Error>>;

    /// Reads a stored script, linearizably.
    ///
    /// # Errors
    /// `ReadFailed` if the controller does not answer in time.
    fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ScriptLookup, Error>>;

    /// Reads the settings and scripts linearizably, on the controller's leader. With `stale_ok`, any node answers.
    fn contents(
        &self,
        stale_ok: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ControllerContents, Error>>;

    /// Drops all stored scripts; returns once this node's routing table shows that.
    ///
    /// # Errors
    /// Any error of the controller's group.
    fn flush_scripts(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>>;

    /// A routing table with every change from before this call. Each error is `Rejected`.
    fn current_table(&self, deadline: Instant) -> BoxFuture<'_, Result<Arc<RoutingTable>, Error>>;

    /// Returns the epoch of the edit; `None` if the libraries or the cluster's role had changed, and it was not applied.
    fn edit_libraries(
        &self,
        edit: LibraryEdit,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<RoutingEpoch>, Error>>;

    /// Changes the cluster's role as a follower. Returns once every shard has logged the change.
    fn change_follow(
        &self,
        order: FollowOrder,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>>;

    /// The stored credentials for the source, if the cluster's role still has this epoch.
    fn follow_secret(
        &self,
        epoch: RoutingEpoch,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Bytes, Error>>;

    /// This node's way to other clusters.
    fn dialer(&self) -> Result<&dyn SourceDialer, Error>;

    /// The users of this node.
    fn users(&self) -> Arc<KnownUsers>;

    /// Changes the cluster's users, and returns how many were set or removed. See `AccessControl::change_users`.
    fn change_users(
        &self,
        change: UserChange,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<usize, Error>>;
}
