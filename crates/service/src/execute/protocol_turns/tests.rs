//! Two nodes in front of one queue, under virtual time.

use std::cell::Cell;
use std::future::ready;

use futures_util::future::join;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::NodeReplyBudget;
use raftcache_base::runtime::sim_clock::SimClock;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::*;
use crate::tests::fake::set;

const TARGET: Duration = Duration::from_millis(50);
const RUN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
struct Scenario {
    /// Of gRPC, and of Redis.
    callers: [usize; 2],
    /// The gRPC callers use node 0.
    redis_node: usize,
    /// A Redis client rests after each operation.
    rest: Duration,
    /// Operations that the queue serves at once, and the time of each.
    width: usize,
    service_time: Duration,
}

impl Scenario {
    fn new(callers: [usize; 2]) -> Self {
        let service_time = Duration::from_millis(1);
        Scenario { callers, redis_node: 0, rest: Duration::ZERO, width: 10, service_time }
    }

    /// The operations that each side gets through the queue.
    async fn served(self) -> [usize; 2] {
        let node = || {
            let clock = ClusterClock::new(SimClock::new(1_800_000_000_000));
            (ProtocolTurns::new(TARGET, clock, &Arc::default()), AtomicBool::new(false))
        };
        let (nodes, sampler) = ([node(), node()], Sampler::start());
        let connection = NodeReplyBudget::new(usize::MAX, usize::MAX, &Metrics::new()).share();
        let (queue, counts) = (Semaphore::new(self.width), [Cell::new(0), Cell::new(0)]);
        let end = now() + RUN;
        let caller = async |side: usize| {
            let (turns, met_standing_queue) = &nodes[side * self.redis_node];
            while now() < end {
                let (is_redis, budget) = (side == 1, connection.budget(0));
                let request = Request { is_redis, budget, ..set("", 5_000) };
                let mut permit = turns.enter(&request);
                if permit.may_wait() && permit.wait(&request).await.is_err() {
                    drop(permit);
                    sleep(2 * TARGET).await;
                    continue;
                }
                let (queued, place) = (now(), queue.acquire().await.unwrap());
                met_standing_queue.fetch_or(queued.elapsed() >= TARGET, Relaxed);
                sleep(self.service_time).await;
                permit.on_end(None);
                drop((place, permit));
                counts[side].update(|count| count + 1);
                if is_redis && !self.rest.is_zero() {
                    sleep(self.rest).await;
                }
            }
        };
        let side = |side: usize| {
            join_all((0..self.callers[side]).map(|_| caller(side)).collect::<Vec<_>>())
        };
        let run = |at: usize| {
            let (own, peer) = (&nodes[at], &nodes[1 - at].0);
            own.0.run(&sampler, move |_| own.1.swap(false, Relaxed), move || ready(peer.report()))
        };
        tokio::select! {
            biased;
            _ = join(run(0), run(1)) => {}
            _ = join(side(0), side(1)) => {}
        }
        counts.map(Cell::into_inner)
    }

    /// The percent of its operations that each side keeps beside the other.
    async fn kept(self) -> [usize; 2] {
        let both = self.served().await;
        let [grpc, _] = Scenario { callers: [self.callers[0], 0], ..self }.served().await;
        let [_, redis] = Scenario { callers: [0, self.callers[1]], ..self }.served().await;
        [100 * both[0] / grpc, 100 * both[1] / redis]
    }
}

#[tokio::test(start_paused = true)]
async fn each_side_keeps_a_quarter_of_its_rate_at_any_node() {
    // The queue of 4,000 takes longer than a turn to drain.
    for callers in [[1_000, 1], [1, 1_000], [1_000, 200], [4_000, 1]] {
        for redis_node in [0, 1] {
            let kept = Scenario { redis_node, ..Scenario::new(callers) }.kept().await;
            assert!(kept.iter().all(|it| *it >= 25), "{callers:?} at {redis_node}: {kept:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_turn_that_is_hardly_used_or_not_needed_costs_little() {
    let rare = Scenario { rest: Duration::from_millis(100), ..Scenario::new([1_000, 1]) };
    for (scenario, least) in [(rare, 85), (Scenario::new([100, 1]), 95)] {
        let [kept, _] = scenario.kept().await;
        assert!(kept >= least, "{kept}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_commits_start_no_turns() {
    let slow = Scenario { width: 1_000, service_time: 2 * TARGET, ..Scenario::new([400, 400]) };
    assert_eq!(slow.kept().await, [100, 100]);
}
