//! The few metrics that a node adds to the cluster's status. A client derives rates from two readings.

use serde::{Deserialize, Serialize};

/// Totals since the process started, and a few gauges.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCounters {
    /// Readings with different start times cannot be compared.
    pub started_unix_ms: u64,
    /// The node's clock at this reading.
    pub time_unix_ms: u64,
    pub operations: u64,
    pub requests: u64,
    /// Requests with the outcome `rejected` or `unknown`.
    pub requests_failed: u64,
    /// Ascending bounds in microseconds, each with the requests that took at most that long.
    pub latency_buckets: Vec<(u64, u64)>,
    pub hits: u64,
    pub misses: u64,
    /// Counted while this node led the shard, as are hits and misses.
    pub evictions: u64,
    pub connections: u64,
    pub resident_bytes: Option<u64>,
    /// Logical bytes of the node's replicas, and the same before compression. `NodeStatus::with_counters` sets both.
    pub stored_bytes: u64,
    pub plain_bytes: u64,
    #[serde(flatten)]
    pub resources: ResourceUse,
}

/// A node's CPU and disk, as last measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceUse {
    /// The used share of `cpu_millicores`.
    pub cpu_percent: Option<u16>,
    /// The CPUs that the node's workers can use, in thousandths.
    pub cpu_millicores: Option<u32>,
    /// Of the file system of the data directory.
    pub disk_free_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
}
