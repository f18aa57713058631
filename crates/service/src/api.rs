//! The request type that all front ends build, its response, and the node's status.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use raftcache_base::auth::{Authenticator, UserChange};
use raftcache_base::metrics::node_counters::NodeCounters;
use raftcache_base::pubsub::Broker;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::trace::Tracer;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::DatabaseStats;
pub use raftcache_core::types::request::{Multi, Operation, Response, ScanRequest};
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{
    CallerRequestId, Error, GroupId, Level, NodeId, ReplicaId, RequestId, ShardId, Slot,
};
use serde::{Deserialize, Serialize};

use crate::admission::Permit;
use crate::blocking::Waiters;
use crate::eviction_forecast::EvictionChanged;
use crate::feed::{FeedWatch, WatchOptions};
use crate::follow::FeederStatus;
use crate::shedder::Shedder;

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Request {
    pub operation: Operation,
    /// The id under which the caller may retry. Without one, the node uses its own for internal retries.
    pub request_id: Option<CallerRequestId>,
    /// The earliest arrival time that the front end knows; the time since counts as queue delay.
    pub arrived: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// The trace id that logs carry on every node; 0 if the request is not traced.
    pub trace: u128,
    /// The budget that the response is charged to.
    pub budget: ReplyBudget,
}

/// The data path: the one entry of all front ends, which hold no semantics. Operators' calls are in
/// [`Admin`](crate::Admin).
///
/// Front ends hold it as a trait object, so that they and the service each compile once, in their own crate.
pub trait Execute:
    ClusterView + AccessControl + Messaging + Scripting + Configure + 'static
{
    /// Runs one operation to its end or its deadline.
    fn execute(&self, request: Request) -> BoxFuture<'_, Result<Response, Error>>;

    /// A caller has the reply of a pop in this slot, of about this many bytes. Its shard may free it.
    fn acknowledge_reply(&self, _id: RequestId, _slot: Slot, _bytes: usize);

    /// The traces and the slow log that all front ends of the node share.
    fn tracer(&self) -> Arc<Tracer>;

    /// The limits by rate and CPU that all front ends of the node share; `None` if they are off.
    fn shedder(&self) -> Option<Arc<Shedder>>;

    /// The blocking commands of this node; `None` if it serves none.
    fn waiters(&self) -> Option<Arc<Waiters>>;
}

impl std::fmt::Debug for dyn Execute {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Execute")
    }
}

/// What this node knows of itself and of the cluster.
pub trait ClusterView: Send + Sync {
    fn status(&self) -> NodeStatus;

    /// True if the node serves every shard. Cheaper than `status`.
    fn is_ready(&self) -> bool;

    /// The routing table this node holds.
    fn table(&self) -> Arc<RoutingTable>;

    /// Node that leads the shard, as this node believes; `None` if it knows of none.
    fn leader(&self, shard: ShardId) -> Option<NodeId>;

    /// False if the shard has been without a quorum for too long.
    fn has_quorum(&self, shard: ShardId) -> bool;

    /// False if the other node cannot be reached now.
    fn is_connected(&self, node: NodeId) -> bool;

    /// The highest level that the cluster may have. It is above the table's while a starting node catches up.
    fn level(&self) -> Level;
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
    /// `InvalidArgument` with the field `user`; `LevelTooLow` below level 2; any error of the controller's group.
    async fn change_users(&self, change: UserChange, deadline: Instant) -> Result<usize, Error>;
}

/// Pub/sub and watches.
#[async_trait]
pub trait Messaging: Send + Sync {
    /// The node's pub/sub. A client's command passes `admit_pubsub` first.
    fn broker(&self) -> Option<&Arc<Broker>>;

