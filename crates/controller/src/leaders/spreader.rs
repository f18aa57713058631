//! Spreads the preferred leaders by load, except those that `leaders::gathering` takes to their clients. Pure.
//!
//! Every shift lowers the larger load of two nodes, so under a steady load the shifts end.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::machine::LeaderShift;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{NodeId, ShardId};
use raftcache_service::hot_keys::HotView;

use crate::leaders::counted_load::CountedLoad;
use crate::leaders::gathering::{LeaderGatherer, first_move};
use crate::safeguards::ControllerSafeguards as _;

/// The time that the rates of a `HotView` cover.
pub(super) const READING_INTERVAL: Duration = Duration::from_secs(3);
const WINDOW_READINGS: u32 = 10;
/// A shift must help in each of this many consecutive windows.
const WINDOWS: usize = 4;
/// A shifted leadership stays for this long.
const COOLDOWN: Duration = Duration::from_secs(600);
/// A busy node leads at least this many operations a second, and `BUSY_FACTOR` times the mean of all nodes.
const BUSY_RATE_MIN: f64 = 1_000.0;
const BUSY_FACTOR: f64 = 1.25;
/// Both nodes must end below the busy node's load by this share of it.
const GAIN_MIN: f64 = 0.1;

/// Operations a second.
type ShardRates = BTreeMap<ShardId, f64>;

#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderMove {
    pub(super) shift: LeaderShift,
    /// To the shard's clients, rather than off a busy node.
    pub(super) gathers: bool,
}

/// One is taken in each `READING_INTERVAL`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) now: Instant,
    /// The node that Sentinels or a load balancer send clients to.
    pub(super) master: Option<NodeId>,
}

/// Decides from the recent load.
#[derive(Default)]
pub(super) struct LoadSpreader {
    /// The unfinished window, and its number of readings.
    current: (ShardRates, u32),
    /// Newest first.
    windows: VecDeque<ShardRates>,
    cooling_until: BTreeMap<ShardId, Instant>,
    /// Clients have held these leaders in a recent reading. One reading of an overload must not release them.
    held_until: BTreeMap<ShardId, Instant>,
    /// The shards whose leaders have had their first move.
    moved: BTreeSet<ShardId>,
    gatherer: LeaderGatherer,
}

impl LoadSpreader {
    pub(super) fn forget_load(&mut self) {
        (self.current, self.windows) = Default::default();
        self.gatherer.forget_load();
    }

    /// The move that is due. Only a `reading` counts for the rules that need a series of them.
    pub(super) fn next_move(
        &mut self,
        table: &RoutingTable,
        view: &HotView,
        reading: Option<Reading>,
    ) -> Option<LeaderMove> {
        let Some(load) = CountedLoad::new(table, view) else {
            if reading.is_some() {
                self.forget_load();
            }
            return None;
        };
        self.first_move(table, &load.view).or_else(|| self.observe(table, &load, reading?))
    }

    /// Needs no series of readings. It starts no cool-down, or a burst at one node would keep a leader from its lasting
    /// clients at another.
    fn first_move(&mut self, table: &RoutingTable, view: &HotView) -> Option<LeaderMove> {
        self.moved.retain(|shard| table.shards.contains_key(shard));
        let (shard, from, to) = first_move(table, view, |shard| self.moved.contains(&shard))?;
        self.moved.insert(shard);
        (self.current, self.windows) = Default::default();
        Some(LeaderMove { shift: LeaderShift { shard, from, to, back: None }, gathers: true })
    }

    fn observe(
        &mut self,
        table: &RoutingTable,
        load: &CountedLoad<'_>,
        Reading { now, master }: Reading,
    ) -> Option<LeaderMove> {
        let view = &*load.view;
        self.cooling_until
            .retain(|_, until| now < *until && !is_disabled(Safeguard::LeaderCooldown));
        self.held_until.retain(|_, until| now < *until);
        for &node in table.nodes.keys() {
            let held = table
                .preferred_on(node)
                .filter(|shard| self.gatherer.holds(table, view, *shard, node));
            self.held_until
                .extend(held.map(|shard| (shard, now + READING_INTERVAL * WINDOW_READINGS)));
        }
        // Moving the coordinator spreads no load, because the other leaders would follow it.
        if let Some(lowest) = table.shards.keys().next().filter(|_| load.is_coordinated) {
            self.held_until.insert(*lowest, now + READING_INTERVAL * WINDOW_READINGS);
        }
        let may_move = |shard| !self.cooling_until.contains_key(&shard);
        let due = match self.gatherer.observe(table, view, master, may_move) {
            Some((shard, from, to)) => {
                LeaderMove { shift: LeaderShift { shard, from, to, back: None }, gathers: true }
            }
            None => LeaderMove { shift: self.spread(table, view)?, gathers: false },
        };
        self.cooling_until.extend(due.shift.transfers().map(|(shard, ..)| (shard, now + COOLDOWN)));
        self.moved.extend(due.shift.transfers().map(|(shard, ..)| shard));
        (self.current, self.windows) = Default::default();
        Some(due)
    }

