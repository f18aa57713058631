//! The coordinator's queue and tasks.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::claim::Claim;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::{task, watch};
use raftcache_base::trace;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::{CrossRequest, only_lists_keys};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::batch_commit::CommitId;
use raftcache_core::types::limits::BATCH_BYTES_MAX;
use raftcache_core::types::script::BusyFunction;
use raftcache_core::types::{
    Command, Error, GroupId, Reason, Reply, Resource, RoutingEpoch, Write,
};
use raftcache_raft::cross_shard::Participants;
use raftcache_raft::scripts::context::ScriptContext;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use super::batch::run_batches;
use super::health::BatchHealth;
use super::leaders::ShardLeaders;
use super::losses::AnchorLosses;
use super::messages::KnownTerms;
use super::small_requests::is_small;
use super::transfers::{RequestTransfers, Transfers};
use crate::metrics::ServiceMetrics;
use crate::metrics::cross_shard_metrics::CrossShardMetrics;
use crate::safeguards::ServiceSafeguards as _;

/// Admission bounds the requests that wait. This also bounds those whose callers have left.
const QUEUED_MAX: usize = 16 * 1024;
const BATCH_REQUESTS_MAX: usize = 256;

/// Every node has one. It gets requests while the node leads the lowest shard that has a leader.
pub struct Coordinator {
    pub(super) leaders: Arc<ShardLeaders>,
    pub(super) scripts: Arc<ScriptContext>,
    pub(super) broker: Arc<Broker>,
    pub(super) transfers: Transfers,
    // parking_lot: no lock is held across an await, or with another.
    pub(super) health: Mutex<BatchHealth>,
    pub(super) losses: Mutex<AnchorLosses>,
    pub(super) terms: Mutex<KnownTerms>,
    queue: Mutex<VecDeque<QueuedRequest>>,
    tasks: Mutex<Vec<JoinHandle<Option<()>>>>,
    queued: Notify,
    started: OnceLock<()>,
    stop: CancellationToken,
    seed: u128,
    batches: AtomicU64,
    /// A batch or a cut has it while it takes its holds, so that neither waits for the other's. tokio: held across awaits.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) cut_step_ms: AtomicU32,
    /// If no backup has asked for a cut by then, this node takes one. parking_lot: held for moments.
    pub(super) own_cut_due: Mutex<Instant>,
    pub(super) metrics: Arc<Metrics>,
}

pub(super) struct QueuedRequest {
    pub(super) request: CrossRequest,
    pub(super) caller: BatchCaller,
}

pub(super) struct BatchCaller {
    pub(super) queued_at: Instant,
    pub(super) deadline: Instant,
    /// At most the routing epoch at the request's first attempt.
    pub(super) first_epoch: RoutingEpoch,
    /// A shard had no space for its last batch, perhaps because of another request. Or it has transfers.
    pub(super) runs_alone: bool,
    /// Set once `small_requests` has judged the request.
    pub(super) is_small: Option<bool>,
    pub(super) transfers: RequestTransfers,
    pub(super) claim: Claim,
    /// The time that the request has run, in all of its batches.
    pub(super) ran_ns: u64,
    reply: oneshot::Sender<(Result<Reply, Error>, u64)>,
}

impl BatchCaller {
    pub(super) fn answer(self, result: Result<Reply, Error>) {
        if result.is_ok() {
            self.transfers.close();
        }
        // The caller may have left.
        drop(self.reply.send((result, self.ran_ns)));
    }
}

impl Coordinator {
    /// `seed` differs at each start of each node.
    pub(crate) fn new(
        leaders: ShardLeaders,
        broker: &Arc<Broker>,
        seed: u128,
        metrics: &Arc<Metrics>,
    ) -> Arc<Self> {
        let scripts = Arc::new(ScriptContext::new((), None, metrics));
        scripts.set_broker(broker);
        Arc::new(Coordinator {
            leaders: Arc::new(leaders),
            scripts,
            broker: Arc::clone(broker),
            transfers: Transfers::default(),
            health: Mutex::default(),
            losses: Mutex::default(),
            terms: Mutex::default(),
            queue: Mutex::default(),
            tasks: Mutex::default(),
            queued: Notify::new(),
            started: OnceLock::new(),
            stop: CancellationToken::new(),
            seed,
            batches: AtomicU64::new(1),
            cut_step_ms: AtomicU32::new(0),
            own_cut_due: Mutex::new(now()),
            turn: tokio::sync::Mutex::default(),
            metrics: Arc::clone(metrics),
        })
    }

    pub(crate) fn busy_function(&self) -> Option<BusyFunction> {
        self.scripts.busy_function()
    }

