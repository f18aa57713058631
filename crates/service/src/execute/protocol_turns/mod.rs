//! Shares an overloaded cluster between Redis clients and the others (docs/adr/0022-clients-wait.md).
//!
//! A queue serves each caller in proportion to its operations in flight. So thousands of gRPC callers would leave nothing to
//! a Redis client with one, and bulk loaders nothing to a few gRPC callers. Therefore time is divided into *turns*, which
//! belong to the two *sides* alternately. They follow the wall clock, so that all nodes agree.
//!
//! Requests only count themselves (`side`). One task sums up each turn in a report, and decides about the side that owned it.
//! A side that overloads the cluster pauses in the other's turn. In its own, a *window* keeps its requests in flight so few
//! that they end soon after the turn.
//!
//! A load whose requests take less than half of `raft.queue_delay_target` never pauses, although it slows a single
//! client of the other side. If both sides overload nodes, both pause, even if they share few of them.

mod side;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, join3};
use raftcache_base::caller::read_gate::ReadGate;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::sampler::{self, Sampler};
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_base::transport::{FrameKind, SharedTransport};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::ADMISSION_DELAY_IN_FLIGHT_MIN;
use raftcache_core::types::{GroupId, NodeId};
use tokio::time::timeout_at;

use self::side::{ProtocolSide, TurnPermit};
use crate::request::Request;

/// Five times as long as a window takes to drain, on default settings.
const TURN: Duration = Duration::from_millis(250);
/// A load, or a request, is light beside one that is this many times as large.
const LIGHT_DIVISOR: usize = 8;
/// While pauses gain the other side nothing, only one in this many is taken.
const PROBE_TURNS: usize = 8;
/// A report may take this long, and peers are asked for this long after a side was heavy. Before its turns begin, a node may
/// need half a second for each round of its scheduler, and its load comes in waves.
const REPORT_TIME: Duration = Duration::from_secs(3);

// The bits of a report, which is the answer to `FrameKind::Turns`. Shift them left by the side.
/// The side has requests.
const ACTIVE: u8 = 1;
/// It ran over twice as many operations in its own turn as in the other's.
const GAINING: u8 = 1 << 2;
/// In its turn, the node was busy for half of the time, or a standing queue refused requests.
const SATURATED: u8 = 1 << 4;

#[derive(Debug)]
pub(crate) struct ProtocolTurns {
    /// gRPC and HTTP, then Redis.
    sides: [ProtocolSide; 2],
    /// A window holds the work of this time.
    delay_target: Duration,
    clock: Arc<ClusterClock>,
    gate: Arc<ReadGate>,
    report: AtomicU8,
    /// The union of the peers' reports. They are asked only while `has_heavy_side`.
    peer_reports: AtomicU8,
    has_heavy_side: AtomicBool,
}

/// What this node has seen in one turn. The arrays are by side.
#[derive(Clone, Copy, Debug, Default)]
struct TurnLoad {
    time: Duration,
    /// Mean operations, including those that wait for a window.
    in_flight: [usize; 2],
    /// Operations and requests that were served.
    operations: [usize; 2],
    requests: [usize; 2],
    is_saturated: bool,
}

/// The limits of a side while it overloads the cluster.
#[derive(Clone, Copy, Debug)]
struct SideLimits {
    window: usize,
    turns_without_gain: usize,
}

/// Lifts all limits when dropped.
struct LiftLimits<'a>(&'a ProtocolTurns);

impl TurnLoad {
    fn operations_in(&self, side: usize, time: Duration) -> usize {
        (self.operations[side] as f64 * time.div_duration_f64(self.time)) as usize
    }

    /// Whether the side has many requests, and they take half of the target or longer, by Little's law.
    fn is_heavy(&self, side: usize, target: Duration) -> bool {
        let least = self.operations_in(side, target / 2).max(ADMISSION_DELAY_IN_FLIGHT_MIN);
        self.in_flight[side] >= least
    }

    /// The limits after the side's own turn. `cluster` is the union of all reports.
    fn limits(
        &self,
        side: usize,
        target: Duration,
        cluster: u8,
        last: Option<SideLimits>,
    ) -> Option<SideLimits> {
        let fitting = self.operations_in(side, target).max(ADMISSION_DELAY_IN_FLIGHT_MIN);
        let window = match cluster & (SATURATED << side) {
            // Requests are slow because of a disk or a link, or because the window is too small.
            0 => last.filter(|it| it.window < self.in_flight[side])?.window * 5 / 4,
            // A turn may have served little because the other side drained in it.
            _ => fitting.max(last.map_or(0, |last| last.window * 3 / 4)),
        };
        let without_gain = last.filter(|_| cluster & (GAINING << (1 - side)) == 0);
        let turns_without_gain = without_gain.map_or(0, |last| last.turns_without_gain + 1);
        let limits = SideLimits { window, turns_without_gain };
        let is_victim = self.in_flight[side] < self.in_flight[1 - side] / LIGHT_DIVISOR;
        (self.is_heavy(side, target) && (last.is_some() || !is_victim)).then_some(limits)
    }
}

impl SideLimits {
    /// The first pauses may only drain the queues, so they are taken without a gain.
    fn pauses(&self) -> bool {
        self.turns_without_gain < 3 || self.turns_without_gain.is_multiple_of(PROBE_TURNS)
    }
}

