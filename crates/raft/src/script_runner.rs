//! Runs a leader's scripts on a thread of their own, so that a slow script delays no other shard.
//!
//! The thread starts with the group's first script, and ends with its batcher. A simulation has one thread, so there
//! scripts run in place.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak, mpsc};

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntCounterVec};
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::denials::{DenialLog, Requester};
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::task;
use raftcache_core::acl::Denial;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::shard::machine::{
    Machine, ScriptBatch, ScriptOutcome, ScriptShell, ScriptsRun,
};
use raftcache_core::shard::tiered::TieredValue;
use raftcache_core::types::limits::SCRIPT_BUSY_MS;
use raftcache_core::types::{Error, Reason, Write};
use raftcache_script::{LuaVm, STACK_BYTES};
use tokio::sync::oneshot;

use crate::metrics::RaftMetrics;
use crate::replica::Replica;
use crate::script_receivers::ScriptReceivers;

/// An entry's scripts run again at most this often: with other counts of receivers, they may publish on other channels.
const RERUNS_MAX: usize = 2;

const NOT_BUSY: u8 = 0;
const BUSY: u8 = 1;
const KILLED: u8 = 2;

/// Between `SCRIPT KILL` and a group's current script.
#[derive(Debug, Default)]
pub(crate) struct KillSwitch(AtomicU8);

impl KillSwitch {
    /// Ends the current script if it is busy. A short one is spared: it is not the one that the operator means.
    pub(crate) fn kill(&self) -> bool {
        let before = self.0.compare_exchange(BUSY, KILLED, Ordering::Relaxed, Ordering::Relaxed);
        before != Err(NOT_BUSY)
    }
}

/// What a group shares with its scripts.
#[derive(Debug, Default)]
pub(crate) struct ScriptControl {
    pub(crate) kill_switch: KillSwitch,
    /// Without it, no message has receivers.
    pub(crate) broker: OnceLock<Weak<Broker>>,
}

/// Scripts, and the results of their earlier run.
type Job = (Arc<ScriptBatch>, Vec<Write>, oneshot::Sender<ScriptsRun>);

pub(crate) struct ScriptRunner {
    shell: Arc<Shell>,
    is_simulated: bool,
    jobs: Option<mpsc::SyncSender<Job>>,
}

struct Shell {
    replica: Replica<Machine>,
    control: Arc<ScriptControl>,
    began: Instant,
    outcomes: IntCounterVec,
    /// The usual outcome, resolved once.
    replied: IntCounter,
    seconds: Histogram,
    denials: Arc<DenialLog>,
    /// parking_lot: the batcher and the scripts take turns.
    receivers: Mutex<ScriptReceivers>,
}

impl ScriptRunner {
    pub(crate) fn new(replica: Replica<Machine>, is_simulated: bool, metrics: &Metrics) -> Self {
        let (outcomes, seconds) = (
            metrics.of::<RaftMetrics>().scripts.clone(),
            metrics.of::<RaftMetrics>().script_seconds.clone(),
        );
        let replied = outcomes.with_label_values(&["replied"]);
        let denials = Arc::clone(&metrics.denials);
        let shell = Shell {
            replica,
            control: Arc::default(),
            began: now(),
            outcomes,
            replied,
            seconds,
            denials,
            receivers: Mutex::default(),
        };
        ScriptRunner { shell: Arc::new(shell), is_simulated, jobs: None }
    }

    pub(crate) fn control(&self) -> Arc<ScriptControl> {
        Arc::clone(&self.shell.control)
    }

    /// Runs the scripts of one entry.
    ///
    /// # Errors
    /// The thread cannot start, or has panicked. Nothing has changed.
    pub(crate) async fn run(&mut self, scripts: ScriptBatch) -> Result<ScriptsRun, Error> {
        let (scripts, broker) =
            (Arc::new(scripts), self.shell.control.broker.get().and_then(Weak::upgrade));
        let mut result = self.run_once(&scripts, Vec::new()).await;
        for _ in 0..RERUNS_MAX {
            let (Ok(run), Some(broker)) = (&mut result, &broker) else { break };
            let mut receivers = std::mem::take(&mut *self.shell.receivers.lock());
            let is_right = receivers.confirm(broker).await;
            *self.shell.receivers.lock() = receivers;
            if is_right {
                break;
            }
            let earlier = std::mem::take(&mut run.writes);
            result = self.run_once(&scripts, earlier).await;
        }
        self.shell.receivers.lock().end_entry();
        result
    }

