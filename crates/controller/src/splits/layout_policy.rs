//! Decides how many shards hold slots (docs/adr/0016-shards.md). Pure.
//!
//! The thresholds are far apart. Slots gather if spanning requests cause a fifth of the writes, below half of the size of a
//! split. They spread by the rules of `policy`: at that size or a busy core, and below a hundredth of spanning operations.
//!
//! The measure for gathering is the requests that went to the coordinator. Each counts as if it ran alone, because
//! batching makes it cheaper and not faster. With gathered slots, no request goes there. So the measure for spreading
//! is the operations over several *slots*.
//!
//! A spanning request counts as two writes for each shard, and at least one for each command. A read outside the log
//! counts as nothing. So one transaction over two shards outweighs 16 `SET`s, and any number of `GET`s.

use std::time::Duration;

use raftcache_base::metrics::percent_of;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::quota_policy::CacheLimit;
use raftcache_core::cluster::slot_layout::{LayoutChange, LayoutReason};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_service::GatherAdvice;
use raftcache_service::ShardUsage;
use raftcache_service::hot_keys::{CountsByNode, HotView, NodeActivity};

use crate::splits::overflow::{SLOT_KEYS_MAX, SLOT_SHARE};
use crate::splits::policy::{
    BUSY_PERCENT, PlannedSplit, SplitPolicy, SplitReason, is_spanning_rare, is_steady,
};

/// The share of the logged writes that spanning requests must cause, and their number a minute.
const WRITES_PERCENT_MIN: u64 = 20;
const REQUESTS_PER_MINUTE_MIN: u64 = 120;
/// Of one core, for the work that the shards do in parallel.
const PARALLEL_PERCENT_MAX: u64 = 50;
const GATHER_AFTER: Duration = Duration::from_secs(30);
/// Less data moves so quickly that a wrong decision costs little.
const SMALL_BYTES: u64 = 64 << 20;
const GATHER_SMALL_AFTER: Duration = Duration::from_secs(5);
/// Writes a second of spanning requests that gather such data at once, the first time. Long pipelines are few requests.
/// Later gatherings wait, so this rule cannot cause a cycle.
const HEAVY_RATE_MIN: u64 = 500;
/// The load may have begun just before the first of these seconds ended.
const HEAVY_SECONDS: usize = 2;
/// Each cycle doubles the wait before the slots gather again. One run of a script that leaves its shard sends all its runs
/// to the coordinator for a second, so the two measures can disagree.
const DOUBLINGS_MAX: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ShardDecision {
    Split(PlannedSplit),
    Layout(LayoutChange),
}

/// Why the slots stay spread under a load that spans shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GatherObstacle {
    Nodes,
    ShardSize,
    Operator,
    Leader,
    Setting,
    Size,
    LargeSlot,
    Load,
}

impl GatherObstacle {
    fn advice(self, spanning_percent: u64) -> GatherAdvice {
        const TAGS: &str = "Give keys that are used together one hash tag.";
        const REMOVE: &str =
            "Use hash tags, or run raftcache shard remove until one shard is left.";
        let (obstacle, remedy) = match self {
            Self::Nodes => (
                "the shards are on different nodes",
                "Use hash tags, or only as many nodes as a shard has replicas.",
            ),
            Self::ShardSize => ("each shard has a size of its own", TAGS),
            Self::Operator => ("the shards were changed by an operator, or below level 4", REMOVE),
            Self::Leader => {
                ("an operator has chosen a leader", "Use hash tags, or run raftcache rebalance.")
            }
            Self::Setting => (
                "a node sets cluster.shards, a tier or a shard size",
                "Use hash tags, or restart each node without those settings.",
            ),
            Self::Size => (
                "the data exceeds half of cluster.split_size",
                "Use hash tags, or raise cluster.split_size.",
            ),
            Self::LargeSlot => ("a hash tag or a key is too large to move without a pause", REMOVE),
            Self::Load => ("the other requests keep more than half a core busy", TAGS),
        };
        GatherAdvice { spanning_percent, obstacle: obstacle.to_owned(), remedy: remedy.to_owned() }
    }
}

pub(crate) struct LayoutPolicy {
    splits: SplitPolicy,
    split_bytes: u64,
    split_after: Duration,
    /// Since when every reading has called for gathering.
    spanning_since: Option<Instant>,
    /// How often gathered slots had to spread again for size or load.
    repeats: u32,
    /// What kept the slots spread in the last reading, and that reading's `spanning_percent`.
    obstacle: Option<(GatherObstacle, u64)>,
    /// The reading before had an obstacle too. A short burst of transactions is no reason for advice.
    is_obstacle_lasting: bool,
}

