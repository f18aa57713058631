//! The read barrier of a group: one read index for every read that was queued before it began.
//!
//! Each barrier serves all queued reads, so no standing queue can form: a read waits for at most the barrier in
//! progress and its own. Refusing reads by delay (`raftcache_core::time::queue_delay`) would make the others no faster,
//! so only their number is limited.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus::Histogram;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::timers::Timers;
use raftcache_base::trace::{self, Stage, WaitKind};
use raftcache_core::types::{Error, Reason, Resource};
use tokio::sync::{Notify, oneshot};

use crate::apply::state_machine::StateMachine;
use crate::metrics::RaftMetrics;
use crate::replica::Replica;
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
            waited_seconds,
            #[cfg(test)]
            panic_next: std::sync::atomic::AtomicBool::new(false),
        }
    }

    /// Waits for a barrier that begins after this call. At most `queue_operations_max` reads wait.
    pub async fn pass(&self, deadline: Instant) -> Result<(), Error> {
        let (answer, rx) = oneshot::channel();
        let queued_at = now();
        {
            let mut waiting = self.waiting.lock();
            if waiting.len() >= self.limit {
                return Err(Error::exhausted(Resource::ShardReads, self.limit));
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
        // Longer than openraft lets a read wait for its quorum (one lease).
        let timeout = replica.settings().election_max * 2;
        // Serves the reads that were queued when an earlier run of this task panicked.
        self.queued.notify_one();
        loop {
            self.queued.notified().await;
            // Lets ready tasks join this barrier, and sends the confirmations of all groups together.
            tokio::task::yield_now().await;
            let began = now();
            let waiting = self.take(began);
            if waiting.is_empty() {
                continue;
            }
            #[cfg(test)]
            if self.panic_next.swap(false, std::sync::atomic::Ordering::SeqCst) {
                panic!("injected");
            }
            metrics.barrier_reads.observe(waiting.len() as f64);
            let result = replica.confirm(began + timeout).await.map(|()| now());
            for waiter in waiting {
                // A reader whose deadline passed is gone.
                let _ = waiter.answer.send(result.clone());
            }
        }
    }
}
