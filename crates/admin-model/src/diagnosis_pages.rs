//! The bodies of `/admin/doctor` and `/admin/log-level`.

use std::collections::BTreeMap;

use raftcache_base::diagnostics::finding::Finding;
use raftcache_base::diagnostics::live_filter::FilterState;
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

/// Answer of `POST /admin/doctor`.
#[derive(Debug, Serialize, Deserialize)]
pub struct DoctorPage {
    pub node: NodeId,
    /// The node's wall clock before and after its checks, Unix time.
    pub started_us: i64,
    pub finished_us: i64,
    /// The address that the cluster gives to Redis clients; `None` until the node has joined.
    pub resp_addr: Option<String>,
    /// The addresses of all open Redis and Sentinel ports, by their keys in `advertise`.
    pub redis_addrs: BTreeMap<String, String>,
    pub findings: Vec<Finding>,
}

/// Body of `POST /admin/log-level`. Without `level`, nothing changes.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogLevelOrder {
    pub level: Option<String>,
    /// For example `10m`.
    pub duration: Option<String>,
}

/// Answer of `/admin/log-level`.
#[derive(Debug, Serialize, Deserialize)]
pub struct LogLevelPage {
    pub node: NodeId,
    #[serde(flatten)]
    pub state: FilterState,
}