/// The report on the last turn of each side.
fn report_of(turns: &[TurnLoad; 2]) -> u8 {
    let of_side = |side: usize| {
        let [own, other] = [&turns[side], &turns[1 - side]];
        let is_active = own.operations[side] + other.operations[side] + other.in_flight[side] > 0;
        // A few operations more are chance.
        let is_gaining = own.operations[side] > 2 * other.operations[side] + 8;
        let bits = [(is_active, ACTIVE), (is_gaining, GAINING), (own.is_saturated, SATURATED)];
        bits.into_iter().map(|(is_set, bit)| (u8::from(is_set) * bit) << side).sum::<u8>()
    };
    of_side(0) | of_side(1)
}

/// The union of the reports of `peers`. One that does not answer reports nothing.
pub(crate) async fn fetch_reports(transport: &SharedTransport, peers: Vec<NodeId>) -> u8 {
    let (group, deadline) = (GroupId::CONTROLLER, now() + REPORT_TIME);
    let ask = |peer| transport.call(peer, group, FrameKind::Turns, Bytes::new(), deadline);
    let answers = join_all(peers.into_iter().map(ask)).await;
    answers.into_iter().flatten().flatten().fold(0, |union, report| union | report)
}

impl ProtocolTurns {
    pub(crate) fn new(target: Duration, clock: Arc<ClusterClock>, gate: &Arc<ReadGate>) -> Self {
        ProtocolTurns {
            sides: Default::default(),
            delay_target: target,
            clock,
            gate: Arc::clone(gate),
            report: AtomicU8::new(0),
            peer_reports: AtomicU8::new(0),
            has_heavy_side: AtomicBool::new(false),
        }
    }

    /// Counts a request. Call `wait` next, if the permit `may_wait`.
    #[inline]
    pub(crate) fn enter(&self, request: &Request) -> TurnPermit<'_> {
        self.sides[usize::from(request.is_redis)].enter(request)
    }

    #[inline]
    pub(crate) fn paces_reads(&self) -> bool {
        self.gate.is_paced()
    }

    pub(crate) fn report(&self) -> u8 {
        self.report.load(Relaxed)
    }

    /// Runs until dropped. `was_saturated` judges the time since its last call, which it is given.
    pub(crate) async fn run<F: Future<Output = u8>>(
        &self,
        sampler: &Sampler,
        was_saturated: impl FnMut(Duration) -> bool,
        fetch_reports: impl Fn() -> F,
    ) {
        let _lift = LiftLimits(self);
        let ask_peers = async {
            loop {
                let is_needed = self.has_heavy_side.load(Relaxed);
                self.peer_reports.store(if is_needed { fetch_reports().await } else { 0 }, Relaxed);
                // Twice in a turn.
                for _ in 0..2 {
                    sampler.next().await;
                }
            }
        };
        let pace = self.gate.pace(|| self.sides[0].has_room());
        join3(self.take_turns(sampler, was_saturated), ask_peers, pace).await;
    }

    async fn take_turns(&self, sampler: &Sampler, mut was_saturated: impl FnMut(Duration) -> bool) {
        let target = self.delay_target;
        let (mut turns, mut limits) = ([TurnLoad::default(); 2], [None; 2]);
        let mut heavy_until = now();
        for side in [0, 1].into_iter().cycle() {
            let mut load = self.watch_until(self.end_of_turn(side), sampler).await;
            load.is_saturated = was_saturated(load.time);
            turns[side] = load;
            self.report.store(report_of(&turns), Relaxed);
            if (0..2).any(|at| load.is_heavy(at, target)) {
                heavy_until = now() + REPORT_TIME;
            }
            self.has_heavy_side.store(now() < heavy_until, Relaxed);
            let cluster = self.report() | self.peer_reports.load(Relaxed);
            limits[side] = load.limits(side, target, cluster, limits[side]);
            self.sides[1 - side].resume();
            match limits[side].filter(|_| cluster & (ACTIVE << (1 - side)) != 0) {
                Some(limits) => {
                    tracing::debug!(side, cluster, ?load, ?limits, "a protocol is limited");
                    let mean_weight = load.operations[side] / load.requests[side].max(1);
                    self.sides[side].pause(limits.window, mean_weight / LIGHT_DIVISOR);
                    if !limits.pauses() {
                        self.sides[side].resume();
                    }
                }
                None => self.sides[side].lift(),
            }
            self.gate.set_paced(self.sides[0].has_window());
        }
    }

    fn end_of_turn(&self, side: usize) -> Instant {
        let agreed_ms = self.clock.wall_us().and_then(|us| u64::try_from(us / 1_000).ok());
        let wall_ms = agreed_ms.unwrap_or_else(|| self.clock.own_wall_ms());
        let turn_ms = millis(TURN);
        let since_last_end_ms = (wall_ms + side as u64 * turn_ms) % (2 * turn_ms);
        now() + Duration::from_millis(2 * turn_ms - since_last_end_ms)
    }

    async fn watch_until(&self, end: Instant, sampler: &Sampler) -> TurnLoad {
        let (began, mut load) = (now(), TurnLoad::default());
        let mut samples = 0_usize;
        while now() < end {
            // The end of the turn is a sample too.
            let _ = timeout_at(end, sampler.next()).await;
            samples += 1;
            (0..2).for_each(|at| load.in_flight[at] += self.sides[at].in_flight());
        }
        for (at, side) in self.sides.iter().enumerate() {
            load.in_flight[at] = load.in_flight[at].div_ceil(samples.max(1));
            (load.operations[at], load.requests[at]) = side.take_served();
        }
        load.time = began.elapsed().max(sampler::INTERVAL);
        load
    }
}

impl Drop for LiftLimits<'_> {
    fn drop(&mut self) {
        self.0.sides.iter().for_each(ProtocolSide::lift);
        self.0.gate.set_paced(false);
    }
}

#[cfg(test)]
mod tests;
