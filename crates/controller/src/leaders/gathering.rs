//! Decides which leaders belong on the node of their plain clients, or of their coordinator. That saves round trips. Pure.
//!
//! A leader comes on stricter conditions than those on which it stays, so `leaders::spreader` does not move it back.

use std::collections::BTreeMap;

use raftcache_base::metrics::percent_of;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_service::hot_keys::{CountsByNode, HotView, NodeActivity};

use crate::splits::layout_policy::is_first_heavy_load;

/// A node must attract a shard in this many readings, with only pauses between them.
const READINGS: u32 = 10;
/// The master needs only this many readings if it is the `main_node`. Its clients are sent there, so they will stay.
const MASTER_READINGS: u32 = 3;
/// A pause of all clients for up to this many readings ends no attraction.
const PAUSE_READINGS_MAX: u32 = 10;
/// Operations a second that its clients must send, over all shards.
pub(super) const RATE_MIN: u64 = 500;
/// Operations a second that the `main_node` must receive. They are counted, not sampled, so a steady 20 always passes.
const MAIN_RATE_MIN: u64 = 18;
/// A leader's first move needs only so many seconds, in which one node has `SOLE_PERCENT` of at least `RATE_MIN` operations.
/// The load may have begun just before the first second ended.
const SOLE_SECONDS: usize = 2;
const SOLE_PERCENT: u64 = 90;
/// The first move needs so many seconds if the slots may gather. A transfer would abort their migration.
const SOLE_SECONDS_BEFORE_GATHERING: usize = 4;
/// The weight that a reading keeps at the next one.
const DECAY: f64 = 0.9;
/// The share of a shard's operations that attracts its leader, and the share that holds it.
pub(super) const ATTRACTING_SHARE: f64 = 2.0 / 3.0;
const HOLDING_SHARE: f64 = 0.5;
/// The CPU use from which a node attracts no leader, and from which it holds none.
pub(super) const BUSY_PERCENT: u16 = 80;
pub(super) const OVERLOADED_PERCENT: u16 = 90;

/// A node's claim to the leader of one shard.
#[derive(Clone, Copy, Default)]
struct Attraction {
    node: NodeId,
    readings: u32,
    /// The shard's rate at the node and in total, added up over the readings. At a low rate, most readings have no sample.
    own: f64,
    all: f64,
}

impl Attraction {
    fn is_proven(self, readings_min: u32) -> bool {
        self.readings >= readings_min && self.own > 0.0 && self.own / self.all >= ATTRACTING_SHARE
    }
}

#[derive(Default)]
pub(crate) struct LeaderGatherer {
    attracted: BTreeMap<ShardId, Attraction>,
    /// The readings since the last one with load.
    paused: u32,
    /// The target of each shard's last move.
    gathered: BTreeMap<ShardId, NodeId>,
}

impl LeaderGatherer {
    pub(crate) fn forget_load(&mut self) {
        self.attracted.clear();
    }

    /// Takes one reading, and returns the move that is due, as (shard, old leader, new leader).
    pub(crate) fn observe(
        &mut self,
        table: &RoutingTable,
        view: &HotView,
        master: Option<NodeId>,
        may_move: impl Fn(ShardId) -> bool,
    ) -> Option<(ShardId, NodeId, NodeId)> {
        let nodes = view.nodes.iter().map(|(node, of)| (*node, of));
        let main = main_node(view);
        let willing =
            Vec::from_iter(nodes.filter(|(node, of)| wants_leaders(table, main, *node, of)));
        let is_quiet = all_operations(view) < MAIN_RATE_MIN;
        let is_pause = is_quiet && willing.is_empty();
        self.paused = if is_pause { self.paused.saturating_add(1) } else { 0 };
        if is_pause && self.paused <= PAUSE_READINGS_MAX {
            return None;
        }
        let (earlier, mut due) = (std::mem::take(&mut self.attracted), None);
        let master = master.filter(|_| master == main);
        let main = willing.iter().find(|(node, _)| Some(*node) == main);
        for (&shard, placement) in &table.shards {
            let sampled = willing.iter().find(|(_, of)| share(view, of, shard) >= ATTRACTING_SHARE);
            let Some(&(to, of)) = sampled.or(main) else { continue };
            let Some(from) = placement.replicas.first().map(|placed| placed.node) else { continue };
            if !table.may_gather_leader(shard, from, to) {
                continue;
            }
            let before = earlier.get(&shard).copied().filter(|before| before.node == to);
            let before = before.unwrap_or_default();
            let attraction = Attraction {
                node: to,
                readings: READINGS.min(before.readings + 1),
                own: DECAY * before.own + rate_of(&of.shards, shard),
                all: DECAY * before.all + rate_of(&view.shards, shard),
            };
            self.attracted.insert(shard, attraction);
            let readings_min = if master == Some(to) { MASTER_READINGS } else { READINGS };
            if attraction.is_proven(readings_min) && may_move(shard) {
                due.get_or_insert((shard, from, to));
            }
        }
        self.gathered.retain(|shard, _| table.shards.contains_key(shard));
        self.gathered.extend(due.map(|(shard, _, to)| (shard, to)));
        due
    }