    /// Admits a pub/sub command of `bytes`, as `execute` admits an operation.
    ///
    /// # Errors
    /// `LevelTooLow` below level 2; the node is overloaded, stops, or has not caught up by the deadline.
    async fn admit_pubsub(
        &self,
        bytes: usize,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<Permit<'_>, Error>;

    /// Opens a watch. One from now gets every write that begins after the return. The caller checks the rights.
    ///
    /// # Errors
    /// As `admit_pubsub`; too many watches; a watch from now has not reached all its shards by the deadline.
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

    /// Puts a copy of a script into this node's cache, as `EVAL` does. Other nodes do not learn of it.
    fn cache_script(&self, source: &ScriptSource);

    /// Stores a script at the controller: afterwards `find_script` finds it at every node, until it is evicted.
    ///
    /// # Errors
    /// As `flush_scripts`; `InvalidArgument` above `limits.script_size_max`.
    async fn load_script(&self, source: ScriptSource, deadline: Instant) -> Result<(), Error>;

    /// A script from this node's cache, or else from the controller's leader. That one is then cached.
    ///
    /// # Errors
    /// As `flush_scripts`, but always `Rejected`.
    async fn find_script(
        &self,
        sha: ScriptSha,
        deadline: Instant,
    ) -> Result<Option<ScriptSource>, Error>;

    /// Empties the controller's store and this node's cache. Other nodes empty theirs with the next routing table.
    ///
    /// # Errors
    /// `LevelTooLow` below level 2; `ResourceExhausted` if too many callers wait; the deadline passed.
    async fn flush_scripts(&self, deadline: Instant) -> Result<(), Error>;
}

/// The cluster settings that `CONFIG SET` changes.
#[async_trait]
pub trait Configure: Send + Sync {
    /// Changes the cluster's eviction policy or limits. Returns the table once every shard has applied the change.
    ///
    /// # Errors
    /// `InvalidArgument` for a size that the nodes cannot hold; `LevelTooLow` below level 2; the deadline passed.
    async fn change_eviction(
        &self,
        change: EvictionChange,
        deadline: Instant,
    ) -> Result<EvictionChanged, Error>;

    /// Changes `notify-keyspace-events` for the cluster, and waits until this node has the change.
    ///
    /// # Errors
    /// `LevelTooLow` below level 2; any error of the controller's group.
    async fn set_keyspace_events(
        &self,
        events: KeyspaceEvents,
        deadline: Instant,
    ) -> Result<(), Error>;
}

/// A node's status; the JSON of `/status` and `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub node: NodeId,
    /// Version of the software.
    pub version: String,
    /// Differs between builds of one version. Builds below level 3 report none.
    #[serde(default)]
    pub build: Option<String>,
    /// Serves requests for every shard, by its own leader or by forwarding to one that has a quorum.
    pub ready: bool,
    #[serde(default)]
    pub stops: ShutdownPhase,
    /// Why the node is not ready; empty if it is.
    pub not_ready_because: Vec<String>,
    /// Problems that need an operator, although the node serves.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Why the node refuses writes that add data; also in `warnings`. It stays ready, so that reads and deletes reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refuses_writes: Vec<String>,
    /// The text of the alarm `move_stalled`, while it is active. Each node raises and ends it by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_stalled: Option<String>,
    /// Durability of the shards, as `durability` of the configuration names it; empty if unknown.
    #[serde(default)]
    pub durability: String,
    /// Other nodes of the cluster, and how many of them are connected.
    #[serde(default)]
    pub peers: usize,
    /// See `peers`.
    #[serde(default)]
    pub peers_connected: usize,
    /// Rate limit of snapshot transfers, bytes per second.
    #[serde(default)]
    pub snapshot_rate_max: u64,
    /// `tier.size_max`, if the node has a disk tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier_bytes_max: Option<u64>,
    #[serde(flatten)]
    pub levels: NodeLevels,
    /// Replicas running here.
    pub replicas: Vec<ReplicaStatus>,
    /// In a follower cluster, the shards that this node leads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub feeders: Vec<FeederStatus>,
    /// Only from `Admin::peer_status_with_counters`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counters: Option<NodeCounters>,
}

impl NodeStatus {
    /// Adds the counters, with the sizes of this node's replicas.
    pub fn with_counters(self, counters: Option<NodeCounters>) -> Self {
        let stored_bytes = self.replicas.iter().map(|replica| replica.bytes).sum();
        let plain_bytes = self.replicas.iter().map(|of| of.bytes + of.saved_bytes).sum();
        let counters = counters.map(|read| NodeCounters { stored_bytes, plain_bytes, ..read });
        NodeStatus { counters, ..self }
    }

    /// The payload of a status frame that asks for `counters`. A build of level 1 ignores it.
    pub const WITH_COUNTERS: &[u8] = b"counters";
}

