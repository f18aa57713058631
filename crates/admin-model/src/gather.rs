//! Fetches the nodes' status pages and merges them into the cluster's status.

pub(crate) mod survivors;

use futures_util::future::join_all;
use raftcache_core::types::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    FaultTolerance, LoadProgress, NodeStatus, NodeSummary, ShardUsage, StatusPage, TableSummary,
};

/// The status of a cluster; the JSON of `raftcache status --json`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// Newest routing table that any node holds.
    pub table: TableSummary,
    /// One for each node of the table, by id.
    pub nodes: Vec<NodeReport>,
    /// See `FaultTolerance::failures`.
    pub failures_survived: Option<usize>,
}

/// A node's status, or why it is missing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    pub status: Option<NodeStatus>,
    pub error: Option<String>,
}

impl ClusterStatus {
    pub fn new(table: TableSummary, mut nodes: Vec<NodeReport>) -> Self {
        nodes.sort_by_key(|report| report.node);
        let statuses = nodes.iter().filter_map(|report| report.status.as_ref());
        let failures_survived = FaultTolerance::new(&table, statuses).failures;
        ClusterStatus { table, nodes, failures_survived }
    }

    /// The statuses of the nodes that answered.
    pub fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().flat_map(|report| &report.status)
    }

    pub fn usage(&self) -> ShardUsage {
        ShardUsage::new(self.statuses().flat_map(|status| &status.replicas).cloned().collect())
    }

    /// The starts and copies that are under way.
    pub fn loading(&self) -> impl Iterator<Item = &LoadProgress> {
        self.statuses().flat_map(|status| &status.loading)
    }

    /// Every node answered, is ready, runs its replicas and accepts writes, no alarm is active, and no shard is closed.
    pub fn healthy(&self) -> bool {
        self.table.alarms.is_empty()
            && self.table.closed_shards().next().is_none()
            && self.nodes.iter().all(|report| {
                report.status.as_ref().is_some_and(|s| {
                    s.ready
                        && s.move_stalled.is_none()
                        && s.refuses_writes.is_empty()
                        && s.transactions_blocked.is_empty()
                        && s.slow_because.is_empty()
                        && s.fatal_entries.is_empty()
                })
            })
    }
}

/// Fetches the status of every other node in one node's table, with `ask`. Failures are reported in the result.
pub async fn gather_from<F: Future<Output = anyhow::Result<StatusPage>>>(
    first: StatusPage,
    ask: impl Fn(NodeSummary) -> F,
) -> ClusterStatus {
    let peers = first.table.nodes.iter().filter(|node| node.node != first.status.node);
    let others = join_all(peers.map(|node| {
        let (id, page) = (node.node, ask(node.clone()));
        async move { (id, page.await.map_err(|error| format!("{error:#}"))) }
    }))
    .await;
    let mut table = first.table.clone();
    let mut nodes =
        vec![NodeReport { node: first.status.node, status: Some(first.status), error: None }];
    for (node, page) in others {
        nodes.push(match page {
            Ok(page) if page.status.node != node => {
                let error = format!("its address leads to node {} from here", page.status.node.0);
                NodeReport { node, status: None, error: Some(error) }
            }
            Ok(page) => {
                if page.table.epoch > table.epoch {
                    table = page.table;
                }
                NodeReport { node, status: Some(page.status), error: None }
            }
            Err(error) => NodeReport { node, status: None, error: Some(error) },
        });
    }
    ClusterStatus::new(table, nodes)
}
