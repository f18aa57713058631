//! The service's interface for front ends.

pub(crate) mod eviction_forecast;

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use raftcache_admin_model::NodeStatus;
use raftcache_base::auth::{Authenticator, UserChange};
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace::Tracer;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::table::{LinearizableReads, RoutingTable};
use raftcache_core::redis::blocking_command::BlockingCommand;
use raftcache_core::types::libraries::{self, Libraries, LibraryChange};
use raftcache_core::types::script::{BusyFunction, ScriptSha, ScriptSource};
use raftcache_core::types::{
    Error, Level, NodeId, Reason, RequestId, RequestLimits, ShardId, Slot,
};

use self::eviction_forecast::EvictionChanged;
use crate::admission::Permit;
use crate::admission::batch_queue::BatchQueue;
use crate::admission::shedder::Shedder;
use crate::blocking::{WaitOptions, Waiter, Waiters};
use crate::feed::{FeedWatch, WatchOptions};
use crate::key_census::KeyStatistics;
use crate::replica_counts::ReplicaCounter;
use crate::request::{Request, Response};
use crate::routing::busy_shards::BusyShards;

/// The data path: the one entry of all front ends, which hold no semantics. Operators' calls are in
/// [`Admin`](crate::Admin).
///
/// Front ends hold it as a trait object, so that they and the service each compile once, in their own crate.
pub trait Execute:
    ClusterView + AccessControl + Messaging + Scripting + LibraryStore + Configure + 'static
{
    /// Runs one operation to its end or its deadline.
    fn execute(&self, request: Request) -> BoxFuture<'_, Result<Response, Error>>;

    /// A caller has the reply of a pop in this slot, of about this many bytes. Its shard may free it.
    fn acknowledge_reply(&self, _id: RequestId, _slot: Slot, _bytes: usize);

    /// The traces and the slow log that all front ends of the node share.
    fn tracer(&self) -> Arc<Tracer>;

    /// The limits by rate and CPU that all front ends of the node share; `None` if they are off.
    fn shedder(&self) -> Option<Arc<Shedder>>;

    /// The queue that all Redis connections of the node share; `None` if their batches need not wait.
    fn batch_queue(&self) -> Option<&BatchQueue> {
        None
    }

    /// The shards that are doing long work.
    fn busy_shards(&self) -> Arc<BusyShards> {
        Arc::default()
    }

    /// The blocking commands of this node; `None` if it serves none.
    fn waiters(&self) -> Option<Arc<Waiters>>;

    /// Serves `WAIT`; `None` if the node has no peers to ask.
    fn replica_counter(&self) -> Option<&ReplicaCounter> {
        None
    }
}

impl std::fmt::Debug for dyn Execute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Execute")
    }
}

/// Admits a blocking command at a service.
///
/// # Errors
/// `ResourceExhausted` if the node has too many blocked clients.
pub fn admit_waiter(
    service: &dyn Execute,
    command: BlockingCommand,
    options: WaitOptions,
) -> Result<Waiter, Error> {
    Waiter::admit(service.waiters().ok_or(Reason::NotReady)?, command, options)
}

/// What this node knows of itself and of the cluster.
pub trait ClusterView: Send + Sync {
    fn status(&self) -> NodeStatus;

    /// The keys of the whole cluster, by the nodes that answer promptly. Needs no quorum.
    fn key_statistics(&self) -> BoxFuture<'_, KeyStatistics>;

    /// Logical bytes of this node's replicas. Cheaper than `status`.
    fn used_bytes(&self) -> u64;

    /// True if the node serves every shard. Cheaper than `status`.
    fn is_ready(&self) -> bool;

    /// The routing table this node holds.
    fn table(&self) -> Arc<RoutingTable>;

    /// Node that leads the shard, as this node believes; `None` if it knows of none.
    fn leader(&self, shard: ShardId) -> Option<NodeId>;

    /// False if the shard has been without a quorum for too long.
    fn has_quorum(&self, shard: ShardId) -> bool;

    /// Whether every active shard has a quorum. False before the cluster has formed.
    fn has_all_quorums(&self) -> bool {
        all_have_quorum(&self.table(), |shard| self.has_quorum(shard))
    }

    /// False if the other node cannot be reached now.
    fn is_connected(&self, node: NodeId) -> bool;

    /// The highest level that the cluster may have. It is above the table's while a starting node catches up.
    fn level(&self) -> Level;

    /// The cluster's limits. `execute` checks again.
    fn request_limits(&self) -> RequestLimits;
}

/// The users of the cluster.
#[async_trait]
pub trait AccessControl: Send + Sync {
    /// The users that this node knows.
    fn auth(&self) -> &Authenticator;

    /// False while a starting node may have missed users.
    fn has_current_users(&self) -> bool;

