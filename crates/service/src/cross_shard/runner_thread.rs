//! Runs the requests of a batch on a thread of their own, because a script blocks while it calls another node.
//!
//! The thread starts with the first batch. It reads local overlays itself, and leaves all messages to the coordinator's
//! task. In a simulation that task blocks while the thread runs, so the two take turns in a fixed order.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};

use futures_util::future::join_all;
use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::task;
use raftcache_base::trace;
use raftcache_core::acl::Denial;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::forward_timing::RunTimes;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::shard::machine::{
    CrossBatch, CrossRequest, CrossRun, HeldShards, Machine, NoServerReply, OverlayAnswer,
    OverlayRequest, ReplyHistory, ScriptEnvironment, ScriptOutcome, ServerCall, TransferState,
};
use raftcache_core::testing::with_switches;
use raftcache_core::types::batch_commit::OverdueBatches;
use raftcache_core::types::commands::TransferRoute;
use raftcache_core::types::libraries::FunctionSource;
use raftcache_core::types::limits::DRAIN_RESERVE_SHARE;
use raftcache_core::types::script::BusyFunction;
use raftcache_core::types::{Error, Postponed, RespValue, ShardId, Slot};
use raftcache_raft::cross_shard::LocalOverlay;
use raftcache_raft::scripts::context::{
    RERUNS_MAX, ScriptContext, interpreter_failed, script_thread,
};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::ShardLeaders;
use super::holds::{BatchHolds, OverdueByShard};
use super::transfers::BatchTransfers;

/// Shards that were asked for a hold, each with its overlay if that is on this node.
type LocalOverlays = Vec<(ShardId, Option<LocalOverlay>)>;
type RunnerJob = Box<dyn FnOnce() + Send>;

thread_local!(static HISTORY: RefCell<ReplyHistory> = RefCell::default());

/// What the thread waits for.
enum RunnerCall {
    Hold(BTreeMap<ShardId, u64>, SyncSender<LocalOverlays>),
    Ask(Vec<(ShardId, OverlayRequest)>, SyncSender<Vec<Option<OverlayAnswer>>>),
    /// Whether `PUBLISH` has returned a wrong count.
    NeedsRerun(SyncSender<bool>),
    /// Without a run after a panic.
    Done(CrossBatch, Option<(CrossRun, RunTimes)>),
}

pub(super) struct RunnerThread {
    is_simulated: bool,
    jobs: Option<SyncSender<RunnerJob>>,
}

impl RunnerThread {
    pub(super) fn new(is_simulated: bool) -> Self {
        RunnerThread { is_simulated, jobs: None }
    }

    /// Runs a batch, and holds the further shards that it reaches.
    ///
    /// # Errors
    /// The thread cannot start, or the runner has panicked. Nothing has changed.
    pub(super) async fn run(
        &mut self,
        holds: &BatchHolds,
        batch: CrossBatch,
        overlays: LocalOverlays,
        transfers: BatchTransfers,
        deadline: Instant,
    ) -> Result<(CrossBatch, CrossRun, RunTimes), Error> {
        let ((sender, mut calls), called) = (sync_channel(1), Arc::new(Notify::new()));
        let scripts = &holds.coordinator.scripts;
        let env = BatchEnvironment {
            scripts: Arc::clone(scripts),
            table: Arc::clone(&holds.table),
            overdue: Arc::clone(&holds.overdue),
            leaders: Arc::clone(&holds.coordinator.leaders),
            growth: batch.requests.iter().map(CrossRequest::expected_growth).sum(),
            overlays: RefCell::new(overlays.into_iter().collect()),
            history: RefCell::default(),
            transfers,
            calls: sender,
            called: Arc::clone(&called),
        };
        self.start(Box::new(with_switches(move || env.run(batch))))?;
        loop {
            // The thread waits for each answer, so no send fails or blocks.
            let is_delivered = match self.next_call(&mut calls, &called).await {
                Some(RunnerCall::Hold(shards, to)) => to.send(holds.hold(shards).await).is_ok(),
                Some(RunnerCall::Ask(requests, to)) => {
                    holds.coordinator.metrics().remote_rounds.inc();
                    let asks =
                        requests.into_iter().map(|(shard, one)| holds.ask(shard, one, deadline));
                    to.send(join_all(asks).await).is_ok()
                }
                Some(RunnerCall::NeedsRerun(to)) => {
                    to.send(!scripts.confirm_receivers().await).is_ok()
                }
                Some(RunnerCall::Done(batch, Some((run, times)))) => {
                    return Ok((batch, run, times));
                }
                Some(RunnerCall::Done(_, None)) | None => false,
            };
            if !is_delivered {
                return Err(interpreter_failed());
            }
        }
    }

