//! Decides when automatic shards split, and into how many (docs/adr/0016-shards.md). Pure.
//!
//! Splits end under any load: each reason has a measure that a split improves and that the nodes bound.

use std::collections::BTreeMap;
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::preview::nodes_of_new_shards;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::limits::SHARD_BYTES_MAX_FLOOR;
use raftcache_core::types::{NodeId, ShardId};
use raftcache_service::ShardUsage;
use raftcache_service::hot_keys::{HotView, NodeActivity};

use crate::leaders::spreader::is_settled;

/// Automatic splits stop here.
const SHARDS_MAX: usize = 64;
const FULL_PERCENT: u64 = 70;
/// A split for memory must grow the cache by this much.
const GROWTH_PERCENT_MIN: u64 = 10;
/// A full node waits this many times shorter, because it is about to evict.
const MEMORY_HASTE: u32 = 10;
pub(super) const BUSY_PERCENT: u16 = 70;
const IDLE_PERCENT: u16 = 35;
/// Splitting slows the requests that span slots. Above this share of operations, only memory is a reason.
const SPANNING_PERCENT_MAX: u64 = 1;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum SplitReason {
    Memory,
    Size,
    Load,
}

impl SplitReason {
    pub(crate) fn name(self) -> &'static str {
        match self {
            SplitReason::Memory => "memory",
            SplitReason::Size => "size",
            SplitReason::Load => "load",
        }
    }
}

/// From so many shards to so many.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PlannedSplit {
    pub(crate) from: u16,
    pub(crate) to: u16,
    pub(crate) reason: SplitReason,
}

/// The readings since a reason began to hold.
struct SplitEvidence {
    since: Instant,
    operations: u64,
    spanning: u64,
}

pub(crate) struct SplitPolicy {
    split_bytes: u64,
    split_after: Duration,
    evidence: BTreeMap<SplitReason, SplitEvidence>,
}

/// Whether nothing moves, and all nodes and replicas have reported.
pub(crate) fn is_steady(table: &RoutingTable, usage: &ShardUsage, view: &HotView) -> bool {
    let is_heard = |node: &NodeId| view.nodes.contains_key(node) || !table.takes_replicas(*node);
    is_settled(table) && usage.is_complete(table) && table.nodes.keys().all(is_heard)
}

/// Shards that gathering has emptied do not count.
fn shards_in_use(table: &RoutingTable) -> usize {
    if table.layout.home.is_some() { 1 } else { table.shards.len() }
}

impl SplitPolicy {
    pub(crate) fn new(split_bytes: u64, split_after: Duration) -> Self {
        SplitPolicy { split_bytes, split_after, evidence: BTreeMap::new() }
    }

    pub(crate) fn forget(&mut self) {
        self.evidence.clear();
    }

    /// Takes one reading of a cluster that `is_steady`, and returns the split that is due.
    /// Gathered slots count as one shard, and go to all.
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        usage: &ShardUsage,
        view: &HotView,
    ) -> Option<PlannedSplit> {
        // A limit of each shard would grow with their number.
        if !table.is_sized_by_nodes() {
            self.forget();
            return None;
        }
        let bytes = usage.bytes();
        let is_large = bytes.values().sum::<u64>() > self.split_bytes * shards_in_use(table) as u64;
        let reasons = [
            (SplitReason::Memory, has_full_node(table, &bytes)),
            (SplitReason::Size, is_large),
            (SplitReason::Load, needs_more_cores(table, view)),
        ];
        let split = reasons.into_iter().find_map(|(reason, holds)| {
            let to = holds.then(|| shards_for(table, reason)).flatten();
            let is_due = self.has_lasted(now, reason, to.is_some(), view);
            Some(PlannedSplit {
                from: shards_in_use(table) as u16,
                to: to.filter(|_| is_due)?,
                reason,
            })
        })?;
        self.forget();
        Some(split)
    }

    fn has_lasted(
        &mut self,
        now: Instant,
        reason: SplitReason,
        holds: bool,
        view: &HotView,
    ) -> bool {
        let earlier = self.evidence.remove(&reason);
        if !holds {
            return false;
        }
        let mut seen = earlier.unwrap_or(SplitEvidence { since: now, operations: 0, spanning: 0 });
        for node in view.nodes.values() {
            seen.operations = seen.operations.saturating_add(node.operations());
            // Samples see only the keys that a script declares.
            let counted = node.spans.coordinated.saturating_add(node.spans.multi_slot_scripts);
            seen.spanning = seen.spanning.saturating_add(node.mix.spanning.max(counted));
        }
        let is_memory = reason == SplitReason::Memory;
        if now < seen.since + self.split_after / if is_memory { MEMORY_HASTE } else { 1 } {
            self.evidence.insert(reason, seen);
            return false;
        }
        is_memory || is_spanning_rare(seen.spanning, seen.operations)
    }
}

