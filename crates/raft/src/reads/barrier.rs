//! The read barrier of a group: one read index for every read that was queued before it began.
//!
//! Each barrier serves all queued reads, so no standing queue can form: a read waits for at most one barrier in
//! progress and its own. Refusing reads by delay (`raftcache_core::time::queue_delay`) would make the others no faster,
//! so only their number is limited. On a slow network, barriers overlap (`raftcache_core::time::round_pacing`).

use std::sync::Arc;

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
use tokio::sync::{Notify, oneshot};

use crate::apply::state_machine::StateMachine;
use crate::local_shares::LocalShares;
use crate::metrics::RaftMetrics;
use crate::replica::Replica;
use crate::round_pacer::{NextRound, RoundPacer};
use crate::settings::RaftSettings;

struct QueuedRead {
    queued_at: Instant,
    /// When the barrier ended.
    answer: oneshot::Sender<Result<Instant, Error>>,
}

/// Queue of reads that wait for a barrier.
pub struct Barrier {
    /// Held for moments.
    waiting: Mutex<Vec<QueuedRead>>,
    queued: Notify,
    timers: Timers,
    limit: usize,
    pub(crate) shares: LocalShares,
    waited_seconds: Histogram,
    #[cfg(test)]
    pub(crate) panic_next: std::sync::atomic::AtomicBool,
}

impl std::fmt::Debug for Barrier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Barrier").field("waiting", &self.waiting.lock().len()).finish()
    }
}

impl Barrier {
    pub fn new(settings: &RaftSettings, metrics: &Metrics) -> Self {
        let waited_seconds =
            metrics.of::<RaftMetrics>().queue_delay.with_label_values(&["shard_reads"]);
        Barrier {
            waiting: Mutex::default(),
            queued: Notify::new(),
            timers: Timers::default(),
            limit: settings.queue_operations_max,
            shares: LocalShares::default(),
            waited_seconds,
            #[cfg(test)]
            panic_next: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// Waits for a barrier that begins after this call. At most `queue_operations_max` reads wait for each share.
    pub async fn pass(&self, deadline: Instant) -> Result<(), Error> {
        let (answer, rx) = oneshot::channel();
        let queued_at = now();
        {
            let mut waiting = self.waiting.lock();
            let limit = self.shares.scale(self.limit);
            if waiting.len() >= limit {
                return Err(Error::exhausted(Resource::ShardReads, limit));
            }
            waiting.push(QueuedRead { queued_at, answer });
        }
        self.queued.notify_one();
        let passed = match self.timers.timeout_at(deadline, rx).await {
            Ok(Ok(result)) => result,
            Ok(Err(_dropped)) => Err(Reason::Stopping.into()),
            Err(_late) => Err(Reason::ReadFailed { detail: "deadline passed".to_owned() }.into()),
        };
        let ended = passed.as_ref().map_or_else(|_| now(), |ended| *ended);
        trace::report(queued_at, WaitKind::Stage(Stage::ReadBarrier, ended));
        passed.map(drop)
    }

    fn take(&self, at: Instant) -> Vec<QueuedRead> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        // The first has waited longest; one sample a barrier is enough.
        if let Some(first) = waiting.first() {
            self.waited_seconds.observe((at - first.queued_at).as_secs_f64());
        }
        waiting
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
            let waiting = self.take(began);
            if waiting.is_empty() {
                continue;
            }
            #[cfg(test)]
            if self.panic_next.swap(false, std::sync::atomic::Ordering::SeqCst) {
                panic!("injected");
            }
            metrics.barrier_reads.observe(waiting.len() as f64);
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
            let has_reads = !self.waiting.lock().is_empty();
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
        mut reads: Vec<QueuedRead>,
        began: Instant,
    ) -> Option<(Instant, u32)> {
        // Longer than openraft lets a read wait for its quorum (one lease).
        let timeout = replica.settings().election_max * 2;
        let result = replica.confirm(began + timeout).await.map(|()| now());
        if is_disabled(Safeguard::BarrierServesEarlierReads) {
            reads.extend(self.take(now()));
        }
        for read in reads {
            // A reader whose deadline passed is gone.
            let _ = read.answer.send(result.clone());
        }
        result.ok().map(|ended| (began, micros(began, ended)))
    }
}