    async fn next_call(
        &self,
        calls: &mut Receiver<RunnerCall>,
        called: &Notify,
    ) -> Option<RunnerCall> {
        if self.is_simulated {
            return calls.recv().ok();
        }
        loop {
            match calls.try_recv() {
                Err(TryRecvError::Empty) => {}
                result => return result.ok(),
            }
            called.notified().await;
        }
    }

    fn start(&mut self, job: RunnerJob) -> Result<(), Error> {
        let jobs = match self.jobs.take() {
            Some(jobs) => jobs,
            None => {
                let (sender, jobs) = sync_channel::<RunnerJob>(1);
                let runtime = self.is_simulated.then(Handle::current);
                let serve = move || {
                    // Virtual time is the runtime's.
                    let _entered = runtime.as_ref().map(Handle::enter);
                    jobs.into_iter().for_each(|job| job());
                };
                script_thread("cross-shard").spawn(task::inherit(serve)).map_err(|error| {
                    Error::script_fault(format!("no thread for scripts: {error}"))
                })?;
                sender
            }
        };
        jobs.try_send(job).map_err(|_| interpreter_failed())?;
        self.jobs = Some(jobs);
        Ok(())
    }
}

/// The thread's side of one batch.
struct BatchEnvironment {
    scripts: Arc<ScriptContext>,
    table: Arc<RoutingTable>,
    overdue: OverdueByShard,
    leaders: Arc<ShardLeaders>,
    /// Expected at a shard that no request declares.
    growth: u64,
    overlays: RefCell<BTreeMap<ShardId, Option<LocalOverlay>>>,
    /// The thread's `HISTORY`, while the batch runs.
    history: RefCell<ReplyHistory>,
    transfers: BatchTransfers,
    calls: SyncSender<RunnerCall>,
    called: Arc<Notify>,
}

impl BatchEnvironment {
    fn run(self, batch: CrossBatch) {
        self.history.replace(HISTORY.take());
        let run = self.scripts.with_interpreter(|interpreter| {
            trace::measure(|| {
                let mut run = batch.run(None, &self, interpreter);
                for _ in 0..RERUNS_MAX {
                    if !self.scripts.has_published() || !self.call(RunnerCall::NeedsRerun) {
                        break;
                    }
                    run = batch.run(Some(&run), &self, interpreter);
                }
                run
            })
        });
        HISTORY.set(self.history.take());
        self.scripts.end_entry();
        // Before `Finish`, which would have to copy the pages that an overlay shares.
        self.overlays.borrow_mut().clear();
        self.send(RunnerCall::Done(batch, run));
    }

    fn send(&self, call: RunnerCall) {
        if self.calls.send(call).is_ok() {
            self.called.notify_one();
        }
    }

    /// The task's answer, or the default if the node has stopped.
    fn call<T: Default>(&self, call: impl FnOnce(SyncSender<T>) -> RunnerCall) -> T {
        let (sender, answer) = sync_channel(1);
        self.send(call(sender));
        answer.recv().unwrap_or_default()
    }
}

impl HeldShards for BatchEnvironment {
    fn owner(&self, slot: Slot) -> Option<ShardId> {
        self.table.owner(slot)
    }

    fn all_shards(&self) -> Vec<ShardId> {
        self.table.active_shards().collect()
    }

