//! The leader's side of scripts (docs/adr/0019-scripts.md): it runs the scripts of one entry in order on an overlay,
//! and replaces each by its result. Nothing here changes replicated state; `script_results` does that.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Machine;
use super::overlay::Overlay;
use super::protected_keys::ProtectedBudget;
use super::script_host::ScriptRun;
use crate::acl::Denial;
use crate::redis::pubsub::{ChannelMessage, without_messages};
use crate::shard::keyspace::logical_bytes;
use crate::shard::session::Slots;
use crate::shard::tiered::TieredValue;
use crate::testing::tiny;
use crate::types::commands::StopCause;
use crate::types::limits::{
    BATCH_BYTES_MAX, BATCH_WORK_BYTES_MAX, BATCH_WRITES_MAX, SCRIPT_BUSY_MS,
};
use crate::types::script::Interpreter;
use crate::types::{
    Batch, Command, Origin, Refusal, Reply, RequestLimits, Script, ScriptResult, Write,
};

/// What running scripts needs from outside the core.
pub trait ScriptShell {
    /// Reads the shard's applied state. If it changes meanwhile, apply refuses the results.
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T;

    /// Reads the stored bytes of a cold value, outside the machine's lock. With `None`, the script is run again later.
    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        Some(value.read_record())
    }

    /// The number of subscribers that would receive a message.
    fn receivers(&self, message: &ChannelMessage) -> u64 {
        let _ = message;
        0
    }

    /// A monotonic clock, microseconds.
    fn now_us(&self) -> u64;

    /// Whether `SCRIPT KILL` has ended the current script, which has run this long.
    fn is_killed(&self, ran_ms: u64) -> bool;

    /// A script has ended.
    fn on_finished(&self, outcome: ScriptOutcome, ran_us: u64);

    /// A script called a command that its user may not run.
    fn on_denied(&self, user: &str, denial: &Denial) {
        let _ = (user, denial);
    }

    /// The interpreter failed.
    fn report_fault(&self, detail: &str);
}

/// How a run ended, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScriptOutcome {
    Replied,
    /// It replied with an error, and its writes stay.
    Failed,
    /// It used a key that the shard does not serve, waits for quota, or does not fit.
    Refused,
    Stopped(StopCause),
}

/// The scripts of one entry.
#[derive(Debug)]
pub struct ScriptBatch {
    /// The applied index. No later entry may be in flight.
    pub after_index: u64,
    /// The entry's stamp and clock. Each of its writes has a script.
    pub batch: Batch,
}

/// What `ScriptBatch::run` gives.
#[derive(Debug)]
pub struct ScriptsRun {
    /// A `ScriptResult` for each script, in order. They must stand first in the entry.
    pub writes: Vec<Write>,
    /// Recency hints for the keys that were used.
    pub touches: Vec<u32>,
    pub published: ScriptMessages,
    /// The results exceed the budget of an ordinary entry. Never below level 3.
    pub is_long: bool,
}

/// The replies that carry published messages or the keys that were read. Only the leader that ran the scripts has them,
/// so neither a replay nor a retry publishes.
#[derive(Debug)]
pub struct ScriptMessages {
    after_index: u64,
    /// With their places in the entry.
    replies: Vec<(usize, Reply)>,
}

impl ScriptMessages {
    /// Adds the messages to the replies of the entry at `index`, if apply has taken its scripts.
    pub fn attach(self, index: u64, applied: &mut [Reply]) {
        for (at, reply) in self.replies.into_iter().filter(|_| index == self.after_index + 1) {
            if let Some(logged @ (Reply::Resp(_) | Reply::Transaction(_))) = applied.get_mut(at) {
                *logged = reply;
            }
        }
    }
}

/// What the scripts so far have taken of their entry.
#[derive(Default)]
struct Spent {
    writes: usize,
    bytes: usize,
    work: usize,
    growth: u64,
}

/// Logical bytes that a script is expected to add: its arguments as values, under each of its keys' names.
pub(super) fn expected_growth(script: &Script) -> u64 {
    if script.read_only {
        return script.growth;
    }
    let keys: u64 = script.keys.iter().map(|key| logical_bytes(key.len() + 32)).sum();
    script.growth.max(keys + script.args.iter().map(|arg| arg.len() as u64).sum::<u64>())
}

/// The result of a script that was not run.
fn not_run(after_index: u64, slots: &Slots) -> ScriptResult {
    let reply = Reply::Refused(Refusal::RunAgain { growth: 0 });
    ScriptResult { after_index, slots: slots.as_slice().to_vec(), writes: Vec::new(), reply }
}

/// The reply of a script that was killed or ran out of time.
fn interruption(write: &Write) -> Option<&Reply> {
    let Command::ScriptResult(result) = &write.command else { return None };
    let Reply::Refused(Refusal::ScriptStopped { cause, .. }) = &result.reply else { return None };
    matches!(cause, StopCause::Time | StopCause::Killed).then_some(&result.reply)
}

impl ScriptBatch {
    /// Runs the scripts until the entry is full or has taken `SCRIPT_BUSY_MS`. The others, and those that may have been
    /// applied before, get `RunAgain`.
    pub fn run(&self, shell: &impl ScriptShell, interpreter: &mut dyn Interpreter) -> ScriptsRun {
        self.run_after(&[], shell, interpreter)
    }

