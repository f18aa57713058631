//! A node's slow requests: `/admin/slowlog`.

use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct SlowLogPage {
    pub node: NodeId,
    /// -1 if the log is off.
    pub threshold_us: i64,
    /// Newest first.
    pub entries: Vec<SlowLogRow>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SlowLogRow {
    pub id: u64,
    pub time_ms: u64,
    pub duration_us: u32,
    /// The part of the duration in which it ran.
    pub ran_us: u32,
    /// It ran for the threshold, or is a script whose caller gave up.
    pub is_cause: bool,
    pub protocol: String,
    pub command: String,
    /// Bytes that are not UTF-8 are written as `\xff`.
    pub key: Option<String>,
    /// The SHA-1 of its script, or the name of its function.
    pub script: Option<String>,
    pub operations: usize,
    pub client: String,
    pub client_name: String,
    pub user: Option<String>,
    pub outcome: String,
    pub error: Option<String>,
    pub forwarded_to: Option<NodeId>,
    pub trace_id: Option<String>,
    pub stages: Vec<StageRow>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StageRow {
    pub name: String,
    pub duration_us: u32,
}
