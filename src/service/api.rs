//! The request type that all front ends build, its response, and the node's status.

use std::future::Future;

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::commands::level_of;
use raftcache_core::types::{
    CallerRequestId, Command, Consistency, Error, GroupId, Level, NodeId, OperationKind, Query,
    ReplicaId, Reply, ShardAnswer, ShardId, ShardOp, TransactionStep, Watch,
};
use serde::{Deserialize, Serialize};

use crate::reply_budget::ReplyBudget;
use crate::runtime::clock::Instant;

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

/// A client's operation: on one shard, or split by the service into several.
#[derive(Clone, Debug)]
pub enum Operation {
    /// On one key or one slot.
    Shard(ShardOp),
    Multi(Multi),
    Scan(ScanRequest),
    /// Counts the live keys, each shard at its own moment.
    Size {
        consistency: Consistency,
    },
    /// Remove every key, each shard at its own moment.
    Flush,
}

/// Several operations as one request.
///
/// Not atomic: the operations are split by shard, and the shards run concurrently. A shard's operations run in order.
/// They are one log entry if they include a write and stay within `TRANSACTION_WORK_BYTES_MAX`. Each operation has
/// its own result.
///
/// Atomic: all keys must belong to one shard (`Reason::CrossShard` otherwise); see `types::Transaction`.
#[derive(Clone, Debug, Default)]
pub struct Multi {
    pub steps: Vec<TransactionStep>,
    /// Run all steps as one transaction.
    pub atomic: bool,
    /// Keys that must be unchanged; only with `atomic`.
    pub watches: Vec<Watch>,
    /// Consistency of reads on shards that the request does not write to; the other reads are linearizable.
    pub consistency: Consistency,
}

/// One page of a scan over all keys. See docs/adr/0008-scan.md.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    /// 0 to start, then the cursor of the previous response.
    pub cursor: u64,
    /// Keys to look at in a shard, 1..=`limits.scan_keys_max`: a hint of how many to answer.
    pub count: u32,
    /// Glob pattern that keys must match.
    pub pattern: Option<Bytes>,
    pub consistency: Consistency,
}

impl From<ShardOp> for Operation {
    fn from(operation: ShardOp) -> Self {
        Operation::Shard(operation)
    }
}

impl From<Command> for Operation {
    fn from(command: Command) -> Self {
        Operation::Shard(command.into())
    }
}

impl Operation {
    pub fn read(query: Query, consistency: Consistency) -> Self {
        Operation::Shard(ShardOp::Read { query, consistency })
    }

    /// The label for metrics and spans.
    pub fn kind(&self) -> OperationKind {
        match self {
            Operation::Shard(operation) => operation.kind(),
            Operation::Multi(Multi { atomic: false, .. }) => OperationKind::Multi,
            Operation::Multi(Multi { atomic: true, .. }) => OperationKind::Transaction,
            Operation::Scan(_) => OperationKind::Scan,
            Operation::Size { .. } => OperationKind::Size,
            Operation::Flush => OperationKind::Flush,
        }
    }

    /// How many operations this counts as in admission.
    pub fn weight(&self) -> usize {
        match self {
            Operation::Multi(multi) => multi.steps.len().max(1),
            _ => 1,
        }
    }