impl LayoutPolicy {
    pub(crate) fn new(split_bytes: u64, split_after: Duration) -> Self {
        let splits = SplitPolicy::new(split_bytes, split_after);
        LayoutPolicy {
            splits,
            split_bytes,
            split_after,
            spanning_since: None,
            repeats: 0,
            obstacle: None,
            is_obstacle_lasting: false,
        }
    }

    /// False if no usage of the shards could lead to a decision, so that nobody has to be asked for it.
    pub(crate) fn needs_reading(table: &RoutingTable, view: &HotView) -> bool {
        is_auto(table, view)
            || table.layout.home.is_some()
            || spanning_percent(table, view).is_some()
    }

    /// Whether a reading could gather the slots now, so that it should not wait for its turn.
    pub(crate) fn is_urgent(&self, table: &RoutingTable, view: &HotView) -> bool {
        self.obstacle.is_none() && is_first_heavy_load(table, view)
    }

    pub(crate) fn forget(&mut self) {
        self.splits.forget();
        self.spanning_since = None;
        self.obstacle = None;
    }

    pub(crate) fn advice(&self) -> Option<GatherAdvice> {
        let (obstacle, percent) = self.obstacle.filter(|_| self.is_obstacle_lasting)?;
        Some(obstacle.advice(percent))
    }

    /// Takes one reading, and returns the change that is due.
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        usage: &ShardUsage,
        view: &HotView,
    ) -> Option<ShardDecision> {
        if !is_steady(table, usage, view) {
            self.forget();
            return None;
        }
        let is_gathered = table.layout.home.is_some();
        let may_split = is_gathered || is_auto(table, view);
        let split = may_split.then(|| self.splits.observe(now, table, usage, view)).flatten();
        let decision = match split {
            _ if is_gathered => ShardDecision::Layout(change_of_gathered(table, view, split)?),
            Some(split) => ShardDecision::Split(split),
            None => ShardDecision::Layout(self.gather(now, table, usage, view)?),
        };
        if split.is_some() && table.layout.reason == Some(LayoutReason::Transactions) {
            self.repeats = self.repeats.saturating_add(1);
        }
        self.forget();
        Some(decision)
    }

    fn gather(
        &mut self,
        now: Instant,
        table: &RoutingTable,
        usage: &ShardUsage,
        view: &HotView,
    ) -> Option<LayoutChange> {
        let since = self.spanning_since.take().unwrap_or(now);
        self.is_obstacle_lasting = self.obstacle.take().is_some();
        let percent = spanning_percent(table, view)?;
        let bytes: u64 = usage.bytes().values().sum();
        // The coordinator's requests run one at a time already.
        let parallel_percent =
            sum(view, |of| of.process.apply_percent_total.into()) * (100 - percent) / 100;
        let obstacles = [
            (GatherObstacle::Nodes, !table.has_colocated_shards()),
            (GatherObstacle::ShardSize, !table.is_sized_by_nodes()),
            (GatherObstacle::Operator, table.layout.is_pinned),
            (GatherObstacle::Leader, table.has_leader_pinned_apart()),
            (GatherObstacle::Setting, is_forbidden(view)),
            (GatherObstacle::Size, bytes >= self.split_bytes / 2),
            (GatherObstacle::LargeSlot, has_large_slot(table, usage)),
            (
                GatherObstacle::Load,
                parallel_percent >= PARALLEL_PERCENT_MAX || would_overload_leader(view),
            ),
        ];
        if let Some((obstacle, _)) = obstacles.into_iter().find(|(_, holds)| *holds) {
            self.obstacle = Some((obstacle, percent));
            return None;
        }
        self.spanning_since = Some(since);
        let wait = match table.layout.reason {
            // A load that changes its kind does not undo a split faster than it caused it.
            Some(LayoutReason::Size | LayoutReason::Load | LayoutReason::Split) => {
                self.split_after.max(GATHER_AFTER) * (1 << self.repeats.min(DOUBLINGS_MAX))
            }
            _ if bytes >= SMALL_BYTES => GATHER_AFTER,
            _ if is_first_heavy_load(table, view) => Duration::ZERO,
            _ => GATHER_SMALL_AFTER,
        };
        let is_due = now >= since + wait && table.allows_layout_change(LayoutChange::Gather);
        is_due.then_some(LayoutChange::Gather)
    }
}