    fn excess_bytes(&self) -> u64 {
        let bytes_max = self.table.eviction.sizes.node_bytes;
        // A migration and an unfinished batch may each show a key in two shards.
        let evicts_all = self.table.evicts_any_key() && !self.table.spares_kept_keys();
        if evicts_all || !self.table.migrations.is_empty() || bytes_max == 0 {
            return 0;
        }
        let settled =
            |machine: &Machine| machine.prepared().is_none().then(|| machine.protected_bytes());
        let groups = self.table.shards.keys().filter_map(|shard| self.leaders.replica(*shard));
        let bytes: u64 =
            groups.filter_map(|group| group.replica().try_with_machine(settled)?).sum();
        // Consumers may use the reserve to drain a full cache.
        bytes.saturating_sub(bytes_max.saturating_add(bytes_max / DRAIN_RESERVE_SHARE))
    }

    fn transfer_state(&self, route: &TransferRoute) -> TransferState {
        self.transfers.state(route)
    }

    fn quota(&self, shard: ShardId) -> u64 {
        self.table.usable_quota(shard)
    }

    fn overdue(&self, shard: ShardId) -> Option<Arc<OverdueBatches>> {
        self.overdue.lock().get(&shard).cloned()
    }

    fn is_local(&self, shard: ShardId) -> bool {
        matches!(self.overlays.borrow().get(&shard), Some(Some(_)))
    }

    fn lacks_replicas(&self) -> bool {
        let is_missing =
            |shard: ShardId| !self.is_local(shard) && self.leaders.replica(shard).is_none();
        self.table.active_shards().any(is_missing)
    }

    fn reply_history(&self) -> Option<&RefCell<ReplyHistory>> {
        Some(&self.history)
    }

    fn is_held(&self, shard: ShardId) -> bool {
        self.overlays.borrow().contains_key(&shard)
    }

    fn ask(&self, requests: Vec<(ShardId, OverlayRequest)>) -> Vec<Option<OverlayAnswer>> {
        let mut overlays = self.overlays.borrow_mut();
        let unheld = requests.iter().filter(|(shard, _)| !overlays.contains_key(shard));
        let unheld = BTreeMap::from_iter(unheld.map(|(shard, _)| (*shard, self.growth)));
        if !unheld.is_empty() {
            // The shard may be busy with the script of another client.
            overlays.extend(trace::unmeasured(|| self.call(|to| RunnerCall::Hold(unheld, to))));
        }
        let (mut answers, mut places, mut remote) = (Vec::new(), Vec::new(), Vec::new());
        for (shard, request) in requests {
            if let Some(Some(overlay)) = overlays.get_mut(&shard) {
                answers.push(overlay.ask(request));
            } else {
                places.push(answers.len());
                answers.push(None);
                remote.push((shard, request));
            }
        }
        if !remote.is_empty() {
            for (at, answer) in places.into_iter().zip(self.call(|to| RunnerCall::Ask(remote, to)))
            {
                answers[at] = answer;
            }
        }
        answers
    }
}

impl ScriptEnvironment for BatchEnvironment {
    fn receivers(&self, message: &ChannelMessage) -> u64 {
        self.scripts.receivers(message)
    }

    fn server_call(
        &self,
        call: ServerCall,
        may_wait: &mut dyn FnMut() -> bool,
    ) -> Result<RespValue, NoServerReply> {
        self.scripts.server_call(call, may_wait)
    }

    fn functions(&self) -> Option<Arc<dyn FunctionSource>> {
        Some(Arc::<RoutingTable>::clone(&self.table))
    }

    fn set_busy_function(&self, function: Option<BusyFunction>) {
        self.scripts.set_busy_function(function);
    }

    fn now_us(&self) -> u64 {
        self.scripts.now_us()
    }

    fn is_killed(&self, ran_ms: u64) -> bool {
        self.scripts.is_killed(ran_ms)
    }

    fn on_finished(&self, outcome: ScriptOutcome, ran_us: u64) {
        self.scripts.on_finished(outcome, ran_us);
    }

    fn on_ran(&self, requests: Range<usize>) {
        self.scripts.on_ran(requests);
    }

    fn on_postponed(&self, cause: &Postponed) {
        self.scripts.on_postponed(cause);
    }

    fn on_denied(&self, user: &str, denial: &Denial) {
        self.scripts.on_denied(user, denial);
    }

    fn report_fault(&self, detail: &str) {
        self.scripts.report_fault(detail);
    }
}
