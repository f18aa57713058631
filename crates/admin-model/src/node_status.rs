//! A node's status, as it reports it to operators and to its peers.

use std::collections::BTreeSet;

use raftcache_base::metrics::node_counters::NodeCounters;
use raftcache_core::cluster::defaults::Choices;
use raftcache_core::cluster::table::LinearizableReads;
use raftcache_core::shard::machine::DatabaseStats;
use raftcache_core::types::{GroupId, Level, NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::{Fault, FeederStatus, SurvivorStatus};

/// A node's status; the JSON of `/status` and `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeStatus {
    pub node: NodeId,
    /// Version of the software.
    pub version: String,
    /// Differs between builds of one version.
    pub build: Option<String>,
    /// The node's time of day, or that of the majority while its clock is wrong. Builds below level 6 report none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unix_ms: Option<u64>,
    /// Serves requests for every shard, by its own leader or by forwarding to one that has a quorum.
    pub ready: bool,
    pub stops: ShutdownPhase,
    /// Why the node is not ready; empty if it is.
    pub not_ready_because: Vec<String>,
    /// Problems that need an operator, although the node serves.
    pub warnings: Vec<String>,
    /// The problems whose kind is known. All but the advisory ones are also in `warnings` or `not_ready_because`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<Fault>,
    /// The `warnings` that do not impair the cluster, such as those about clients' requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advisories: Vec<String>,
    /// Why the node refuses writes that add data; also in `warnings`. It stays ready, so that reads and deletes reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refuses_writes: Vec<String>,
    /// The shards that this node leads and that wait for a vote on a cross-shard batch; also in `warnings`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub transactions_blocked: Vec<String>,
    /// The alarm `node_slow`: the disk hangs, or the node lags far behind its peers; also in `warnings`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_because: Vec<String>,
    /// The log entries at which replicas of this node have stopped; also in `warnings`. It stays ready for the other
    /// shards, unless other nodes still serve that shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fatal_entries: Vec<FatalEntry>,
    /// What is left here of the replicas that closed shards name. Builds below level 6 report none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub survivors: Vec<SurvivorStatus>,
    /// The text of the alarm `move_stalled`, while it is active. Each node raises and ends it by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub move_stalled: Option<String>,
    /// Durability of the shards, as `durability` of the configuration names it; empty if unknown.
    pub durability: String,
    /// How leaders confirm the linearizable reads of this node's clients.
    pub linearizable_reads: LinearizableReads,
    /// The cluster clients that `listen.resp` has had since the start, while it presents a cluster only until `upgrade finish`.
    /// Closed connections count, because many libraries read the slots once, on a connection of their own.
    #[serde(default)]
    pub plain_cluster_clients: u64,
    /// Other nodes of the cluster, and how many of them are connected.
    pub peers: usize,
    /// See `peers`.
    pub peers_connected: usize,
    /// The peers to which this node has no direct connection.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers_unreachable: Vec<NodeId>,
    /// Rate limit of snapshot transfers, bytes per second.
    pub snapshot_rate_max: u64,
    /// `tier.size_max`, if the node has a disk tier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tier_bytes_max: Option<u64>,
    /// The node has `cluster.shards = "auto"`, and the cluster can split.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_shards: bool,
    /// Only from the controller's leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gather_advice: Option<crate::GatherAdvice>,
    #[serde(flatten)]
    pub levels: NodeLevels,
    /// Replicas running here.
    pub replicas: Vec<ReplicaStatus>,
    /// This node's start, and the copies that it sends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub loading: Vec<LoadProgress>,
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

    /// The payload of a status frame that asks for `counters`.
    pub const WITH_COUNTERS: &[u8] = b"counters";
}

/// How far a node has loaded its replicas at a start, or has received the copy of one.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LoadProgress {
    /// The node that starts or receives.
    pub node: NodeId,
    pub percent: u8,
    /// At the rate so far; `None` if that says nothing.
    pub seconds_left: Option<u64>,
    /// All of this, for an operator.
    pub text: String,
}

/// A log entry in which a node has died twice, or has panicked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FatalEntry {
    pub shard: ShardId,
    pub replica: ReplicaId,
    pub index: u64,
    /// The replica's log reaches at least this index.
    pub last_index: u64,
}

impl FatalEntry {
    /// The text for the operator of `node`.
    pub fn warning(&self, node: NodeId) -> String {
        format!(
            "the replica of shard {shard} is stopped, because the node died or panicked in log entry {index}: add \
             memory and restart the node, or skip the entry with `raftcache shard recover {shard} --from {node}`",
            shard = self.shard.0,
            index = self.index,
            node = node.0
        )
    }
}

/// The levels that a node knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeLevels {
    /// The cluster's level, by the node's routing table.
    pub level: Level,
    /// The highest level of the node's build.
    pub level_max: Level,
    /// No build below this level starts on the node's data directory.
    pub directory_level: Level,
    /// Every node's build has `level_max`, and the cluster is below it: `raftcache upgrade finish` is due.
    pub upgrade_pending: bool,
    /// The node's own values of the settings whose default depends on the level.
    #[serde(default, skip_serializing_if = "Choices::is_empty")]
    pub named: Choices,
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
    /// In JSON the shard that the group serves, null for the controller.
    #[serde(rename = "shard", with = "shard_of_group")]
    pub group: GroupId,
    pub replica: ReplicaId,
    /// "leader", "follower", "candidate", "learner" or "stopped". One without a quorum is no leader.
    pub role: String,
    /// Node that leads the group, if known. None without a quorum.
    pub leader: Option<NodeId>,
    /// The replica was recently in contact with a quorum.
    pub has_quorum: bool,
    /// Time since the last contact with a quorum; `None` if there was none.
    pub quorum_age_ms: Option<u64>,
    /// The voters by this replica's log: two sets while they change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<BTreeSet<ReplicaId>>,
    pub term: u64,
    pub last_index: u64,
    /// Committed index, if known.
    pub committed_index: u64,
    pub applied_index: u64,
    /// Cache entries held.
    pub keys: u64,
    /// The locks among them.
    pub locks: u64,
    /// Cache entries with an expiry.
    pub keys_with_ttl: u64,
    /// Average time to live of those entries.
    pub ttl_average_ms: u64,
    /// Entries, those with an expiry, and their average TTL, for each database that has keys. Only for `INFO`.
    #[serde(skip)]
    pub databases: Vec<DatabaseStats>,
    /// Logical bytes held.
    pub bytes: u64,
    /// The part of `bytes` that cannot spill to the disk tier.
    pub unspillable_bytes: u64,
    /// The part of `bytes` in collections, locks and kept strings, under every policy.
    #[serde(default)]
    pub kept_bytes: u64,
    /// Remembered idempotency keys. Only for metrics.
    #[serde(skip)]
    pub idempotency_keys: u64,
    /// Logical bytes of those keys, and of sessions and remembered replies. Only for metrics.
    #[serde(skip)]
    pub retry_bytes: u64,
    /// Limit of logical bytes.
    pub bytes_max: u64,
    /// Cache entries evicted since this replica started.
    pub evictions: u64,
    /// Cache entries expired and reaped since this replica started.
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