/// Whether so few of the `operations` span slots that size and load are reasons to split.
pub(super) fn is_spanning_rare(spanning: u64, operations: u64) -> bool {
    spanning <= operations / 100 * SPANNING_PERCENT_MAX
}

/// The sum of `bytes` over the shards with a replica on `node`.
pub(crate) fn bytes_on(table: &RoutingTable, bytes: &BTreeMap<ShardId, u64>, node: NodeId) -> u64 {
    let here = table.shards.iter().filter(|(_, of)| of.all().any(|placed| placed.node == node));
    here.filter_map(|(shard, _)| bytes.get(shard)).sum()
}

fn has_full_node(table: &RoutingTable, bytes: &BTreeMap<ShardId, u64>) -> bool {
    table.nodes.keys().any(|node| {
        let held = bytes_on(table, bytes, *node);
        100 * held > FULL_PERCENT * table.formed.bytes_max * table.held_by(*node) as u64
    })
}

/// Whether another shard would put an idle core to work, on a busy leader's node or on a node that leads nothing.
fn needs_more_cores(table: &RoutingTable, view: &HotView) -> bool {
    // No split divides a key.
    if view.hot.first().is_some_and(|(_, load)| load.requests > view.requests / 2) {
        return false;
    }
    let is_in_use = |shard| table.layout.home.is_none_or(|home| home == shard);
    let leads = |node: NodeId| table.preferred_on(node).any(is_in_use);
    let takers = || view.nodes.iter().filter(|(node, _)| table.takes_replicas(**node));
    let has_idle_node = shards_in_use(table) < takers().count()
        && takers().any(|(node, of)| !leads(*node) && of.process.cpu_percent < IDLE_PERCENT);
    let has_routing_clients = view.nodes.values().any(|of| of.process.has_routing_clients);
    let all = view.nodes.values().map(NodeActivity::operations).fold(0, u64::saturating_add);
    view.nodes.iter().filter(|(node, _)| leads(**node)).any(|(node, of)| {
        if of.process.cpu_percent < BUSY_PERCENT {
            return of.process.apply_percent >= BUSY_PERCENT
                && table.held_by(*node).min(shards_in_use(table)) < usize::from(of.process.cores);
        }
        // Forwarding its own plain clients to another leader would not relieve the node.
        has_idle_node && (has_routing_clients || of.operations() < all / 2)
    })
}

/// The smallest number of shards that helps. The cache must not shrink, and no node may exceed its memory. With four
/// nodes and three replicas, for example, it takes four shards to gain room.
fn shards_for(table: &RoutingTable, reason: SplitReason) -> Option<u16> {
    let (shards, average) = (table.shards.len(), table.formed.bytes_max);
    if table.layout.home.is_some() {
        // The empty shards are on the same nodes, so they add no memory.
        return (reason != SplitReason::Memory).then_some(shards as u16);
    }
    let total = average * shards as u64;
    let wanted =
        total + if reason == SplitReason::Memory { total / 100 * GROWTH_PERCENT_MIN } else { 0 };
    let mut held: BTreeMap<NodeId, u64> =
        table.nodes.keys().map(|node| (*node, table.held_by(*node) as u64)).collect();
    let count = table.nodes.len().min(SHARDS_MAX.saturating_sub(shards));
    let mut candidates =
        nodes_of_new_shards(table, count as u16).into_iter().zip(shards as u64 + 1..);
    candidates.find_map(|(nodes, shards)| {
        nodes.into_iter().for_each(|node| *held.entry(node).or_default() += 1);
        // As the controller will size them.
        let each = (table.eviction.maxmemory / held.values().max()?).max(total / shards);
        let fits = held.iter().all(|(node, replicas)| each * replicas <= room_of(table, *node));
        (fits && each >= SHARD_BYTES_MAX_FLOOR.max(wanted / shards)).then_some(shards as u16)
    })
}

/// The logical bytes that a split may give to a node. A node that joined may be smaller than `maxmemory`.
fn room_of(table: &RoutingTable, node: NodeId) -> u64 {
    let offer = table.memory.nodes.get(&node).map(|of| of.maxmemory.max(of.process_max / 2));
    let offer = offer.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
    offer.min(table.eviction.maxmemory).max(table.formed.bytes_max * table.held_by(node) as u64)
}

#[cfg(test)]
pub(super) mod tests;
