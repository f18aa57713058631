//! Shares an overloaded node between Redis clients and the others (docs/adr/0065-clients-wait.md).
//!
//! A queue serves each caller in proportion to its operations in flight. So thousands of gRPC callers would leave nothing to
//! a Redis client with one, and bulk loaders nothing to a few gRPC callers. Therefore time is divided into *turns*, which
//! belong to the two sides alternately. A side that overloads the node pauses in the other's turn, for as long as the other
//! uses it. Turns follow the wall clock, so that all nodes pause together: they share the queues of their shards.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::cluster_clock::ClusterClock;
use raftcache_core::text::units::time::millis;
use raftcache_core::types::limits::ADMISSION_DELAY_IN_FLIGHT_MIN;
use raftcache_core::types::request::Operation;
use raftcache_core::types::{Error, Resource, ShardOp};
use tokio::sync::Notify;

use crate::admission::rate_limit::is_by_holder;
use crate::request::Request;

/// Several times as long as the queues of an overloaded node take to drain.
const TURN: Duration = Duration::from_millis(400);
/// One operation in this many is timed, and may begin a pause. The others only count.
const SAMPLE_OPERATIONS: usize = 64;
/// A load, or a request, is light beside one that is this many times as large.
const LIGHT_DIVISOR: usize = 8;
/// How often a pause looks at the other side.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// A pause ends once this many more checks have found the other side idle than busy.
const IDLE_CHECKS_MAX: u32 = 8;
/// Requests that do not end within this many checks wait for something else than the node.
const STUCK_CHECKS: u32 = 50;
/// Paused requests of gRPC and HTTP (INV-8). The number of connections bounds those of Redis clients.
const PAUSED_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct ProtocolTurns {
    /// gRPC and HTTP, then Redis.
    sides: [ProtocolSide; 2],
    /// A request that takes this long is slow.
    delay_target: Duration,
    clock: Arc<ClusterClock>,
}

#[derive(Debug, Default)]
struct ProtocolSide {
    /// Operations so far. They wrap around, and their difference is in flight or paused.
    begun: AtomicUsize,
    ended: AtomicUsize,
    /// Requests of at least this many operations wait; 0 outside a pause.
    paused_weight: AtomicUsize,
    /// Counts the paused requests.
    paused: ByteBudget,
    resumed: Notify,
    /// parking_lot: held for moments, by sampled requests.
    samples: Mutex<TurnSamples>,
}

/// The sampled requests that have ended since the side last decided about a turn.
#[derive(Debug, Default)]
struct TurnSamples {
    /// The number of that turn.
    turn: u64,
    /// The other side's `begun` at that time.
    other_begun: usize,
    requests: usize,
    slow_requests: usize,
    operations: usize,
    in_flight_max: usize,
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
}

/// Ends a pause when dropped.
struct ProtocolPause<'a>(&'a ProtocolSide);

impl ProtocolSide {
    fn in_flight(&self) -> usize {
        let ended = self.ended.load(SeqCst);
        self.begun.load(SeqCst).wrapping_sub(ended)
    }
}

impl ProtocolTurns {
    pub(crate) fn new(delay_target: Duration, clock: Arc<ClusterClock>) -> Self {
        ProtocolTurns { sides: Default::default(), delay_target, clock }
    }

    /// Counts a request. Call `wait` next, if the permit `may_wait`. The node's own requests belong to no side.
    #[inline]
    pub(crate) fn enter(&self, request: &Request) -> TurnPermit<'_> {
        let side = &self.sides[usize::from(request.is_redis)];
        let weight = request.budget.connection().map_or(0, |_| request.operation.weight());
        let is_sampled =
            side.begun.fetch_add(weight, SeqCst) % SAMPLE_OPERATIONS + weight >= SAMPLE_OPERATIONS;
        TurnPermit { turns: self, side, weight, since: is_sampled.then_some(request.arrived) }
    }

    /// Decides once in each turn of the other side. Returns the end of the pause that has then begun.
    fn begin_pause(&self, is_redis: bool) -> Option<(ProtocolPause<'_>, Instant)> {
        let (wall_ms, turn_ms) = (self.clock.own_wall_ms(), millis(TURN));
        let turn = wall_ms / turn_ms;
        if turn % 2 == u64::from(is_redis) {
            return None;
        }
        let [side, other] = [is_redis, !is_redis].map(|at| &self.sides[usize::from(at)]);
        let mut samples = side.samples.lock();
        if samples.turn == turn {
            return None;
        }
        let other_begun = other.begun.load(Relaxed);
        let seen = std::mem::replace(
            &mut *samples,
            TurnSamples { turn, other_begun, ..TurnSamples::default() },
        );
        let is_overload = seen.slow_requests > seen.requests / 4
            && seen.in_flight_max >= ADMISSION_DELAY_IN_FLIGHT_MIN
            && seen.in_flight_max >= other.in_flight() / LIGHT_DIVISOR;
        let is_wanted = other_begun != seen.other_begun || other.in_flight() > 0;
        (is_overload && is_wanted).then(|| {
            // Single commands still pass the bulk loaders of their own protocol.
            side.paused_weight.store(1 + seen.operations / seen.requests / LIGHT_DIVISOR, SeqCst);
            (ProtocolPause(side), now() + Duration::from_millis(turn_ms - wall_ms % turn_ms))
        })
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
        self.since.is_some() || self.side.paused_weight.load(Relaxed) > 0
    }

    /// Waits while the request's side pauses. Cancel safe.
    ///
    /// # Errors
    /// `ResourceExhausted` for a request of gRPC or HTTP that cannot wait so long, or is one too many.
    pub(crate) async fn wait(&mut self, request: &Request) -> Result<(), Error> {
        let (turns, side, is_redis) = (self.turns, self.side, request.is_redis);
        // The load of other clients must not cost a holder its lock.
        if matches!(&request.operation, Operation::Shard(ShardOp::Write(write)) if is_by_holder(&write.command))
        {
            return Ok(());
        }
        let has_time = is_redis || now() + TURN < request.deadline;
        let pause = self.since.filter(|_| has_time).and_then(|_| turns.begin_pause(is_redis));
        // Created before the check, so that it sees the end of the pause.
        let resumed = side.resumed.notified();
        if let Some((_pause, end)) = pause {
            turns.wait_while_used(is_redis, end).await;
        } else if (1..=self.weight).contains(&side.paused_weight.load(SeqCst)) {
            let mut place = ReservedBytes::new(&side.paused);
            if place.grow(1) >= PAUSED_MAX && !is_redis || !has_time {
                self.since = None;
                return Err(Error::exhausted(Resource::AdmissionDelay, millis(TURN) as usize));
            }
            resumed.await;
        } else {
            return Ok(());
        }
        // The pause must not pass for overload, or it would cause the next one.
        self.since = self.since.map(|_| now());
        Ok(())
    }

    #[cold]
    fn sample(&self, since: Instant) {
        let mut samples = self.side.samples.lock();
        samples.requests += 1;
        samples.slow_requests += usize::from(since.elapsed() >= self.turns.delay_target);
        samples.operations += self.weight;
        samples.in_flight_max = samples.in_flight_max.max(self.side.in_flight());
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

impl Drop for ProtocolPause<'_> {
    fn drop(&mut self) {
        self.0.paused_weight.store(0, SeqCst);
        self.0.resumed.notify_waiters();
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
                if permit.may_wait() {
                    permit.wait(&request).await.unwrap();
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
        for callers in [[1_000, 1], [1, 1_000], [1_000, 200]] {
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