    /// Whether the leader of `shard` stays on `node` for its clients. Clients that route by themselves are always at the
    /// leader, so beside them only an earlier move counts. A new controller's leader sees that by the uneven numbers.
    pub(crate) fn holds(
        &self,
        table: &RoutingTable,
        view: &HotView,
        shard: ShardId,
        node: NodeId,
    ) -> bool {
        let has_plain_clients = || {
            self.gathered.get(&shard) == Some(&node)
                || !has_routing_clients(view)
                || table.preferred_on(node).count() > table.shards.len().div_ceil(table.nodes.len())
        };
        view.nodes.get(&node).is_some_and(|of| {
            of.process.cpu_percent < OVERLOADED_PERCENT
                && share(view, of, shard) >= HOLDING_SHARE
                && has_plain_clients()
        })
    }
}

/// The move of a leader that has not moved yet to the node with nearly all clients, as (shard, old leader, new leader).
pub(super) fn first_move(
    table: &RoutingTable,
    view: &HotView,
    has_moved: impl Fn(ShardId) -> bool,
) -> Option<(ShardId, NodeId, NodeId)> {
    let may_gather = is_first_heavy_load(table, view);
    let count = if may_gather { SOLE_SECONDS_BEFORE_GATHERING } else { SOLE_SECONDS };
    let (newest, earlier) = view.last_seconds.get(..count)?.split_first()?;
    let to = sole_node(newest)?;
    let of = view.nodes.get(&to)?;
    let attracts = earlier.iter().all(|second| sole_node(second) == Some(to))
        && are_clients_plain(table, view)
        && wants_leaders(table, Some(to), to, of);
    table.active_shards().filter(|shard| attracts && !has_moved(*shard)).find_map(|shard| {
        let from = table.shards.get(&shard)?.replicas.first()?.node;
        let is_due =
            share(view, of, shard) >= ATTRACTING_SHARE && table.may_gather_leader(shard, from, to);
        is_due.then_some((shard, from, to))
    })
}

fn sole_node(second: &CountsByNode) -> Option<NodeId> {
    let all = second.values().map(|of| of.operations).fold(0, u64::saturating_add);
    let (node, of) = second.iter().max_by_key(|(_, of)| of.operations)?;
    (all >= RATE_MIN && percent_of(of.operations, all) >= SOLE_PERCENT).then_some(*node)
}

pub(super) fn has_routing_clients(view: &HotView) -> bool {
    view.nodes.values().any(|of| of.process.has_routing_clients)
}

/// Clients that route by themselves follow any leader, and want several leaders spread.
pub(super) fn are_clients_plain(table: &RoutingTable, view: &HotView) -> bool {
    table.has_one_active_shard() || !has_routing_clients(view)
}

/// The node that receives two thirds of all operations, unless they are very few.
pub(super) fn main_node(view: &HotView) -> Option<NodeId> {
    let all = all_operations(view);
    let (node, of) = view.nodes.iter().max_by_key(|(_, of)| of.spans.operations)?;
    let own = of.spans.operations;
    (own >= MAIN_RATE_MIN && own as f64 / all as f64 >= ATTRACTING_SHARE).then_some(*node)
}

pub(super) fn all_operations(view: &HotView) -> u64 {
    view.nodes.values().map(|of| of.spans.operations).fold(0, u64::saturating_add)
}

/// Reads from a follower's copy are not forwarded, and their clients would avoid the new leader again.
pub(super) fn wants_leaders(
    table: &RoutingTable,
    main: Option<NodeId>,
    node: NodeId,
    of: &NodeActivity,
) -> bool {
    let own = table.preferred_on(node).filter_map(|shard| of.shards.get(&shard).copied());
    let foreign = of.operations() - own.fold(0, u64::saturating_add);
    (of.operations() >= RATE_MIN || main == Some(node))
        && of.mix.follower_reads <= foreign / 2
        && of.process.cpu_percent < BUSY_PERCENT
}

/// The share of a shard's operations that one node receives.
pub(super) fn share(view: &HotView, of: &NodeActivity, shard: ShardId) -> f64 {
    rate_of(&of.shards, shard) / rate_of(&view.shards, shard).max(1.0)
}

fn rate_of(rates: &BTreeMap<ShardId, u64>, shard: ShardId) -> f64 {
    rates.get(&shard).copied().unwrap_or(0) as f64
}
