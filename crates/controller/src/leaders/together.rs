//! Brings the leaders to one node while heavy load of plain clients arrives at several. Pure.
//!
//! Such clients have most of their requests forwarded, wherever the leaders are. Leaders on one node share one beat, so
//! the cluster needs fewer flushes and messages for each write. That pays as long as this node has CPU time to spare.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::NodeId;
use raftcache_service::hot_keys::{CountsByNode, HotView, RequestCounts};

use crate::leaders::gathering::{
    ATTRACTING_SHARE, BUSY_PERCENT, RATE_MIN, all_operations, has_routing_clients, main_node, share,
};

/// Operations a second that bring the leaders together. Below it, few writes would share a beat. They stay from `RATE_MIN` on.
const HEAVY_RATE_MIN: u64 = 5_000;
/// The CPU use from which a node takes no leaders that are spread. It leaves room for their work below `OVERLOADED_PERCENT`.
const SPARE_PERCENT: u32 = 55;

/// The load as if the clients of all nodes were at the node that leads most shards, so that the rules of `gathering` take
/// the other leaders there, and hold them. A shard that one node attracts keeps its load. `None` if the leaders have no
/// such reason to meet.
pub(super) fn at_one_node(table: &RoutingTable, view: &HotView) -> Option<HotView> {
    let placements = || table.active_shards().filter_map(|shard| table.shards.get(&shard));
    let mut led = BTreeMap::<NodeId, usize>::new();
    placements().filter_map(preferred).for_each(|node| *led.entry(node).or_default() += 1);
    // A leader that has left an overloaded node must not draw the others after it.
    let host = placements().filter_map(preferred).min_by_key(|node| Reverse(led[node]))?;
    let hosts_all = placements().all(|of| of.replicas.iter().any(|placed| placed.node == host));
    let is_spread = !table.has_one_active_shard() && main_node(view).is_none();
    if !hosts_all || !is_spread || has_routing_clients(view) {
        return None;
    }
    let has_begun = led[&host] > placements().count().div_ceil(table.nodes.len());
    if !has_begun && !may_begin(view, host) {
        return None;
    }
    let rate_min = if has_begun { RATE_MIN } else { HEAVY_RATE_MIN };
    let is_heavy = |second: &CountsByNode| total(second).operations >= rate_min;
    let heavy_seconds = view.last_seconds.iter().take_while(|second| is_heavy(second));
    let last_seconds = Vec::from_iter(heavy_seconds.map(|it| [(host, total(it))].into()));
    if last_seconds.is_empty() && all_operations(view) < rate_min {
        return None;
    }
    let mut nodes = view.nodes.clone();
    for (&shard, &rate) in &view.shards {
        if view.nodes.values().all(|of| share(view, of, shard) < ATTRACTING_SHARE) {
            nodes.values_mut().for_each(|of| _ = of.shards.remove(&shard));
            nodes.get_mut(&host)?.shards.insert(shard, rate);
        }
    }
    let follower_reads = view.nodes.values().map(|of| of.mix.follower_reads);
    nodes.get_mut(&host)?.mix.follower_reads = follower_reads.fold(0, u64::saturating_add);
    Some(HotView { nodes, shards: view.shards.clone(), last_seconds, ..HotView::default() })
}

/// Whether `host` has clients of its own, and CPU time for the work of all leaders. Their applies and scripts are measured.
fn may_begin(view: &HotView, host: NodeId) -> bool {
    let Some(own) = view.nodes.get(&host) else { return false };
    let others = view.nodes.iter().filter(|(node, _)| **node != host);
    let applying: u32 = others.map(|(_, of)| u32::from(of.process.apply_percent_total)).sum();
    let cpu_percent = u32::from(own.process.cpu_percent);
    cpu_percent < SPARE_PERCENT
        && cpu_percent + applying / u32::from(own.process.cores.max(1)) < u32::from(BUSY_PERCENT)
        && own.spans.operations >= all_operations(view) / (2 * view.nodes.len() as u64)
}

fn preferred(placement: &ShardPlacement) -> Option<NodeId> {
    placement.replicas.first().map(|placed| placed.node)
}

fn total(second: &CountsByNode) -> RequestCounts {
    second.values().fold(RequestCounts::default(), |sum, of| RequestCounts {
        operations: sum.operations.saturating_add(of.operations),
        spanning: sum.spanning.saturating_add(of.spanning),
    })
}