    /// The lowest cluster level that has the operation.
    pub fn level(&self) -> Level {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.level(),
            Operation::Multi(multi) => level_of(&multi.watches, &multi.steps),
            Operation::Shard(_)
            | Operation::Scan(_)
            | Operation::Size { .. }
            | Operation::Flush => Level::ONE,
        }
    }

    /// Whether the operation may increase memory use.
    pub fn may_increase_size(&self) -> bool {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.may_increase_size(),
            Operation::Multi(multi) => multi.steps.iter().any(TransactionStep::may_increase_size),
            Operation::Shard(_)
            | Operation::Scan(_)
            | Operation::Size { .. }
            | Operation::Flush => false,
        }
    }

    /// Bytes of keys and values.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Operation::Shard(operation) => operation.payload_bytes(),
            Operation::Multi(multi) => {
                let watched = multi.watches.iter().map(Watch::payload_bytes);
                watched.chain(multi.steps.iter().map(TransactionStep::payload_bytes)).sum()
            }
            Operation::Scan(scan) => scan.pattern.as_ref().map_or(0, Bytes::len),
            Operation::Size { .. } | Operation::Flush => 0,
        }
    }
}

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The result of a single-shard operation, a flush (`Reply::Done`), or an atomic request whose watched keys
    /// changed (`Reply::Aborted`).
    Shard(ShardAnswer),
    /// One result for each step, in order.
    Multi(Vec<Result<ShardAnswer, Error>>),
    Scanned {
        /// The next cursor; 0 at the end.
        cursor: u64,
        /// Keys found. A key may be found again when slots have moved between two calls.
        keys: Vec<Bytes>,
    },
    /// Keys alive in all shards.
    Size(u64),
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        Response::Shard(ShardAnswer::Written(reply))
    }
}

impl Response {
    /// Total bytes of keys and values.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Response::Shard(answer) => answer.payload_bytes(),
            Response::Multi(all) => all.iter().flatten().map(ShardAnswer::payload_bytes).sum(),
            Response::Scanned { keys, .. } => keys.iter().map(Bytes::len).sum(),
            Response::Size(_) => 0,
        }
    }

    /// Unwraps a single-shard answer.
    ///
    /// # Errors
    /// `Internal` for any other kind of response.
    pub fn into_shard(self) -> Result<ShardAnswer, Error> {
        match self {
            Response::Shard(answer) => Ok(answer),
            Response::Multi(_) | Response::Scanned { .. } | Response::Size(_) => {
                Err(ShardAnswer::mismatch())
            }
        }
    }
}

/// The data path, and the view of the cluster that routing needs: the one entry of all front ends, which hold no
/// semantics. Operators' calls are in [`Admin`](super::Admin).
pub trait Execute: Send + Sync + 'static {
    /// Runs one operation to its end or its deadline.
    fn execute(&self, request: Request) -> impl Future<Output = Result<Response, Error>> + Send;

    fn status(&self) -> NodeStatus;

    /// True if the node serves every shard. Cheaper than `status`.
    fn is_ready(&self) -> bool {
        self.status().ready
    }

    /// The routing table this node holds.
    fn table(&self) -> std::sync::Arc<RoutingTable>;

    /// Node that leads the shard, as this node believes; `None` if it knows of none.
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let _ = shard;
        None
    }

    /// False if the shard has been without a quorum for too long.
    fn has_quorum(&self, shard: ShardId) -> bool {
        let _ = shard;
        true
    }

    /// False if the other node cannot be reached now.
    fn is_connected(&self, node: NodeId) -> bool {
        let _ = node;
        true
    }
}

/// A node's status; the JSON of `/status` and `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub node: NodeId,
    /// Version of the software.
    pub version: String,
    /// Serves requests for every shard, by its own leader or by forwarding to one that has a quorum.
    pub ready: bool,
    #[serde(default)]
    pub stops: ShutdownPhase,
    /// Why the node is not ready; empty if it is.
    pub not_ready_because: Vec<String>,
    /// Problems that need an operator, although the node serves.
    #[serde(default)]
    pub warnings: Vec<String>,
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
    #[serde(flatten)]
    pub levels: NodeLevels,
    /// Replicas running here.
    pub replicas: Vec<ReplicaStatus>,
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
    /// Every node has a build above the cluster's level: `raftcache upgrade finish` is due.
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
    /// Cache entries with an expiry.
    #[serde(default)]
    pub keys_with_ttl: u64,
    /// Average time to live of those entries.
    #[serde(default)]
    pub ttl_average_ms: u64,
    /// Logical bytes held.
    pub bytes: u64,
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