    fn spread(&mut self, table: &RoutingTable, view: &HotView) -> Option<LeaderShift> {
        let (rates, readings) = &mut self.current;
        for (shard, rate) in &view.shards {
            *rates.entry(*shard).or_default() += *rate as f64 / f64::from(WINDOW_READINGS);
        }
        *readings += 1;
        if *readings < WINDOW_READINGS {
            return None;
        }
        self.windows.truncate(WINDOWS - 1);
        self.windows.push_front(std::mem::take(&mut self.current).0);
        if self.windows.len() < WINDOWS {
            return None;
        }
        self.best_shift(table)
    }

    /// The shift that gains most in its worst window. Of equal ones the first, so one transfer rather than two.
    fn best_shift(&self, table: &RoutingTable) -> Option<LeaderShift> {
        let loads = Vec::from_iter(self.windows.iter().map(|rates| WindowLoad::new(table, rates)));
        let movable = |node| {
            table.preferred_on(node).filter(|shard| {
                !self.cooling_until.contains_key(shard) && !self.held_until.contains_key(shard)
            })
        };
        let nodes = || table.nodes.keys().copied();
        let (mut best, mut best_gain) = (None, 0.0);
        for from in nodes().filter(|node| loads.iter().all(|load| load.is_busy(*node))) {
            let heavy =
                movable(from).filter(|shard| loads.iter().all(|load| load.is_heavy(*shard, from)));
            for (shard, to) in heavy.flat_map(|shard| nodes().map(move |to| (shard, to))) {
                for back in std::iter::once(None).chain(movable(to).map(Some)) {
                    let shift = LeaderShift { shard, from, to, back };
                    let gain = loads.iter().map(|load| load.gain(shift)).fold(f64::MAX, f64::min);
                    if gain > best_gain && shift.is_allowed(table) {
                        (best, best_gain) = (Some(shift), gain);
                    }
                }
            }
        }
        best
    }
}

/// False while slots or replicas move, or a preferred leader may be unable to lead.
pub(crate) fn is_settled(table: &RoutingTable) -> bool {
    table.target.is_empty()
        && table.groups_to_resize().next().is_none()
        && table.migrations.is_empty()
        && table.shards.values().all(|of| {
            of.replacing.is_none()
                && of
                    .all()
                    .all(|it| table.takes_replicas(it.node) && !table.lost.contains(&it.replica))
        })
}

/// The rates of one window, added up by preferred leader.
struct WindowLoad<'a> {
    shards: &'a ShardRates,
    nodes: BTreeMap<NodeId, f64>,
}

impl<'a> WindowLoad<'a> {
    fn new(table: &RoutingTable, shards: &'a ShardRates) -> Self {
        let load =
            |node| table.preferred_on(node).filter_map(|shard| shards.get(&shard)).sum::<f64>();
        WindowLoad { shards, nodes: table.nodes.keys().map(|node| (*node, load(*node))).collect() }
    }

    fn is_busy(&self, node: NodeId) -> bool {
        let mean = self.nodes.values().sum::<f64>() / self.nodes.len() as f64;
        self.nodes[&node] >= BUSY_RATE_MIN.max(mean * BUSY_FACTOR)
    }

    /// A shift gains at most its shard's rate. At most ten shards of a node pass, so the search does not try all pairs.
    fn is_heavy(&self, shard: ShardId, node: NodeId) -> bool {
        self.shards.get(&shard).is_some_and(|rate| *rate >= self.nodes[&node] * GAIN_MIN)
    }

    /// How far the larger load of the two nodes falls; 0 if that is too little.
    fn gain(&self, shift: LeaderShift) -> f64 {
        let rate = |shard| self.shards.get(&shard).copied().unwrap_or(0.0);
        let moved = rate(shift.shard) - shift.back.map_or(0.0, rate);
        let (from, to) = (self.nodes[&shift.from], self.nodes[&shift.to]);
        let gain = moved.min(from - to - moved);
        if gain >= from * GAIN_MIN { gain } else { 0.0 }
    }
}

#[cfg(test)]
mod tests;
