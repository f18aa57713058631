//! What takes the cluster's time and memory: `/admin/top/time` and `/admin/top/memory`.
//!
//! Each list has its largest row first. Names are escaped, as those of hot keys are.

use raftcache_core::types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct TopTimePage {
    /// The time that the figures cover.
    pub window_ms: u64,
    pub total: TimeSpent,
    pub commands: Vec<TopCommand>,
    pub scripts: Vec<TopScript>,
    pub clients: Vec<TopClient>,
    /// Their clients, and the scripts that ran there, are not counted.
    pub missing_nodes: Vec<MissingNode>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct TimeSpent {
    pub calls: u64,
    pub ran_us: u64,
    /// Always 0 for a script: the command that called it has the wait.
    pub waited_us: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopCommand {
    pub command: String,
    #[serde(flatten)]
    pub time: TimeSpent,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopScript {
    /// A SHA-1, or the name of a function.
    pub script: String,
    /// The start of its text; `None` for a function.
    pub source: Option<String>,
    #[serde(flatten)]
    pub time: TimeSpent,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopClient {
    /// Without a port.
    pub address: String,
    pub name: String,
    pub user: Option<String>,
    #[serde(flatten)]
    pub time: TimeSpent,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct MissingNode {
    pub node: NodeId,
    pub reason: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopMemoryPage {
    pub total: MemoryHeld,
    pub keys: Vec<TopKey>,
    pub prefixes: Vec<TopPrefix>,
    /// Some or all of their keys are not counted.
    pub missing_shards: Vec<ShardId>,
    /// Other replicas stand in for theirs, unless `missing_shards` says otherwise.
    pub missing_nodes: Vec<MissingNode>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct MemoryHeld {
    pub keys: u64,
    /// Logical bytes.
    pub bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopKey {
    /// Cut after 1 KiB.
    pub key: String,
    /// `None` if the key was cut.
    pub key_base64: Option<String>,
    pub database: u8,
    pub r#type: String,
    pub shard: ShardId,
    pub bytes: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TopPrefix {
    /// Empty for the keys without a separator.
    pub prefix: String,
    pub database: u8,
    #[serde(flatten)]
    pub held: MemoryHeld,
}