fn change_of_gathered(
    table: &RoutingTable,
    view: &HotView,
    split: Option<PlannedSplit>,
) -> Option<LayoutChange> {
    // One shard has `maxmemory`. After nodes have left, the cache can be larger.
    let keeps_size = table.formed.bytes_max * table.shards.len() as u64 <= table.eviction.maxmemory;
    let may_merge =
        |of: &NodeActivity| of.process.has_auto_shards && of.process.allows_gathering == Some(true);
    match split.map(|split| split.reason) {
        _ if is_forbidden(view) => Some(LayoutChange::Spread(LayoutReason::Setting)),
        Some(SplitReason::Load) => Some(LayoutChange::Spread(LayoutReason::Load)),
        Some(SplitReason::Size | SplitReason::Memory) => {
            Some(LayoutChange::Spread(LayoutReason::Size))
        }
        // Programs may name the shards that the cluster formed with.
        None if table.formed.shards > 1 => None,
        None => (keeps_size && view.nodes.values().all(may_merge)).then_some(LayoutChange::Merge),
    }
}

/// Whether heavy load spans shards whose slots have never gathered or split by themselves.
pub(crate) fn is_first_heavy_load(table: &RoutingTable, view: &HotView) -> bool {
    let is_heavy = |second: &CountsByNode| {
        second.values().map(|of| of.spanning).fold(0, u64::saturating_add) >= HEAVY_RATE_MIN
    };
    table.layout.reason.is_none()
        && view.last_seconds.get(..HEAVY_SECONDS).is_some_and(|last| last.iter().all(is_heavy))
}

fn sum(view: &HotView, rate: impl Fn(&NodeActivity) -> u64) -> u64 {
    view.nodes.values().map(rate).fold(0, u64::saturating_add)
}

/// A node that has joined without the setting must not stop the splits. Nor may one new node start them in a cluster that
/// formed with several shards.
fn is_auto(table: &RoutingTable, view: &HotView) -> bool {
    let mut settings = view.nodes.values().map(|of| of.process.has_auto_shards);
    match table.formed.shards {
        1 => settings.any(|is_on| is_on),
        _ => !view.nodes.is_empty() && settings.all(|is_on| is_on),
    }
}

fn is_forbidden(view: &HotView) -> bool {
    view.nodes.values().any(|of| of.process.allows_gathering == Some(false))
}

/// Whether one leader would be so busy, and spanning operations so rare, that the slots would spread again. Reads can cause that.
fn would_overload_leader(view: &HotView) -> bool {
    is_spanning_rare(sum(view, |of| of.spans.coordinated), sum(view, |of| of.spans.operations))
        && sum(view, |of| of.process.cpu_percent.into()) >= u64::from(BUSY_PERCENT)
}

/// The share of the logged writes that spanning requests cause. `None` if it is no reason to gather, or a node's
/// report is incomplete.
fn spanning_percent(table: &RoutingTable, view: &HotView) -> Option<u64> {
    let is_known = view.nodes.values().all(|of| of.process.allows_gathering.is_some());
    if !is_known || table.shards.len() < 2 {
        return None;
    }
    let spanning = sum(view, |of| of.writes.spanning);
    let percent = percent_of(spanning, spanning.saturating_add(sum(view, |of| of.writes.local)));
    let is_frequent = sum(view, |of| of.writes.spanning_requests) >= REQUESTS_PER_MINUTE_MIN;
    (is_frequent && percent >= WRITES_PERCENT_MIN).then_some(percent)
}

/// Keys without a hash tag follow the number of slots, so a shard's excess over the sparsest shard may all be in one slot.
/// The slots of the first shard do not move.
fn has_large_slot(table: &RoutingTable, usage: &ShardUsage) -> bool {
    let slots = table.planned_slots();
    let slots_of = |shard| slots.get(&shard).map_or(1, |count| (*count).max(1)) as u64;
    let limits = [
        (CacheLimit::Entries, SLOT_KEYS_MAX as u64),
        (CacheLimit::Size, table.eviction.maxmemory / SLOT_SHARE),
    ];
    limits.into_iter().any(|(unit, most)| {
        let held = usage.held(unit);
        let per_slot = held.iter().map(|(shard, held)| held / slots_of(*shard)).min().unwrap_or(0);
        held.iter().skip(1).any(|(shard, held)| held - per_slot * slots_of(*shard) > most)
    })
}

#[cfg(test)]
mod tests;
