//! Says at which node a shard's load counts, for the rules of `gathering` and `spreader`. Pure.
//!
//! Load counts where its clients are, with two exceptions. Operations that span shards count at their coordinator. Heavy
//! load of plain clients at several nodes counts at one of them: most of it is forwarded, wherever the leaders are. Leaders
//! on one node share one beat, so each write needs fewer flushes and messages. That pays while the node has CPU time to spare.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use raftcache_core::cluster::table::{RoutingTable, ShardPlacement};
use raftcache_core::types::NodeId;
use raftcache_service::hot_keys::{CountsByNode, HotView, NodeActivity, RequestCounts};

use crate::leaders::gathering::{
    ATTRACTING_SHARE, BUSY_PERCENT, RATE_MIN, all_operations, has_routing_clients, main_node,
    share, wants_leaders,
};
use crate::leaders::spreader::is_settled;

/// Up to this share of the operations, the coordinator attracts no leader.
const COORDINATED_SHARE: f64 = 0.1;
/// Operations a second that bring the leaders together. Below it, few writes would share a beat. They stay from `RATE_MIN` on.
const HEAVY_RATE_MIN: u64 = 5_000;
/// The CPU use from which a node takes no leaders that are spread. It leaves room for their work below `OVERLOADED_PERCENT`.
const SPARE_PERCENT: u32 = 55;

pub(super) struct CountedLoad<'a> {
    pub(super) view: Cow<'a, HotView>,
    /// The other leaders follow that of the lowest shard.
    pub(super) is_coordinated: bool,
}

impl<'a> CountedLoad<'a> {
    /// `None` while no leader may move.
    pub(super) fn new(table: &RoutingTable, view: &'a HotView) -> Option<Self> {
        if !table.reaches_floor() || !is_settled(table) || !view.missing_nodes.is_empty() {
            return None;
        }
        let coordinated = through_coordinator(table, view);
        let is_coordinated = coordinated.is_some();
        let view = coordinated.map_or(Cow::Borrowed(view), Cow::Owned);
        Some(Self { view: at_one_node(table, &view).map_or(view, Cow::Owned), is_coordinated })
    }
}

/// The load as the leaders receive it: an operation that spans shards comes from the coordinator's node. The lowest shard
/// keeps its clients' load, because its leader is the coordinator. `None` if few operations span shards.
fn through_coordinator(table: &RoutingTable, view: &HotView) -> Option<HotView> {
    let coordinated =
        view.nodes.values().map(|of| of.spans.coordinated).fold(0, u64::saturating_add);
    let is_rare = coordinated as f64 <= all_operations(view) as f64 * COORDINATED_SHARE;
    if is_rare || table.layout.home.is_some() {
        return None;
    }
    let (&lowest, placement) = table.shards.first_key_value()?;
    let leader = placement.replicas.first()?.node;
    let main = main_node(view);
    // Leaders that went to a coordinator that is about to move would stay behind until they have cooled down.
    let attracts = |(node, of): &(&NodeId, &NodeActivity)| {
        wants_leaders(table, main, **node, of)
            && share(view, of, lowest) >= ATTRACTING_SHARE
            && table.may_gather_leader(lowest, leader, **node)
    };
    let coordinator = view.nodes.iter().find(attracts).map_or(leader, |(node, _)| *node);
    let mut nodes = view.nodes.clone();
    let mut shards = view.shards.clone();
    for &shard in table.shards.keys().skip(1) {
        let mut moved = 0_u64;
        for of in nodes.values_mut() {
            let Some(rate) = of.shards.get_mut(&shard) else { continue };
            let spanning = rate.saturating_mul(of.spans.coordinated) / of.spans.operations.max(1);
            moved = moved.saturating_add(spanning.min(*rate));
            *rate = rate.saturating_sub(spanning);
        }
        // No sample shows the keys that scripts do not declare.
        let unseen = (coordinated / table.shards.len() as u64).saturating_sub(moved);
        let total = shards.entry(shard).or_default();
        *total = total.saturating_add(unseen);
        let rate = nodes.get_mut(&coordinator)?.shards.entry(shard).or_default();
        *rate = rate.saturating_add(moved + unseen);
    }
    Some(HotView { nodes, shards, last_seconds: view.last_seconds.clone(), ..HotView::default() })
}

/// The load as if the clients of all nodes were at the node that leads most shards, so that the rules of `gathering` take
/// the other leaders there, and hold them. A shard that one node attracts keeps its load. `None` if the leaders have no
/// such reason to meet.
fn at_one_node(table: &RoutingTable, view: &HotView) -> Option<HotView> {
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
