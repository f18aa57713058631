//! Shares an overloaded node between Redis clients and the others (docs/adr/0065-clients-wait.md).
//!
//! A queue serves each caller in proportion to its operations in flight. So thousands of gRPC callers would leave nothing to
//! a Redis client with one, and bulk loaders nothing to a few gRPC callers. Therefore time is divided into *turns*, which
//! belong to the two sides alternately. A side that overloads the node pauses in the other's turn, for as long as the other
//! uses it. Turns follow the wall clock, so that all nodes pause together: they share the queues of their shards.
//!
//! The side's requests in flight still run in the other's turn. So between its pauses, a *window* keeps them few.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::ADMISSION_DELAY_IN_FLIGHT_MIN;
use raftcache_core::types::request::Operation;
use raftcache_core::types::{Error, Resource, ShardOp};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout_at;

use crate::admission::rate_limit::is_by_holder;
use crate::request::Request;

/// Four times as long as a window takes to drain, on default settings.
const TURN: Duration = Duration::from_millis(400);
/// One operation in this many is timed, and may begin a pause. The others only count.
const SAMPLE_OPERATIONS: usize = 64;
/// Samples that stand for fewer operations show no overload.
const EVIDENCE_OPERATIONS: usize = 4 * SAMPLE_OPERATIONS;
/// A load, or a request, is light beside one that is this many times as large.
const LIGHT_DIVISOR: usize = 8;
/// How often a pause looks at the other side.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A pause ends once this many more checks have found the other side idle than busy.
const IDLE_CHECKS_MAX: u32 = 8;
/// Requests that do not end within this many checks wait for something else than the node.
const STUCK_CHECKS: u32 = 50;
/// Waiting operations of gRPC and HTTP (INV-8). The number of connections bounds those of Redis clients.
const WAITING_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct ProtocolTurns {
    /// gRPC and HTTP, then Redis.
    sides: [ProtocolSide; 2],
    /// A request that takes this long is slow. A window holds the work of twice this time.
    delay_target: Duration,
    clock: Arc<ClusterClock>,
}

#[derive(Debug, Default)]
struct ProtocolSide {
    /// Operations so far. They wrap around, and their difference is in flight, which includes `waiting`.
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// Counts the operations that wait for the window.
    waiting: ByteBudget,
    /// Invariant: whether `state` has a window.
    has_window: AtomicBool,
    /// parking_lot: held for moments.
    state: Mutex<SideState>,
}

#[derive(Debug, Default)]
struct SideState {
    /// The last turn of the other side about which this one has decided.
    turn: u64,
    /// The other side's `begun` at that time.
    other_begun: usize,
    /// The sampled requests that have ended since.
    samples: TurnSamples,
    window: Option<TurnWindow>,
}

#[derive(Debug, Default)]
struct TurnSamples {
    requests: usize,
    slow_requests: usize,
    /// Sums over the requests: their operations, their times, and the side's running operations at their ends.
    operations: usize,
    time: Duration,
    running: usize,
    in_flight_max: usize,
}

/// Bounds the running operations of a side from one decision to the next, which closes it.
#[derive(Clone, Debug)]
struct TurnWindow {
    /// It has no permits during the pause.
    room: Arc<Semaphore>,
    size: u32,
    /// Half of the overload's first size. If a round trip takes longer than the target, each window would be smaller than the last.
    size_min: u32,
    /// Requests of up to this many operations pass: single commands do not wait behind the bulk loaders of their protocol.
    light_weight: usize,
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct TurnPermit<'a> {
    turns: &'a ProtocolTurns,
    side: &'a ProtocolSide,
    weight: usize,
    /// Set if the request is sampled.
    since: Option<Instant>,
    room: Option<OwnedSemaphorePermit>,
}

/// Opens a window when dropped.
struct ProtocolPause(TurnWindow);

impl ProtocolSide {
    fn in_flight(&self) -> usize {
        let ended = self.ended.load(SeqCst);
        self.begun.load(SeqCst).wrapping_sub(ended)
    }

    fn close_window(&self) {
        let mut state = self.state.lock();
        self.has_window.store(false, Relaxed);
        if let Some(window) = state.window.take() {
            window.room.close();
        }
    }

    /// Waits until `weight` operations fit the window, if there is one.
    async fn enter_window(&self, weight: usize) -> Option<OwnedSemaphorePermit> {
        loop {
            let window = self.state.lock().window.clone().filter(|it| weight > it.light_weight)?;
            let cost = window.size.min(u32::try_from(weight).unwrap_or(u32::MAX));
            if let Ok(room) = window.room.acquire_many_owned(cost).await {
                return Some(room);
            }
        }
    }
}

impl TurnSamples {
    /// Whether the side overloads the node, beside `other_in_flight` operations.
    fn show_overload(&self, other_in_flight: usize) -> bool {
        self.slow_requests > self.requests / 4
            && self.operations.max(self.requests * SAMPLE_OPERATIONS) >= EVIDENCE_OPERATIONS
            && self.in_flight_max >= ADMISSION_DELAY_IN_FLIGHT_MIN
            && self.in_flight_max >= other_in_flight / LIGHT_DIVISOR
    }

