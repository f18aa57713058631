//! The one request that all front ends build, and what they get back.

use std::future::Future;

use bytes::Bytes;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{
    CallerRequestId, Command, Consistency, Error, GroupId, NodeId, OperationKind, Query, ReplicaId,
    Reply, ShardAnswer, ShardId, ShardOp, TransactionStep, Watch,
};
use serde::{Deserialize, Serialize};

use crate::reply_budget::ReplyBudget;
use crate::runtime::clock::Instant;

/// One operation of a client.
#[derive(Clone, Debug)]
pub struct Request {
    /// What to do.
    pub operation: Operation,
    /// Identity under which it may be retried; without one the node makes its own for its internal
    /// retries.
    pub request_id: Option<CallerRequestId>,
    /// When it came in, as far back as the front end can tell: what passed since is waiting.
    pub arrived: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// Under which id logs follow it on every node it passes; 0 if nobody follows it.
    pub trace: u128,
    /// What its answer takes room of.
    pub room: ReplyBudget,
}

/// What a client may ask for: an operation of one shard, or what the service makes several of.
#[derive(Clone, Debug)]
pub enum Operation {
    /// About one key, or what is in one slot.
    Shard(ShardOp),
    /// Several of them.
    Multi(Multi),
    /// Some of all keys.
    Scan(ScanRequest),
    /// How many keys are alive, each shard at its own moment.
    Size {
        /// How fresh.
        consistency: Consistency,
    },
    /// Remove every key, each shard at its own moment.
    Flush,
}

/// Several operations as one request.
///
/// Not atomic: they are split by shard and the shards work at the same time. What belongs to one
/// shard is done in order, at one moment if there is a write among it and it does not touch more of large
/// values than one entry may (`TRANSACTION_WORK_BYTES_MAX`). Each operation has its own result.
///
/// Atomic: all keys must belong to one shard (`Reason::CrossShard` otherwise); see
/// `types::Transaction`.
#[derive(Clone, Debug, Default)]
pub struct Multi {
    /// The operations.
    pub steps: Vec<TransactionStep>,
    /// One transaction or nothing.
    pub atomic: bool,
    /// Keys that must be as they were; only with `atomic`.
    pub watches: Vec<Watch>,
    /// How fresh reads are of shards that nothing is written to; the others are linearizable.
    pub consistency: Consistency,
}

/// A stretch of a walk over all keys. See docs/adr/0008.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    /// 0 to begin, then what the last answer said.
    pub cursor: u64,
    /// Keys to look at in a shard, 1..=`limits.scan_keys_max`: a hint of how many to answer.
    pub count: u32,
    /// Glob pattern that keys must match.
    pub pattern: Option<Bytes>,
    /// How fresh.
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
    /// A read.
    pub fn read(query: Query, consistency: Consistency) -> Self {
        Operation::Shard(ShardOp::Read { query, consistency })
    }

    /// Which one it is, for metrics and spans.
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

    /// How many operations it counts for at the limits of the node.
    pub fn weight(&self) -> usize {
        match self {
            Operation::Multi(multi) => multi.steps.len().max(1),
            _ => 1,
        }
    }

    /// Whether the node may hold more for it afterwards.
    pub fn may_add(&self) -> bool {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.may_add(),
            Operation::Multi(multi) => multi.steps.iter().any(TransactionStep::may_add),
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

/// What a client gets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// Of an operation of one shard, of a flush (`Reply::Done`), and of an atomic request whose watched
    /// keys have changed (`Reply::Aborted`).
    Shard(ShardAnswer),
    /// Of several: one for each, in order.
    Multi(Vec<Result<ShardAnswer, Error>>),
    /// Of a scan.
    Scanned {
        /// What to go on with; 0 at the end.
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
    /// Bytes of values and keys in it, those of several together.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Response::Shard(answer) => answer.payload_bytes(),
            Response::Multi(all) => all.iter().flatten().map(ShardAnswer::payload_bytes).sum(),
            Response::Scanned { keys, .. } => keys.iter().map(Bytes::len).sum(),
            Response::Size(_) => 0,
        }
    }

    /// The answer of one shard.
    ///
    /// # Errors
    /// `Internal` if another operation was answered.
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

    /// What this node knows of itself and the cluster.
    fn status(&self) -> NodeStatus;

    /// True if the node serves requests for every shard; what `status` says, for less.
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

    /// False if no majority of the shard's replicas was heard of for too long.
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

/// What a node knows; the JSON of `/status` and `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    /// This node.
    pub node: NodeId,
    /// Version of the software.
    pub version: String,
    /// Serves requests for every shard, by its own leader or by forwarding to one that has a quorum.
    pub ready: bool,
    /// Whether it was told to stop.
    #[serde(default)]
    pub stops: Stops,
    /// Why it is not ready, empty if it is.
    pub not_ready_because: Vec<String>,
    /// What an operator should see to although the node serves.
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
    /// Bytes a second at which it sends replicas to other nodes.
    #[serde(default)]
    pub snapshot_rate_max: u64,
    /// Replicas running here.
    pub replicas: Vec<ReplicaStatus>,
}

/// Whether a node was told to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stops {
    /// It was not.
    #[default]
    No,
    /// It was, and serves on until shards have a majority without it.
    Waits,
    /// It hands over and ends.
    Goes,
}

/// One replica of this node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Its group. In JSON the shard that it serves, null for the controller.
    #[serde(rename = "shard", with = "shard_of_group")]
    pub group: GroupId,
    /// Its id.
    pub replica: ReplicaId,
    /// "leader", "follower", "candidate", "learner" or "stopped". One without a quorum is no leader.
    pub role: String,
    /// Node that leads the group, if known. None without a quorum.
    pub leader: Option<NodeId>,
    /// A majority of the group was heard of lately.
    #[serde(default)]
    pub has_quorum: bool,
    /// Milliseconds since then; none if it never was.
    #[serde(default)]
    pub quorum_age_ms: Option<u64>,
    /// Raft term.
    pub term: u64,
    /// Last log index.
    pub last_index: u64,
    /// Committed index, if known.
    pub committed_index: u64,
    /// Applied index.
    pub applied_index: u64,
    /// Cache entries held.
    pub keys: u64,
    /// Of them, entries that end.
    #[serde(default)]
    pub keys_with_ttl: u64,
    /// Their time to live on the average, milliseconds.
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

/// A replica of which all memory was read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Verified {
    /// Its group, as in `ReplicaStatus`.
    #[serde(rename = "shard", with = "shard_of_group")]
    pub group: GroupId,
    /// Its id.
    pub replica: ReplicaId,
    /// Cache entries.
    pub keys: u64,
    /// Their logical bytes.
    pub bytes: u64,
    /// They are as they were written.
    pub intact: bool,
}

/// A group as people know it.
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