    /// Whether a command that was checked at this `Authenticator::version`, and then queued, may still run.
    ///
    /// # Errors
    /// `NotReady` if the node has since received users that it had missed at its start.
    fn check_users_version(&self, checked: u64) -> Result<(), Error>;

    /// Changes the users of the cluster, and waits until this node has them. Returns how many were set or removed.
    ///
    /// # Errors
    /// `InvalidArgument` with the field `user`; any error of the controller's group.
    async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<usize, Error>;
}

/// Pub/sub and watches.
#[async_trait]
pub trait Messaging: Send + Sync {
    /// The node's pub/sub. A client's command passes `admit_pubsub` first.
    fn broker(&self) -> Option<&Arc<Broker>>;

    /// Admits a pub/sub command of `bytes`, as `execute` admits an operation. `bytes` is `None` for a Redis client,
    /// whose connection has counted them, and which is not refused for load.
    ///
    /// # Errors
    /// The node is overloaded, stops, or has not caught up by the deadline.
    async fn admit_pubsub(
        &self,
        bytes: Option<usize>,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<Permit<'_>, Error>;

    /// Opens a watch. One from now gets every write that begins after the return. The caller checks the rights.
    ///
    /// # Errors
    /// Fails as `admit_pubsub` does, with too many watches, or if a watch from now has not reached all its shards in time.
    async fn watch(
        &self,
        options: WatchOptions,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<FeedWatch, Error>;
}

/// The texts of scripts: this node's cache and the controller's store.
#[async_trait]
pub trait Scripting: Send + Sync {
    /// A script from this node's cache. Allocates nothing.
    fn cached_script(&self, sha: &ScriptSha) -> Option<ScriptSource>;

    /// Whether this node's cache has a script that the controller has stored. Such a script compiles.
    fn has_loaded_script(&self, sha: &ScriptSha) -> bool;

    /// Puts a copy of a script into this node's cache, as `EVAL` does. Other nodes do not learn of it.
    fn cache_script(&self, source: &ScriptSource);

    /// Stores a script at the controller: afterwards `find_script` finds it at every node, until it is evicted.
    ///
    /// # Errors
    /// Fails as `flush_scripts` does, or with `InvalidArgument` above `limits.script_size_max`.
    async fn load_script(&self, source: ScriptSource, deadline: Instant) -> Result<(), Error>;

    /// A script from this node's cache, or else from the controller's leader. That one is then cached.
    ///
    /// # Errors
    /// Fails as `flush_scripts` does, but the outcome is always `Rejected`.
    async fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<Option<ScriptSource>, Error>;

    /// Empties the controller's store and this node's cache. Other nodes empty theirs with the next routing table.
    ///
    /// # Errors
    /// `ResourceExhausted` if too many callers wait; the deadline passed.
    async fn flush_scripts(&self, deadline: Instant) -> Result<(), Error>;
}

/// The libraries of functions. Each call needs the controller's quorum.
#[async_trait]
pub trait LibraryStore: Send + Sync {
    /// A linearizable read.
    async fn libraries(&self, deadline: Instant) -> Result<Arc<Libraries>, Error>;

    /// Returns once no shard can run the code from before the change. The inner error refuses the change.
    ///
    /// # Errors
    /// `ReadOnly` in a follower cluster; a shard has no leader; any error of the controller's group.
    async fn change_libraries(
        &self,
        change: LibraryChange,
        deadline: Instant,
    ) -> Result<Result<(), libraries::Error>, Error>;

    /// The newest libraries, and the function that has been busy for longest at a node that answers.
    async fn function_stats(
        &self,
        deadline: Instant,
    ) -> Result<(Arc<Libraries>, Option<BusyFunction>), Error>;
}

/// The settings that `CONFIG SET` changes.
#[async_trait]
pub trait Configure: Send + Sync {
    /// `cluster.linearizable_reads` as this node uses it now.
    fn linearizable_reads(&self) -> LinearizableReads;

    /// Changes `cluster.linearizable_reads` of this node, until it restarts.
    fn set_linearizable_reads(&self, reads: LinearizableReads);

    /// Changes the cluster's eviction policy or limits. Returns the table once every shard has applied the change.
    ///
    /// # Errors
    /// `InvalidArgument` for a size that the nodes cannot hold; the deadline passed.
    async fn change_eviction(
        &self,
        change: EvictionChange,
        deadline: Instant,
    ) -> Result<EvictionChanged, Error>;

    /// Changes a setting of the cluster, and waits until this node has the change.
    ///
    /// # Errors
    /// `LevelTooLow`; any error of the controller's group.
    async fn set_setting(&self, order: Order, until: Instant) -> Result<(), Error>;
}

pub(crate) fn all_have_quorum(table: &RoutingTable, has_quorum: impl Fn(ShardId) -> bool) -> bool {
    !table.slots.is_empty() && table.active_shards().all(has_quorum)
}
