//! Positions in the logs of all shards. Backups store them as JSON: rename no field, and give a new field a default.

use std::fmt;
use std::time::Duration;

use raftcache_core::types::ids::names;
use raftcache_core::types::{Generation, GroupId, ShardId};
use serde::{Deserialize, Serialize};

/// The log of a shard. A new generation starts another one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ShardLog {
    pub shard: ShardId,
    pub generation: Generation,
}

impl fmt::Display for ShardLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "shard {}", self.shard.0)
    }
}

/// One instant of the cluster: no batch was prepared, and each slot had one owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cut {
    /// By the clock of the node that took it, or of the majority while that clock is wrong.
    pub unix_ms: u64,
    /// The shards that owned slots.
    pub shards: Vec<CutShard>,
}

impl Cut {
    /// Whether neither its time nor any of its logs is behind the other cut.
    pub fn follows(&self, earlier: &Cut) -> bool {
        let is_behind = |at: &CutShard| {
            let mut same = earlier.shards.iter().filter(|of| of.log.shard == at.log.shard);
            same.any(|of| (at.log, at.index) < (of.log, of.index))
        };
        self.unix_ms >= earlier.unix_ms && !self.shards.iter().any(is_behind)
    }

    /// The next cut waits ten times as long as the last took, so that writes lose little time to a sick shard. A cut that
    /// succeeds holds the shards for only a part of its time, so its limit is lower.
    pub fn pause_after(took: Duration, has_succeeded: bool) -> Duration {
        Duration::from_secs(if has_succeeded { 3 } else { 8 }).min(10 * took)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CutShard {
    #[serde(flatten)]
    pub log: ShardLog,
    /// The last applied entry.
    pub index: u64,
    /// The digest of the shard's state, if its leader was asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
}

/// A flush or a loss of majority, and the instant before it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FlushCut {
    /// `None` for all databases, or several.
    pub database: Option<u8>,
    /// It flushed only the slots of one node. A cluster client sends such a flush to each node.
    pub is_partial: bool,
    /// It was no flush: these shards restarted empty. Only a backup finds that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost: Vec<ShardId>,
    /// It has no shards if they could not be held together.
    pub cut: Cut,
}

impl FlushCut {
    pub fn new(database: Option<u8>, is_partial: bool, cut: Cut) -> Self {
        FlushCut { database, is_partial, lost: Vec::new(), cut }
    }

    /// The loss between two cuts, if a shard has a new generation in the later one.
    pub fn of_loss(before: &Cut, after: &Cut) -> Option<Self> {
        let is_lost = |old: &ShardLog| {
            after.shards.iter().any(|new| new.log.shard == old.shard && new.log != *old)
        };
        let lost = before.shards.iter().map(|at| at.log).filter(is_lost).map(|log| log.shard);
        let lost = Vec::from_iter(lost);
        (!lost.is_empty()).then(|| FlushCut { lost, ..FlushCut::new(None, false, before.clone()) })
    }

    /// What was emptied, for people.
    pub fn scope(&self) -> String {
        if !self.lost.is_empty() {
            let groups = self.lost.iter().map(|shard| GroupId::of_shard(*shard)).collect();
            return format!("{} lost the majority, and restarted empty", names(&groups));
        }
        self.database.map_or("all databases".to_owned(), |number| format!("database {number}"))
    }
}