    /// A window that drains in `time`, by Little's law. Needs a slow sample.
    fn window(&self, time: Duration, last: Option<&TurnWindow>) -> TurnWindow {
        let fitting = (self.running as f64 * time.div_duration_f64(self.time)) as u32;
        let fitting = fitting.clamp(SAMPLE_OPERATIONS as u32, 1 << 24);
        let size_min = last.map_or(fitting / 2, |last| last.size_min);
        let light_weight = self.operations / self.requests / LIGHT_DIVISOR;
        let room = Arc::new(Semaphore::new(0));
        TurnWindow { room, size: fitting.max(size_min), size_min, light_weight }
    }
}

impl ProtocolTurns {
    pub(crate) fn new(delay_target: Duration, clock: Arc<ClusterClock>) -> Self {
        ProtocolTurns { sides: Default::default(), delay_target, clock }
    }

    /// Counts a request. Call `wait` next, if the permit `may_wait`.
    #[inline]
    pub(crate) fn enter(&self, request: &Request) -> TurnPermit<'_> {
        let side = &self.sides[usize::from(request.is_redis)];
        let weight = match &request.operation {
            // It waits for another client, however idle the node is.
            Operation::Shard(ShardOp::GetOrFill(_)) => 0,
            // The node's own requests belong to no side.
            operation => request.budget.connection().map_or(0, |_| operation.weight()),
        };
        let is_sampled =
            side.begun.fetch_add(weight, SeqCst) % SAMPLE_OPERATIONS + weight >= SAMPLE_OPERATIONS;
        let since = is_sampled.then_some(request.arrived);
        TurnPermit { turns: self, side, weight, since, room: None }
    }

    /// Decides once in each turn of the other side. Returns the end of the pause that has then begun.
    fn begin_pause(&self, is_redis: bool) -> Option<(ProtocolPause, Instant)> {
        let (wall_ms, turn_ms) = (self.clock.own_wall_ms(), millis(TURN));
        let turn = wall_ms / turn_ms;
        if turn % 2 == u64::from(is_redis) {
            return None;
        }
        let [side, other] = [is_redis, !is_redis].map(|at| &self.sides[usize::from(at)]);
        let mut state = side.state.lock();
        if state.turn == turn {
            return None;
        }
        let other_begun = other.begun.load(Relaxed);
        let last =
            std::mem::replace(&mut *state, SideState { turn, other_begun, ..SideState::default() });
        let is_wanted = other_begun != last.other_begun || other.in_flight() > 0;
        if is_wanted && last.samples.show_overload(other.in_flight()) {
            state.window = Some(last.samples.window(2 * self.delay_target, last.window.as_ref()));
        }
        side.has_window.store(state.window.is_some(), Relaxed);
        if let Some(window) = last.window {
            window.room.close();
        }
        let end = now() + Duration::from_millis(turn_ms - wall_ms % turn_ms);
        state.window.clone().map(|window| (ProtocolPause(window), end))
    }

    /// Returns at `end`, or once the other side leaves the node idle.
    async fn wait_while_used(&self, is_redis: bool, end: Instant) {
        let [side, other] = [is_redis, !is_redis].map(|at| &self.sides[usize::from(at)]);
        let ended = || [side, other].map(|of| of.ended.load(Relaxed));
        let (mut credit, mut quiet_checks) = (IDLE_CHECKS_MAX, 0);
        while credit > 0 && now() < end {
            let before = ended();
            tokio::time::sleep(CHECK_INTERVAL).await;
            let [own_ended, other_ended] = ended();
            if other_ended != before[1] {
                (credit, quiet_checks) = (credit + 1, 0);
            } else if own_ended == before[0] {
                quiet_checks += 1;
                credit -= u32::from(other.in_flight() == 0 || quiet_checks > STUCK_CHECKS);
            }
        }
    }
}