    async fn run_once(
        &mut self,
        scripts: &Arc<ScriptBatch>,
        earlier: Vec<Write>,
    ) -> Result<ScriptsRun, Error> {
        let failed = |detail: String| Error::from(Reason::ScriptStopped { detail });
        let panicked = || failed("the interpreter failed; the leader's log says why".to_owned());
        if self.is_simulated {
            return self.shell.run(scripts, &earlier).ok_or_else(panicked);
        }
        let jobs = match self.jobs.take() {
            Some(jobs) => jobs,
            None => {
                self.spawn().map_err(|error| failed(format!("no thread for scripts: {error}")))?
            }
        };
        let _working = self.shell.replica.begin_long_work();
        let (sender, result) = oneshot::channel();
        // There is one job at a time. If this future is dropped, so is `jobs`, and the thread ends.
        jobs.try_send((Arc::clone(scripts), earlier, sender)).map_err(|_| panicked())?;
        let run = result.await.map_err(|_| panicked())?;
        self.jobs = Some(jobs);
        Ok(run)
    }

    fn spawn(&self) -> std::io::Result<mpsc::SyncSender<Job>> {
        let ((sender, jobs), shell) = (mpsc::sync_channel::<Job>(1), Arc::clone(&self.shell));
        let serve = move || {
            for (scripts, earlier, result) in jobs {
                let Some(run) = shell.run(&scripts, &earlier) else { return };
                // The batcher may have stopped.
                drop(result.send(run));
            }
        };
        let thread = std::thread::Builder::new().name("scripts".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(task::inherit(serve)).map(|_| sender)
    }
}

impl Shell {
    /// `None` after a panic, which the panic hook has logged.
    fn run(&self, scripts: &ScriptBatch, earlier: &[Write]) -> Option<ScriptsRun> {
        thread_local!(static VM: RefCell<Option<LuaVm>> = const { RefCell::new(None) });
        let mut vm = VM.take().unwrap_or_default();
        let run = catch_unwind(AssertUnwindSafe(|| scripts.run_after(earlier, self, &mut vm)));
        self.control.kill_switch.0.store(NOT_BUSY, Ordering::Relaxed);
        VM.set(run.is_ok().then_some(vm));
        run.ok()
    }
}

impl ScriptShell for Shell {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.replica.with_machine(read)
    }

    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        self.replica.tier().load_blocking(value)
    }

    fn receivers(&self, message: &ChannelMessage) -> u64 {
        self.receivers.lock().last_known(message)
    }

    fn now_us(&self) -> u64 {
        u64::try_from(now().saturating_duration_since(self.began).as_micros()).unwrap_or(u64::MAX)
    }

    fn is_killed(&self, ran_ms: u64) -> bool {
        let state = &self.control.kill_switch.0;
        ran_ms >= SCRIPT_BUSY_MS
            && state.compare_exchange(NOT_BUSY, BUSY, Ordering::Relaxed, Ordering::Relaxed)
                == Err(KILLED)
    }

    fn on_finished(&self, outcome: ScriptOutcome, ran_us: u64) {
        self.control.kill_switch.0.store(NOT_BUSY, Ordering::Relaxed);
        self.seconds.observe(ran_us as f64 / 1e6);
        let name = match outcome {
            ScriptOutcome::Replied => return self.replied.inc(),
            ScriptOutcome::Failed => "error",
            ScriptOutcome::Refused => "refused",
            ScriptOutcome::Stopped(cause) => cause.name(),
        };
        self.outcomes.with_label_values(&[name]).inc();
    }

    fn on_denied(&self, user: &str, denial: &Denial) {
        self.denials.record(
            user,
            denial.reason_and_object(),
            Requester { context: "lua", address: None },
        );
    }

    fn report_fault(&self, detail: &str) {
        tracing::error!(group = %self.replica.key().group, detail, "the script interpreter failed");
    }
}
