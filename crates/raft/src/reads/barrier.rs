//! The read barrier of a group: one read index for every read that was queued before it began.
//!
//! Each barrier serves all queued reads, so no standing queue can form: a read waits for at most one barrier in
//! progress and its own. Refusing reads by delay (`raftcache_core::time::queue_delay`) would make the others no faster,
//! so only their number is limited. On a slow network, barriers overlap (`raftcache_core::time::round_pacing`).
//!
//! The reads of a barrier share its outcome and one timer. A read takes its own timer only if its deadline is near, or
//! once the barrier is slow.

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prometheus::Histogram;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::timers::Timers;
use raftcache_base::trace::{self, Stage, WaitKind, micros};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Error, Reason, Resource};
use tokio::sync::Notify;
use tokio::time::Sleep;

use crate::apply::state_machine::StateMachine;
use crate::local_shares::LocalShares;
use crate::metrics::RaftMetrics;
use crate::replica::Replica;
use crate::round_pacer::{NextRound, RoundPacer};
use crate::safeguards::RaftSafeguards as _;
use crate::settings::RaftSettings;

/// A barrier is slow this long after its first read was queued.
const SLOW_AFTER: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct PassedBarrier {
    ended: Instant,
    /// Log time by the leader's clock at the end, if it had any.
    now_ms: Option<u64>,
}

/// The state that the reads of one barrier watch.
#[derive(Default)]
struct SharedOutcome {
    result: OnceLock<Result<PassedBarrier, Error>>,
    /// The shared timer has expired.
    is_slow: AtomicBool,
    changed: Notify,
}

impl Wake for SharedOutcome {
    fn wake(self: Arc<Self>) {
        self.is_slow.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }
}

/// The reads of one barrier. Dropping it unanswered fails them with `Stopping`.
struct QueuedReads {
    count: usize,
    first_queued_at: Instant,
    /// The time of `timer`.
    slow_at: Instant,
    timer: Option<Pin<Box<Sleep>>>,
    outcome: Arc<SharedOutcome>,
}

impl QueuedReads {
    fn answer(&self, result: Result<PassedBarrier, Error>) {
        self.outcome.result.get_or_init(|| result);
        self.outcome.changed.notify_waiters();
    }
}

impl Drop for QueuedReads {
    fn drop(&mut self) {
        if self.outcome.result.get().is_none() {
            self.answer(Err(Reason::Stopping.into()));
        }
    }
}

/// Queue of reads that wait for a barrier.
pub struct Barrier {
    /// The reads of the next barrier. Held for moments.
    waiting: Mutex<Option<QueuedReads>>,
    /// Notified for the first read of a barrier.
    queued: Notify,
    /// Apart from `read_timers`, so that the deadlines of each ascend.
    shared_timers: Timers,
    read_timers: Timers,
    limit: usize,
    pub(crate) shares: LocalShares,
    waited_seconds: Histogram,
    #[cfg(test)]
    pub(crate) panic_next: AtomicBool,
}

impl std::fmt::Debug for Barrier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let waiting = self.waiting.lock().as_ref().map_or(0, |reads| reads.count);
        f.debug_struct("Barrier").field("waiting", &waiting).finish()
    }
}

impl Barrier {
    pub fn new(settings: &RaftSettings, metrics: &Metrics) -> Self {
        let waited_seconds =
            metrics.of::<RaftMetrics>().queue_delay.with_label_values(&["shard_reads"]);
        Barrier {
            waiting: Mutex::default(),
            queued: Notify::new(),
            shared_timers: Timers::default(),
            read_timers: Timers::default(),
            limit: settings.queue_operations_max,
            shares: LocalShares::default(),
            waited_seconds,
            #[cfg(test)]
            panic_next: AtomicBool::new(false),
        }
    }

    /// Waits for a barrier that begins after this call. At most `queue_operations_max` reads wait for each share.
    /// Returns log time by the leader's clock at the barrier's end, in milliseconds, if it had any.
    #[inline]
    pub async fn pass(&self, deadline: Instant) -> Result<Option<u64>, Error> {
        let queued_at = now();
        let (outcome, slow_at) = self.join(queued_at)?;
        let passed = loop {
            let changed = pin!(outcome.changed.notified());
            if let Some(result) = outcome.result.get() {
                break result.as_ref();
            }
            if deadline > slow_at && !outcome.is_slow.load(Ordering::SeqCst) {
                changed.await;
            } else if self.read_timers.timeout_at(deadline, changed).await.is_err() {
                trace::report_stage(queued_at, Stage::ReadBarrier);
                return Err(Reason::ReadFailed { detail: "deadline passed".to_owned() }.into());
            }
        };
        let ended = passed.map_or_else(|_| now(), |passed| passed.ended);
        trace::report(queued_at, WaitKind::Stage(Stage::ReadBarrier, ended));
        passed.map(|passed| passed.now_ms).map_err(Error::clone)
    }

    /// Adds a read to the next barrier. Returns its outcome, and the time of its timer.
    fn join(&self, at: Instant) -> Result<(Arc<SharedOutcome>, Instant), Error> {
        let mut waiting = self.waiting.lock();
        if let Some(reads) = &mut *waiting {
            let limit = self.shares.scale(self.limit);
            if reads.count >= limit {
                return Err(Error::exhausted(Resource::ShardReads, limit));
            }
            reads.count += 1;
            return Ok((Arc::clone(&reads.outcome), reads.slow_at));
        }
        let (outcome, slow_at) = (Arc::<SharedOutcome>::default(), at + SLOW_AFTER);
        *waiting = Some(QueuedReads {
            count: 1,
            first_queued_at: at,
            slow_at,
            timer: Some(self.shared_timers.wake_at(slow_at, &Waker::from(Arc::clone(&outcome)))),
            outcome: Arc::clone(&outcome),
        });
        drop(waiting);
        self.queued.notify_one();
        Ok((outcome, slow_at))
    }

