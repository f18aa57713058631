//! Operators' orders for nodes and shards. Each order is the body of a `POST` under `/admin`.

use raftcache_core::types::{ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

/// Changes a node's membership: `/admin/nodes`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeOrder {
    pub node: u64,
    pub change: Change,
    /// Replace it also if shards have no majority without it: they start again empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The JSON form of `NodeChange`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Its replicas go to other nodes, and it gets none.
    Drain,
    /// It takes replicas again.
    Join,
    /// It hands its leaderships over, and keeps its replicas however long it is away.
    Maintenance,
    /// The cluster forgets it; it must hold nothing.
    Remove,
    /// Its data directory is gone for good: its replicas are replaced, and it may start with an empty one.
    Replace,
}

/// Transfers a shard's leadership: `/admin/leaders`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaderOrder {
    pub shard: u64,
    /// A node that holds a replica of it.
    pub node: u64,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Spreads leaders over the nodes: `/admin/rebalance`. Replicas are rebalanced automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RebalanceOrder {
    /// Change nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// Forces a new controller on the node that receives the order: `/admin/controller/recover`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverOrder {
    /// Nodes whose data directories are gone for good.
    pub gone: Vec<u64>,
    /// Do it also if shards have no majority without them: they start again empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accept_data_loss: bool,
}

/// Recovers a shard that lost its majority from this node's set-aside data: `/admin/shards/recover`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShardOrder {
    pub shard: u64,
    /// Let a shard that waits for an operator serve without its lost keys, instead of recovering them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub empty: bool,
    /// With `empty`: the caller has filled this generation of a closed shard. It opens, unless the shard has restarted since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
    /// The replica whose data it gets; by default the node's replica of the lost generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<u64>,
    /// The position to resume from, as the previous response gave it.
    #[serde(default)]
    pub next: u32,
    /// Write the keys also if the cluster has no room for them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_eviction: bool,
}

/// Adds, removes or splits shards: `/admin/slots`. An empty order only reports the progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SlotsOrder {
    /// Number of shards to add.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub add: Option<u64>,
    /// The shard to remove. Its slots migrate to the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<u64>,
    /// The shard to split. A new shard takes half of its slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<u64>,
    /// Slots stay where they are now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
    /// Remove the shard also if the others have no room for its keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_eviction: bool,
    /// Change nothing, and say what would move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The keys of one batch of a recovery that already existed. `Admin::read_survivor` has their values.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PresentKeys {
    /// The cursor at which the batch began.
    pub next: u32,
    /// Hashes, because the right to recover does not include that to read keys.
    pub key_hashes: Vec<u64>,
}

/// Answer of `Admin::recover_shard`; the JSON of `raftcache shard recover --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShardRecovery {
    pub shard: ShardId,
    /// The replica that the keys came from.
    pub replica: ReplicaId,
    /// When that was set aside, milliseconds since 1970.
    pub set_aside_unix_ms: u64,
    /// Keys restored.
    pub written: u64,
    /// Keys that already existed: written since the loss, or by an earlier recovery.
    pub present: u64,
    /// Where the `present` keys of this call are in the replica. Builds below level 6 list none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub present_keys: Vec<PresentKeys>,
    /// Keys that are too large for the shard.
    pub refused: u64,
    /// Keys evicted meanwhile by the shards that get the recovered keys.
    pub evicted: u64,
    /// Writes over several shards that the replica had prepared but not committed. They are not restored, although other
    /// shards may have committed their parts. A total, not a count for this call.
    pub undecided: u64,
    /// Slots of the shard that the replica did not hold. A closed shard then stays closed. The same for each call.
    #[serde(default)]
    pub missing_slots: u64,
    /// The indexes of the fatal log entries that were skipped. Their writes are not restored. The same for each call.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped_entries: Vec<u64>,
    /// The cursor for the next call; `None` when done.
    pub next: Option<u32>,
}
