//! What scripts need of their node: an interpreter, a clock, `SCRIPT KILL`, counts of receivers, and metrics.

use std::cell::RefCell;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntCounterVec};
use raftcache_base::metrics::Metrics;
use raftcache_base::metrics::denials::{DenialLog, Requester};
use raftcache_base::metrics::time_ledger::TimeLedger;
use raftcache_base::pubsub::Broker;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_base::script_calls::ScriptCalls;
use raftcache_base::script_memory::ScriptMemory;
use raftcache_base::trace;
use raftcache_core::acl::Denial;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::shard::machine::{NoServerReply, ScriptEnvironment, ScriptOutcome, ServerCall};
use raftcache_core::text::units::time::{micros, millis};
use raftcache_core::types::libraries::FunctionSource;
use raftcache_core::types::limits::SCRIPT_BUSY_MS;
use raftcache_core::types::script::{BusyFunction, Interpreter};
use raftcache_core::types::{Error, GroupId, Postponed, RespValue};
use raftcache_script::STACK_BYTES;

use crate::metrics::RaftMetrics;
use crate::scripts::granted_vm::{GrantedVm, IdleVm};
use crate::scripts::overlay_memory::OverlayReservation;
use crate::scripts::receivers::ScriptReceivers;

/// An entry's scripts run again at most this often: with other counts of receivers, they may publish on other channels.
pub const RERUNS_MAX: usize = 2;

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
    /// Held until the current scripts end. parking_lot: only their thread takes it.
    pub(crate) overlay_memory: Mutex<OverlayReservation>,
    /// Without it, no message has receivers.
    pub(crate) broker: OnceLock<Weak<Broker>>,
    /// Without it, no function runs.
    pub(crate) tables: OnceLock<watch::Receiver<Arc<RoutingTable>>>,
    /// With the time of its report. parking_lot: held for a copy.
    busy_function: Mutex<Option<(BusyFunction, Instant)>>,
}

impl ScriptControl {
    pub(crate) fn busy_function(&self) -> Option<BusyFunction> {
        let (function, reported) = self.busy_function.lock().clone()?;
        Some(BusyFunction { ran_ms: function.ran_ms + millis(reported.elapsed()), ..function })
    }
}

thread_local!(static VM: RefCell<Option<IdleVm>> = const { RefCell::new(None) });

/// For the scripts of one group, or of the coordinator of cross-shard batches. They run one at a time.
pub struct ScriptContext<S = ()> {
    /// The data of a group's scripts.
    pub(crate) source: S,
    pub(crate) control: Arc<ScriptControl>,
    group: Option<GroupId>,
    began: Instant,
    outcomes: IntCounterVec,
    /// The usual outcome, resolved once.
    replied: IntCounter,
    seconds: Histogram,
    multi_slot: IntCounter,
    postponed: IntCounterVec,
    denials: Arc<DenialLog>,
    memory: Arc<ScriptMemory>,
    calls: Arc<ScriptCalls>,
    ledger: Arc<TimeLedger>,
    /// parking_lot: the scripts and their task take turns.
    receivers: Mutex<ScriptReceivers>,
}

/// A thread with enough stack for scripts.
pub fn script_thread(name: &str) -> std::thread::Builder {
    std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES)
}

/// The error after a panic.
pub fn interpreter_failed() -> Error {
    Error::script_fault("the interpreter failed; the leader's log says why".to_owned())
}

impl<S> ScriptContext<S> {
    pub fn new(source: S, group: Option<GroupId>, metrics: &Metrics) -> Self {
        let own = metrics.of::<RaftMetrics>();
        ScriptContext {
            source,
            control: Arc::default(),
            group,
            began: now(),
            outcomes: own.scripts.clone(),
            replied: own.scripts.with_label_values(&["replied"]),
            seconds: own.script_seconds.clone(),
            multi_slot: own.multi_slot_scripts.clone(),
            postponed: own.postponed.clone(),
            denials: Arc::clone(&metrics.denials),
            memory: Arc::clone(&metrics.budgets.scripts),
            calls: Arc::clone(&metrics.script_calls),
            ledger: Arc::clone(&metrics.time_ledger),
            receivers: Mutex::default(),
        }
    }

    /// Lets scripts count the receivers of their messages.
    pub fn set_broker(&self, broker: &Arc<Broker>) {
        self.control.broker.get_or_init(|| Arc::downgrade(broker));
    }

    /// Ends the current script if it is busy.
    pub fn kill(&self) -> bool {
        self.control.kill_switch.kill()
    }

    pub fn busy_function(&self) -> Option<BusyFunction> {
        self.control.busy_function()
    }

    /// Runs `work` with this thread's interpreter. `None` after a panic, which the panic hook has logged.
    pub fn with_interpreter<T>(&self, work: impl FnOnce(&mut dyn Interpreter) -> T) -> Option<T> {
        let mut vm = GrantedVm::new(VM.take().unwrap_or_default(), &self.memory, &self.ledger);
        let result = catch_unwind(AssertUnwindSafe(|| work(&mut vm)));
        self.control.kill_switch.0.store(NOT_BUSY, Ordering::Relaxed);
        VM.set(result.is_ok().then(|| vm.into_idle()));
        result.ok()
    }

    /// Whether a script has published since `end_entry`.
    pub fn has_published(&self) -> bool {
        self.receivers.lock().is_used()
    }

    /// Whether `PUBLISH` has returned the right counts. If not, it does in the next run.
    pub async fn confirm_receivers(&self) -> bool {
        let Some(broker) = self.control.broker.get().and_then(Weak::upgrade) else { return true };
        let mut receivers = std::mem::take(&mut *self.receivers.lock());
        let is_right = receivers.confirm(&broker).await;
        *self.receivers.lock() = receivers;
        is_right
    }

    /// Later scripts count their receivers anew.
    pub fn end_entry(&self) {
        self.receivers.lock().end_entry();
    }
}

impl<S> ScriptEnvironment for ScriptContext<S> {
    fn receivers(&self, message: &ChannelMessage) -> u64 {
        self.receivers.lock().last_known(message)
    }

    fn server_call(
        &self,
        call: ServerCall,
        may_wait: &mut dyn FnMut() -> bool,
    ) -> Result<RespValue, NoServerReply> {
        self.calls.run(call, may_wait)
    }

    fn functions(&self) -> Option<Arc<dyn FunctionSource>> {
        Some(Arc::<RoutingTable>::clone(&self.control.tables.get()?.borrow()))
    }

    fn set_busy_function(&self, function: Option<BusyFunction>) {
        *self.control.busy_function.lock() = function.map(|function| (function, now()));
    }

    fn now_us(&self) -> u64 {
        micros(now().saturating_duration_since(self.began))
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

    fn on_ran(&self, requests: Range<usize>) {
        trace::lap(requests);
    }

    fn on_postponed(&self, cause: &Postponed) {
        self.postponed.with_label_values(&[cause.name()]).inc();
    }

    fn on_several_slots(&self) {
        self.multi_slot.inc();
    }

    fn on_denied(&self, user: &str, denial: &Denial) {
        self.denials.record(
            user,
            denial.reason_and_object(),
            Requester { context: "lua", address: None },
        );
    }

    fn report_fault(&self, detail: &str) {
        tracing::error!(
            group = self.group.map(tracing::field::display),
            detail,
            "the script interpreter failed"
        );
    }
}