    fn take(&self, at: Instant) -> Option<QueuedReads> {
        let reads = self.waiting.lock().take()?;
        // The first has waited longest; one sample a barrier is enough.
        self.waited_seconds.observe((at - reads.first_queued_at).as_secs_f64());
        Some(reads)
    }

    /// Serves the queue until dropped.
    pub async fn run<M: StateMachine>(self: Arc<Self>, replica: Replica<M>, metrics: Arc<Metrics>) {
        let metrics = metrics.of::<RaftMetrics>();
        let mut pacer = RoundPacer::new(replica.settings());
        let mut in_flight = FuturesUnordered::new();
        let mut began = now();
        // Serves the reads that were queued when an earlier run of this task panicked.
        self.queued.notify_one();
        loop {
            if in_flight.is_empty() {
                self.queued.notified().await;
            } else {
                self.wait_for_turn(&mut in_flight, &mut pacer, began).await;
            }
            // Lets ready tasks join this barrier, and sends the confirmations of all groups together.
            tokio::task::yield_now().await;
            began = now();
            let Some(waiting) = self.take(began) else { continue };
            #[cfg(test)]
            if self.panic_next.swap(false, Ordering::SeqCst) {
                panic!("injected");
            }
            metrics.barrier_reads.observe(waiting.count as f64);
            if !in_flight.is_empty() || pacer.rule.may_overlap(1) {
                in_flight.push(self.serve(&replica, waiting, began));
            } else if let Some((_, round_us)) = self.serve(&replica, waiting, began).await {
                // Awaited in place, which saves an allocation.
                pacer.on_round(began, round_us, 0);
            }
        }
    }

    /// Drives the barriers in flight until a read is queued and its barrier may begin.
    async fn wait_for_turn(
        &self,
        in_flight: &mut FuturesUnordered<impl Future<Output = Option<(Instant, u32)>>>,
        pacer: &mut RoundPacer,
        newest_began: Instant,
    ) {
        loop {
            let next_round = match in_flight.len() {
                0 => NextRound::Now,
                count => pacer.next_round(count, newest_began),
            };
            let has_reads = self.waiting.lock().is_some();
            if has_reads && next_round == NextRound::Now {
                return;
            }
            tokio::select! {
                biased;
                Some(confirmed) = in_flight.next() => {
                    if let Some((began, round_us)) = confirmed {
                        pacer.on_round(began, round_us, 0);
                    }
                }
                () = self.queued.notified(), if next_round != NextRound::AfterAnswer => {}
                () = next_round.timer(), if has_reads => {}
            }
        }
    }

    /// Runs one barrier. If it succeeds, returns `began` and its duration in microseconds.
    ///
    /// INV-1: it answers only `reads`. Another leader may have written between a voter's answer and a later read.
    async fn serve<M: StateMachine>(
        &self,
        replica: &Replica<M>,
        mut reads: QueuedReads,
        began: Instant,
    ) -> Option<(Instant, u32)> {
        // Longer than openraft lets a read wait for its quorum (one lease).
        let timeout = replica.settings().election_max * 2;
        let result = replica.confirm(began + timeout).await.map(|()| PassedBarrier {
            ended: now(),
            now_ms: replica.leader_term().and_then(|term| replica.clock().now_ms(term)),
        });
        reads.answer(result.clone());
        if is_disabled(Safeguard::BarrierServesEarlierReads)
            && let Some(later) = self.take(now())
        {
            later.answer(result.clone());
        }
        if let Some(timer) = reads.timer.take() {
            self.shared_timers.release(timer);
        }
        result.ok().map(|passed| (began, micros(began, passed.ended)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::{join, join_all};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_read_of_a_slow_barrier_ends_at_its_own_deadline() {
        let barrier = &Barrier::new(&RaftSettings::default(), &Metrics::new());
        let (began, ms) = (now(), Duration::from_millis);
        // Before, at and after the time of the shared timer. The last read is queued after it.
        let reads = [(0, 5_000), (0, 10), (5, 250), (5, 251), (5, 900), (400, 600)];
        let read = |(queued_ms, deadline_ms): (u64, u64)| async move {
            sleep(ms(queued_ms)).await;
            let error = barrier.pass(began + ms(deadline_ms)).await.unwrap_err();
            assert!(matches!(error.reason, Reason::ReadFailed { .. }), "{error}");
            assert_eq!(now() - began, ms(deadline_ms));
        };
        join_all(reads.map(read)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_dropped_barrier_fails_only_its_own_reads() {
        let barrier = Barrier::new(&RaftSettings::default(), &Metrics::new());
        let deadline = now() + Duration::from_secs(5);
        let (early, late) = join(barrier.pass(deadline), async {
            drop(barrier.take(now()));
            barrier.pass(deadline).await
        })
        .await;
        assert_eq!(early.unwrap_err().reason, Reason::Stopping);
        assert!(matches!(late.unwrap_err().reason, Reason::ReadFailed { .. }));
    }
}
