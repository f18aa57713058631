//! The peers that the timeline calls, and how often.

use std::collections::BTreeSet;
use std::time::Duration;

use raftcache_base::transport::Transport as _;
use raftcache_core::types::NodeId;

use crate::host::Host;

const NODES_PER_INTERVAL: usize = 8;

pub(super) fn connected(host: &Host) -> BTreeSet<NodeId> {
    let table = host.current_table();
    let nodes = table.iter().flat_map(|table| table.nodes.keys().copied());
    nodes.filter(|node| *node != host.node && host.relay.is_connected(*node)).collect()
}

/// Stretches an interval, so that a node's calls and memory do not grow with the cluster.
pub(super) fn paced(host: &Host, interval: Duration) -> Duration {
    let nodes = host.current_table().map_or(0, |table| table.nodes.len());
    interval * nodes.div_ceil(NODES_PER_INTERVAL).max(1) as u32
}