    /// Starts the tasks. Until then the service refuses requests over several shards.
    pub fn start(
        self: &Arc<Self>,
        mut tables: watch::Receiver<Arc<RoutingTable>>,
        is_simulated: bool,
    ) {
        self.started.set(()).expect("a coordinator starts once");
        let this = Arc::clone(self);
        let batches = move || run_batches(Arc::clone(&this), is_simulated);
        self.spawn(Box::pin(task::restarted("coordinator", batches)));
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move { this.cut_for_absent_backups().await }));
        let this = Arc::clone(self);
        self.spawn(Box::pin(async move {
            loop {
                let table = Arc::clone(&tables.borrow_and_update());
                this.losses.lock().on_table(&table, now());
                if tables.changed().await.is_err() {
                    return;
                }
            }
        }));
    }

    pub(crate) fn is_started(&self) -> bool {
        self.started.get().is_some()
    }

    /// The way to other shards, for the recovery of batches.
    pub fn participants(&self) -> Weak<dyn Participants> {
        Arc::<ShardLeaders>::downgrade(&self.leaders)
    }

    /// Makes one attempt at a request, which was sent here because this node leads `group`.
    ///
    /// # Errors
    /// `NotLeader` only if it does not. `Unknown` once a `Prepare` may have been logged.
    pub(crate) async fn submit(
        &self,
        group: GroupId,
        write: Write,
        first_epoch: RoutingEpoch,
        deadline: Instant,
    ) -> Result<Reply, Error> {
        let leader = self.leaders.shards.shard_group(group).and_then(|local| local.leader());
        if leader != Some(self.leaders.node) {
            return Err(Reason::NotLeader { group, leader }.into());
        }
        if matches!(write.command, Command::KillScript) {
            return Ok(if self.scripts.kill() { Reply::Done } else { Reply::NotFound });
        }
        let ((reply, answer), claim) = (oneshot::channel(), Claim::default());
        self.push(QueuedRequest {
            request: CrossRequest { write, growth: 0, may_predate_loss: false },
            caller: BatchCaller {
                queued_at: now(),
                deadline,
                first_epoch,
                runs_alone: false,
                is_small: None,
                transfers: RequestTransfers::default(),
                claim: claim.clone(),
                ran_ns: 0,
                reply,
            },
        })?;
        let reason = match timeout_at(deadline, answer).await {
            Ok(Ok((result, ran_ns))) => {
                trace::report_ran(ran_ns);
                return result;
            }
            Ok(Err(_)) if claim.give_up() => Reason::Stopping,
            Ok(Err(_)) => Reason::Lost { detail: "the coordinator has stopped".to_owned() },
            Err(_) if claim.give_up() => Reason::DeadlineBeforePropose,
            Err(_) => Reason::DeadlineAfterPropose,
        };
        Err(reason.into())
    }

    fn push(&self, request: QueuedRequest) -> Result<(), Error> {
        let mut queue = self.queue.lock();
        if self.stop.is_cancelled() {
            return Err(Reason::Stopping.into());
        }
        while queue.front().is_some_and(|first| first.caller.reply.is_closed()) {
            queue.pop_front();
        }
        if queue.len() >= QUEUED_MAX {
            return Err(Error::exhausted(Resource::Requests, QUEUED_MAX));
        }
        queue.push_back(request);
        self.queued.notify_one();
        Ok(())
    }

    /// Returns requests that had no effect to the head of the queue.
    pub(super) fn requeue(&self, requests: Vec<QueuedRequest>) {
        let mut queue = self.queue.lock();
        for request in requests.into_iter().rev() {
            queue.push_front(request);
            self.queued.notify_one();
        }
    }

    /// Moves the small requests to the head of the queue. Both kinds keep their order.
    pub(super) fn prefer_small(&self) {
        let table = self.leaders.shards.routing_table();
        let mut queued = Vec::from(std::mem::take(&mut *self.queue.lock()));
        for QueuedRequest { request, caller } in &mut queued {
            let judge = || is_small(self, &table, &request.write.command);
            caller.is_small.get_or_insert_with(judge);
        }
        queued.sort_by_key(|one| one.caller.is_small != Some(true));
        self.requeue(queued);
    }

    pub(super) async fn wait_for_requests(&self) {
        while self.queue.lock().is_empty() {
            self.queued.notified().await;
        }
    }

    /// Dequeues the requests of one batch.
    pub(super) fn take(&self) -> Vec<QueuedRequest> {
        let (mut queue, mut taken, mut bytes) = (self.queue.lock(), Vec::<QueuedRequest>::new(), 0);
        while let Some(next) = queue.pop_front() {
            if next.caller.reply.is_closed() {
                continue;
            }
            let command = &next.request.write.command;
            // The text of a script is not logged.
            let texts: usize = command.scripts().map(|script| script.source.text.len()).sum();
            bytes += command.payload_bytes() - texts;
            let is_full = bytes > BATCH_BYTES_MAX || taken.len() == BATCH_REQUESTS_MAX;
            let ends_batch = |last: &QueuedRequest| {
                // Behind a write, a listing would have to lock all slots.
                let must_lead =
                    only_lists_keys(command) && !only_lists_keys(&last.request.write.command);
                is_full || must_lead || last.caller.runs_alone || next.caller.runs_alone
            };
            if taken.last().is_some_and(ends_batch) {
                queue.push_front(next);
                break;
            }
            taken.push(next);
        }
        taken
    }

    /// Returns the requests that were queued before a stall. Their senders check that the clients are still there, and retry.
    /// A request that runs alone stays, because its transfer of a large value would start over.
    pub(super) fn return_stalled(&self, requests: &mut Vec<QueuedRequest>) {
        let at = now();
        let is_late = |one: &mut QueuedRequest| {
            self.metrics.interruptions.has_stalled(one.caller.queued_at, at)
                && !one.caller.runs_alone
                && !is_disabled(Safeguard::QueuesReturnAfterStall)
        };
        for late in requests.extract_if(.., is_late) {
            late.caller.answer(Err(Reason::DeadlineBeforePropose.into()));
        }
    }

    pub(crate) fn next_commit_id(&self) -> CommitId {
        CommitId { seed: self.seed, counter: self.batches.fetch_add(1, Ordering::Relaxed) }
    }

    pub(super) fn metrics(&self) -> &CrossShardMetrics {
        &self.metrics.of::<ServiceMetrics>().cross_shard
    }

    /// Runs `work` until it ends or the node stops.
    pub(super) fn spawn(&self, work: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        let task = task::spawn("coordinator", async move {
            stop.run_until_cancelled(work).await;
        });
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Stops the tasks and awaits them. The shards recover an unfinished batch.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        let tasks = std::mem::take(&mut *self.tasks.lock());
        join_all(tasks).await;
        self.queue.lock().clear();
    }
}
