//! The state and the lag of a follower's shard, as its leader reports them.

use raftcache_core::types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FeederState {
    #[default]
    Connecting,
    /// Some slots are being listed.
    Copying,
    Streaming,
    /// The source may have lost some slots. The others are still fed.
    Halted,
    Full,
    Stopped,
    /// No leader of the shard answered.
    Unknown,
}

impl FeederState {
    /// The states that a leader reports.
    pub const REPORTED: [Self; 6] =
        [Self::Connecting, Self::Copying, Self::Streaming, Self::Halted, Self::Full, Self::Stopped];

    pub fn name(self) -> &'static str {
        match self {
            Self::Connecting => "connecting",
            Self::Copying => "copying",
            Self::Streaming => "streaming",
            Self::Halted => "halted",
            Self::Full => "full",
            Self::Stopped => "stopped",
            Self::Unknown => "unknown",
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeederStatus {
    pub shard: ShardId,
    /// The shard's leader.
    pub node: Option<NodeId>,
    pub state: FeederState,
    /// The shard has every write that the source acknowledged longer ago. `None` until this leader has caught up once,
    /// and while slots are halted.
    pub lag_ms: Option<u64>,
    /// Slots that are not completely listed.
    pub copying_slots: usize,
    pub halted_slots: usize,
    /// Why the last attempt failed, until one succeeds.
    pub problem: Option<String>,
}

impl FeederStatus {
    /// `None` if any lag is unknown.
    pub fn highest_lag_ms(all: &[FeederStatus]) -> Option<u64> {
        all.iter().map(|of| of.lag_ms).reduce(|a, b| Some(a?.max(b?)))?
    }

    pub fn warning(&self) -> Option<String> {
        Some(format!(
            "{} does not receive the source's writes: {}",
            self.shard,
            self.problem.as_ref()?
        ))
    }
}