impl TurnPermit<'_> {
    #[inline]
    pub(crate) fn may_wait(&self) -> bool {
        self.since.is_some() || self.side.has_window.load(Relaxed)
    }

    /// Waits while the request's side pauses, and for its window. A Redis client goes on after two turns. Cancel safe.
    ///
    /// # Errors
    /// `ResourceExhausted` for a request of gRPC or HTTP that is one too many, or has waited for two turns.
    pub(crate) async fn wait(&mut self, request: &Request) -> Result<(), Error> {
        let (turns, side, is_redis) = (self.turns, self.side, request.is_redis);
        // The load of other clients must not cost a holder its lock.
        let is_holder = matches!(&request.operation, Operation::Shard(ShardOp::Write(write)) if is_by_holder(&write.command));
        if is_holder || self.weight == 0 {
            return Ok(());
        }
        let pause = self.since.and_then(|_| turns.begin_pause(is_redis));
        if pause.is_none() && !side.has_window.load(Relaxed) {
            return Ok(());
        }
        // The wait must not pass for overload, or it would cause the next pause.
        let is_sampled = self.since.take().is_some();
        let mut waiting = ReservedBytes::new(&side.waiting);
        let is_too_many = waiting.grow(self.weight) >= WAITING_MAX;
        let refusal = || Error::exhausted(Resource::AdmissionDelay, 2 * millis(TURN) as usize);
        if let Some((_pause, end)) = pause {
            turns.wait_while_used(is_redis, end.min(request.deadline)).await;
        } else if is_too_many && !is_redis {
            return Err(refusal());
        } else {
            let (end, ended) = (request.deadline.min(now() + 2 * TURN), side.ended.load(Relaxed));
            match timeout_at(end, side.enter_window(self.weight)).await {
                Ok(room) => self.room = room,
                // Its holders wait for something else, such as a leader or a slow client.
                Err(_) if end < request.deadline && side.ended.load(Relaxed) == ended => {
                    side.close_window();
                }
                Err(_) if is_redis => {}
                Err(_) => return Err(refusal()),
            }
        }
        self.since = is_sampled.then(now);
        Ok(())
    }

    #[cold]
    fn sample(&self, since: Instant) {
        let (time, in_flight) = (since.elapsed(), self.side.in_flight());
        let samples = &mut self.side.state.lock().samples;
        samples.requests += 1;
        samples.slow_requests += usize::from(time >= self.turns.delay_target);
        samples.operations += self.weight;
        samples.time += time;
        samples.running += in_flight.saturating_sub(self.side.waiting.used());
        samples.in_flight_max = samples.in_flight_max.max(in_flight);
    }
}

impl Drop for TurnPermit<'_> {
    #[inline]
    fn drop(&mut self) {
        if let Some(since) = self.since {
            self.sample(since);
        }
        self.side.ended.fetch_add(self.weight, SeqCst);
    }
}

impl Drop for ProtocolPause {
    fn drop(&mut self) {
        self.0.room.add_permits(self.0.size as usize);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::{join, join_all};
    use raftcache_base::metrics::Metrics;
    use raftcache_base::reply_budget::NodeReplyBudget;
    use raftcache_base::runtime::clock::Clock;
    use raftcache_core::text::units::time::micros;
    use tokio::time::sleep;

    use super::*;
    use crate::tests::fake::set;

    const SERVICE_TIME: Duration = Duration::from_millis(1);
    /// Operations that the node serves at once.
    const WIDTH: usize = 10;
    const RUN: Duration = Duration::from_secs(8);

    #[derive(Debug)]
    struct VirtualClock(Instant);

    impl Clock for VirtualClock {
        fn wall_us(&self) -> i64 {
            self.boot_us().cast_signed()
        }

        fn boot_us(&self) -> u64 {
            micros(self.0.elapsed())
        }
    }

    /// The operations that the callers of each side get through one queue. A Redis client rests after each.
    async fn served(callers: [usize; 2], rest: Duration) -> [usize; 2] {
        let clock = ClusterClock::new(Arc::new(VirtualClock(now())));
        let turns = ProtocolTurns::new(Duration::from_millis(50), clock);
        let connection = NodeReplyBudget::new(usize::MAX, usize::MAX, &Metrics::new()).share();
        let (queue, counts) = (tokio::sync::Semaphore::new(WIDTH), [Cell::new(0), Cell::new(0)]);
        let end = now() + RUN;
        let caller = async |is_redis: bool| {
            while now() < end {
                let request = Request { is_redis, budget: connection.budget(0), ..set("", 5_000) };
                let mut permit = turns.enter(&request);
                if permit.may_wait() && permit.wait(&request).await.is_err() {
                    continue;
                }
                let place = queue.acquire().await.unwrap();
                sleep(SERVICE_TIME).await;
                drop((place, permit));
                counts[usize::from(is_redis)].update(|count| count + 1);
                if is_redis && !rest.is_zero() {
                    sleep(rest).await;
                }
            }
        };
        let side = |at: usize| join_all((0..callers[at]).map(|_| caller(at == 1)));
        join(side(0), side(1)).await;
        counts.map(Cell::into_inner)
    }

    #[tokio::test(start_paused = true)]
    async fn each_side_keeps_a_quarter_of_its_rate() {
        // The queue of 4,000 takes a whole turn to drain.
        for callers in [[1_000, 1], [1, 1_000], [1_000, 200], [4_000, 1]] {
            let both = served(callers, Duration::ZERO).await;
            let [grpc, _] = served([callers[0], 0], Duration::ZERO).await;
            let [_, redis] = served([0, callers[1]], Duration::ZERO).await;
            assert!(both[0] > grpc / 4 && both[1] > redis / 4, "{both:?} of {grpc} and {redis}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_that_is_hardly_used_or_not_needed_costs_little() {
        for (callers, rest) in [(1_000, Duration::from_millis(100)), (100, Duration::ZERO)] {
            let [alone, _] = served([callers, 0], rest).await;
            let [beside, _] = served([callers, 1], rest).await;
            assert!(beside > alone / 10 * 9, "{beside} of {alone}");
        }
    }
}