    /// As `run`, in place of a run that gave the results `earlier`. A script that was killed there, or ran out of time,
    /// stays stopped.
    pub fn run_after(
        &self,
        earlier: &[Write],
        shell: &impl ScriptShell,
        interpreter: &mut dyn Interpreter,
    ) -> ScriptsRun {
        let scripts = &self.batch.writes;
        let (mut overlay, free_bytes, mut protected) = shell.with_machine(|shard| {
            (
                Overlay::new(shard, &self.batch),
                shard.bytes_max.saturating_sub(shard.charged_bytes()),
                shard.protected_budget(),
            )
        });
        // Such an entry extends the locks, which the overlay does not see.
        let mut is_full = self.batch.clock.counted_ms.is_some();
        let (mut spent, mut ids, began_us) = (Spent::default(), BTreeSet::new(), shell.now_us());
        let (mut writes, mut now_us) = (Vec::with_capacity(scripts.len()), began_us);
        let mut published = ScriptMessages { after_index: self.after_index, replies: Vec::new() };
        for Write { request_id, command } in scripts {
            let (request_id, slots) = (*request_id, Slots::of(command));
            let is_new = request_id.as_ref().is_none_or(|key| {
                ids.insert((key.origin, key.id.session, key.id.sequence))
                    && shell.with_machine(|shard| shard.retries.is_new(key, &slots))
            });
            let mut result = not_run(self.after_index, &slots);
            if let Some(reply) = earlier.get(writes.len()).and_then(interruption) {
                result.reply = reply.clone();
            } else if is_new && !is_full {
                let mut attempt = Attempt {
                    overlay: &mut overlay,
                    spent: &mut spent,
                    protected: &mut protected,
                    free_bytes,
                    began_us: now_us,
                    has_attached: false,
                    origin: request_id.map(|key| key.origin),
                };
                let outcome = attempt.run(command, shell, interpreter, &mut result);
                if attempt.has_attached {
                    let logged = without_messages(&result.reply);
                    let reply = std::mem::replace(&mut result.reply, logged);
                    published.replies.push((writes.len(), reply));
                }
                let ended_us = shell.now_us();
                shell.on_finished(outcome, ended_us.saturating_sub(now_us));
                now_us = ended_us;
                is_full = spent.fills_entry(&overlay)
                    || now_us.saturating_sub(began_us) >= SCRIPT_BUSY_MS * 1_000;
            }
            writes.push(Write { request_id, command: Command::ScriptResult(Box::new(result)) });
        }
        let is_long = overlay.machine.is_long() && spent.needs_long();
        ScriptsRun { writes, touches: overlay.touches, published, is_long }
    }
}

impl Spent {
    fn needs_long(&self) -> bool {
        self.writes > tiny::or(8 * BATCH_WRITES_MAX, 2)
            || self.bytes > RequestLimits::SMALL.request_bytes
            || self.work >= BATCH_WORK_BYTES_MAX
    }

    fn fills_entry(&self, overlay: &Overlay) -> bool {
        self.writes >= 4 * BATCH_WRITES_MAX
            || self.bytes >= BATCH_BYTES_MAX
            || self.work.max(overlay.loaded_bytes as usize) >= BATCH_WORK_BYTES_MAX
    }
}

/// One script's turn on the overlay.
struct Attempt<'a> {
    overlay: &'a mut Overlay,
    spent: &'a mut Spent,
    protected: &'a mut ProtectedBudget,
    /// Logical bytes that the shard can add without eviction.
    free_bytes: u64,
    began_us: u64,
    /// The reply carries more than the log gets.
    has_attached: bool,
    /// Of its request id.
    origin: Option<Origin>,
}

impl Attempt<'_> {
    fn run(
        &mut self,
        command: &Command,
        shell: &impl ScriptShell,
        interpreter: &mut dyn Interpreter,
        result: &mut ScriptResult,
    ) -> ScriptOutcome {
        let settings = command.scripts().next().map(|script| script.settings).unwrap_or_default();
        let mut run = ScriptRun::new(self.overlay, shell, settings, self.began_us);
        let reply = run.command(command, interpreter);
        let ScriptRun { writes, bytes, work, failed, has_attached, .. } = run;
        let admit = |reply: &Reply| {
            shell.with_machine(|shard| shard.admit_script(self.origin, &writes, reply))
        };
        let reply = reply.and_then(|reply| admit(&reply).map(|()| reply));
        match reply.and_then(|reply| self.check_growth(command).map(|()| reply)) {
            Ok(reply) => {
                self.overlay.commit();
                self.has_attached = has_attached;
                self.spent.writes += writes.len();
                self.spent.bytes += bytes + reply.payload_bytes();
                self.spent.work += work;
                (result.writes, result.reply) = (writes, reply);
                if failed { ScriptOutcome::Failed } else { ScriptOutcome::Replied }
            }
            Err(refusal) => {
                self.overlay.roll_back();
                let outcome = match refusal {
                    Refusal::ScriptStopped { cause, .. } => ScriptOutcome::Stopped(cause),
                    _ => ScriptOutcome::Refused,
                };
                result.reply = Reply::Refused(refusal);
                outcome
            }
        }
    }

    /// A shard does not evict while the cluster has free memory: the batcher asks for quota first, by the expected
    /// growth. So a script that would evict by growing more than that is queued once more, with its real growth.
    fn check_growth(&mut self, command: &Command) -> Result<(), Refusal> {
        let growth = self.overlay.growth();
        let is_expected = || {
            command.scripts().any(|script| script.growth > 0)
                || growth <= command.scripts().map(expected_growth).sum()
        };
        if self.spent.growth + growth > self.free_bytes && !is_expected() {
            return Err(Refusal::RunAgain { growth });
        }
        self.protected.charge(self.overlay.changes())?;
        self.spent.growth += growth;
        Ok(())
    }
}