/// The levels that a node knows. A build of level 1 reports none, which gives the defaults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeLevels {
    /// The cluster's level, by the node's routing table.
    pub level: Level,
    /// The highest level of the node's build.
    pub level_max: Level,
    /// No build below this level starts on the node's data directory.
    pub directory_level: Level,
    /// Every node's build has `level_max`, and the cluster is below it: `raftcache upgrade finish` is due.
    pub upgrade_pending: bool,
}

/// How far a node's graceful shutdown has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShutdownPhase {
    /// Not shutting down.
    #[default]
    No,
    /// Still serving, until the shards have a majority without this node.
    Waits,
    /// Transferring leaderships and exiting.
    Goes,
}

/// One replica of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// In JSON the shard that the group serves, null for the controller, and beside it the deprecated `group`.
    #[serde(flatten, with = "shard_and_group")]
    pub group: GroupId,
    pub replica: ReplicaId,
    /// "leader", "follower", "candidate", "learner" or "stopped". One without a quorum is no leader.
    pub role: String,
    /// Node that leads the group, if known. None without a quorum.
    pub leader: Option<NodeId>,
    /// The replica was recently in contact with a quorum.
    #[serde(default)]
    pub has_quorum: bool,
    /// Time since the last contact with a quorum; `None` if there was none.
    #[serde(default)]
    pub quorum_age_ms: Option<u64>,
    pub term: u64,
    pub last_index: u64,
    /// Committed index, if known.
    pub committed_index: u64,
    pub applied_index: u64,
    /// Cache entries held.
    pub keys: u64,
    /// The locks among them.
    #[serde(default)]
    pub locks: u64,
    /// Cache entries with an expiry.
    #[serde(default)]
    pub keys_with_ttl: u64,
    /// Average time to live of those entries.
    #[serde(default)]
    pub ttl_average_ms: u64,
    /// The same three figures for each database that has keys. Only for this node's `INFO`.
    #[serde(skip)]
    pub databases: Vec<DatabaseStats>,
    /// Logical bytes held.
    pub bytes: u64,
    /// The part of `bytes` that cannot spill to the disk tier.
    #[serde(default)]
    pub unspillable_bytes: u64,
    /// Limit of logical bytes.
    pub bytes_max: u64,
    /// Cache entries evicted since this replica started.
    #[serde(default)]
    pub evictions: u64,
    /// Cache entries expired and reaped since this replica started.
    #[serde(default)]
    pub expirations: u64,
    /// Digest of the machine at the applied index.
    pub digest: String,
    /// Bytes of log kept in memory.
    pub log_bytes: u64,
    /// Index of the last snapshot.
    pub snapshot_index: u64,
    /// At a leader, the log entries that its slowest replica lacks. Only for this node's metrics.
    #[serde(skip)]
    pub follower_lag: Option<u64>,
    /// Bytes that compression saves. Only for this node's metrics.
    #[serde(skip)]
    pub saved_bytes: u64,
}

/// The result of verifying one replica's memory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verified {
    /// In JSON the shard that the group serves, null for the controller.
    #[serde(rename = "shard", with = "shard_of_group")]
    pub group: GroupId,
    pub replica: ReplicaId,
    /// Cache entries.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// No entry is corrupt.
    pub intact: bool,
}

/// Serialises a group as its shard id.
mod shard_of_group {
    use raftcache_core::types::{GroupId, ShardId};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(group: &GroupId, to: S) -> Result<S::Ok, S::Error> {
        group.shard().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<GroupId, D::Error> {
        let shard = Option::<ShardId>::deserialize(from)?;
        Ok(shard.map_or(GroupId::CONTROLLER, GroupId::of_shard))
    }
}

/// Serialises a group as two fields: its shard id, and the deprecated group id.
mod shard_and_group {
    use raftcache_core::types::{GroupId, ShardId};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    /// A node of an earlier release sends only one of the two.
    #[derive(Serialize, Deserialize)]
    struct GroupFields {
        shard: Option<ShardId>,
        group: Option<GroupId>,
    }

    pub(super) fn serialize<S: Serializer>(group: &GroupId, to: S) -> Result<S::Ok, S::Error> {
        GroupFields { shard: group.shard(), group: Some(*group) }.serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<GroupId, D::Error> {
        let GroupFields { shard, group } = GroupFields::deserialize(from)?;
        Ok(shard.map(GroupId::of_shard).or(group).unwrap_or(GroupId::CONTROLLER))
    }
}
