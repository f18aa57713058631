//! The states of a node's circuit breakers: `/admin/circuit-breakers`.

use raftcache_core::types::{NodeId, ShardId};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct BreakersPage {
    pub node: NodeId,
    pub cluster: ClusterBreaker,
    pub peers: Vec<PeerBreaker>,
    pub keys: Vec<KeyBreakerRow>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct KeyBreakerRow {
    /// Safe to print on a terminal.
    pub key: String,
    pub database: u8,
    pub access: String,
    pub state: BreakerState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BreakerState {
    #[default]
    Closed,
    Open,
    HalfOpen,
}

impl BreakerState {
    pub const ALL: [Self; 3] = [Self::Closed, Self::Open, Self::HalfOpen];

    pub fn name(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::Open => "open",
            Self::HalfOpen => "half_open",
        }
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ClusterBreaker {
    pub state: BreakerState,
    pub shards: usize,
    pub shards_without_quorum: Vec<ShardId>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PeerBreaker {
    pub node: NodeId,
    pub state: BreakerState,
    pub connected: bool,
    /// Share of the recently forwarded frames that got no answer.
    pub error_percent: u32,
    /// Unanswered frames in a row that open the breaker.
    pub threshold: u32,
}
