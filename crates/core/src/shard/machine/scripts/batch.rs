//! The leader's side of scripts (docs/adr/0019-scripts.md): it runs the scripts of one entry in order on an overlay,
//! and replaces each by its result. Nothing here changes replicated state; `scripts::results` does that.

use std::collections::BTreeSet;

use super::granted_memory::{granted_settings, waits_for_memory};
use super::host::{ScriptEnvironment, ScriptOutcome, ScriptRun, interruption};
use super::keys::{OwnKeys, ShardRules};
use crate::redis::pubsub::without_messages;
use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::capacity::protected_keys::declared_keys;
use crate::shard::machine::overlay::budget::OverlayBudget;
use crate::shard::machine::overlay::request_steps::RequestSteps;
use crate::shard::machine::overlay::{Overlay, ShardSource};
use crate::shard::replies::session::Slots;
use crate::types::limits::SCRIPT_BUSY_MS;
use crate::types::script::Interpreter;
use crate::types::{Batch, Command, Origin, Refusal, Reply, Script, ScriptResult, Write};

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
    /// Recency hints for the keys that were only read.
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

/// Logical bytes that a script is expected to add: its arguments as values, under each of its keys' names.
pub(in crate::shard::machine) fn expected_growth(script: &Script) -> u64 {
    if script.read_only {
        return script.growth;
    }
    let keys: u64 = script.keys.iter().map(|key| logical_bytes(key.len() + 32)).sum();
    script.growth.max(keys + script.args.iter().map(|arg| arg.len() as u64).sum::<u64>())
}

/// The result of a script that was not run.
fn not_run(after_index: u64, slots: &Slots) -> ScriptResult {
    let reply = Reply::Refused(Refusal::RunAgain { growth: 0 });
    let slots = slots.as_slice().to_vec();
    ScriptResult { after_index, slots, writes: Vec::new(), reply, time_us: None }
}

fn interruption_of(write: &Write) -> Option<&Refusal> {
    let Command::ScriptResult(result) = &write.command else { return None };
    interruption(&result.reply)
}

/// A logged write promotes its key without a touch. A command with several keys may only read some of them.
fn unwritten_touches(mut overlay: Overlay, results: &[Write]) -> Vec<u32> {
    let commands = results.iter().flat_map(|write| match &write.command {
        Command::ScriptResult(result) => &result.writes[..],
        _ => &[][..],
    });
    let keys = commands.filter(|command| command.keys().nth(1).is_none()).filter_map(Command::key);
    let mut written = Vec::from_iter(keys.map(|key| overlay.machine.keyspace.hash_of(key)));
    written.sort_unstable();
    overlay.touches.retain(|hash| written.binary_search(hash).is_err());
    overlay.touches
}

impl ScriptBatch {
    /// Runs the scripts until the entry is full or has taken `SCRIPT_BUSY_MS`. The others, and those that may have been
    /// applied before, get `RunAgain`.
    pub fn run(
        &self,
        env: &(impl ShardSource + ScriptEnvironment),
        interpreter: &mut dyn Interpreter,
    ) -> ScriptsRun {
        self.run_after(&[], env, interpreter)
    }

    /// Runs the scripts (see `run`) in place of a run that gave the results `earlier`. A script that was killed there, or
    /// ran out of time, stays stopped.
    pub fn run_after(
        &self,
        earlier: &[Write],
        env: &(impl ShardSource + ScriptEnvironment),
        interpreter: &mut dyn Interpreter,
    ) -> ScriptsRun {
        let scripts = &self.batch.writes;
        let (mut overlay, mut budget) = env.with_machine(|shard| {
            shard.prefetch_writes(scripts);
            (Overlay::new(shard, &self.batch), OverlayBudget::new(shard))
        });
        // Such an entry extends the locks, which the overlay does not see.
        let mut is_full = self.batch.clock.counted_ms.is_some();
        let (mut ids, began_us) = (BTreeSet::new(), env.now_us());
        let (mut writes, mut now_us) = (Vec::with_capacity(scripts.len()), began_us);
        let mut published = ScriptMessages { after_index: self.after_index, replies: Vec::new() };
        for Write { request_id, command } in scripts {
            let (request_id, slots) = (*request_id, Slots::of(command));
            let is_new = request_id.as_ref().is_none_or(|key| {
                ids.insert((key.origin, key.id.session, key.id.sequence))
                    && env.with_machine(|shard| shard.retries.is_new(key, &slots))
            });
            let mut result = not_run(self.after_index, &slots);
            if let Some(refusal) = earlier.get(writes.len()).and_then(interruption_of) {
                result.reply = Reply::Refused(refusal.clone());
            } else if is_new && !is_full {
                let mut attempt = Attempt {
                    overlay: &mut overlay,
                    budget: &mut budget,
                    began_us: now_us,
                    failed: false,
                    has_attached: false,
                    origin: request_id.map(|key| key.origin),
                };
                let mut ran = attempt.run(command, env, interpreter, &mut result);
                if waits_for_memory(&ran, command, interpreter) {
                    ran = Err(Refusal::RunAgain { growth: 0 });
                }
                let outcome = ScriptOutcome::of(&ran, attempt.failed);
                result.reply =
                    ran.inspect_err(|_| attempt.overlay.roll_back()).unwrap_or_else(Reply::Refused);
                if attempt.has_attached {
                    let logged = without_messages(&result.reply);
                    let reply = std::mem::replace(&mut result.reply, logged);
                    published.replies.push((writes.len(), reply));
                }
                let ended_us = env.now_us();
                env.on_finished(outcome, ended_us.saturating_sub(now_us));
                now_us = ended_us;
                is_full = budget.fills_entry(&overlay)
                    || now_us.saturating_sub(began_us) >= SCRIPT_BUSY_MS * 1_000;
            }
            writes.push(Write { request_id, command: Command::ScriptResult(Box::new(result)) });
        }
        let is_long = overlay.machine.is_long() && budget.needs_long();
        ScriptsRun { touches: unwritten_touches(overlay, &writes), writes, published, is_long }
    }
}

/// One script's turn on the overlay.
struct Attempt<'a> {
    overlay: &'a mut Overlay,
    budget: &'a mut OverlayBudget,
    began_us: u64,
    /// A script returned an error.
    failed: bool,
    /// The reply carries more than the log gets.
    has_attached: bool,
    /// The origin of the script's request id.
    origin: Option<Origin>,
}

impl Attempt<'_> {
    /// Keeps the writes in the overlay and in `logged`, unless it fails.
    fn run(
        &mut self,
        command: &Command,
        env: &(impl ShardSource + ScriptEnvironment),
        interpreter: &mut dyn Interpreter,
        logged: &mut ScriptResult,
    ) -> Result<Reply, Refusal> {
        let settings = granted_settings(command, interpreter).unwrap_or_default();
        let request = RequestSteps::new(self.overlay, Some(settings), self.began_us);
        match declared_keys(command).try_for_each(|key| self.overlay.load(env, key)) {
            // These keys routed the request, so the sender must find their owner.
            Err(Refusal::ForeignKey { .. }) => {
                return Err(env.with_machine(|shard| shard.not_owner()));
            }
            loaded => loaded?,
        }
        let (rules, may_span) =
            (ShardRules::of(self.overlay), command.scripts().any(|script| script.may_span));
        let mut keys = OwnKeys { overlay: self.overlay, source: env, request, may_span };
        let mut run = ScriptRun::new(&mut keys, env, rules, settings, self.began_us);
        let reply = run.command(command, interpreter)?;
        let time_us = run.times_us().map(|times| *times.end());
        let flags = run.into_flags();
        let RequestSteps { writes, bytes, work, memory, .. } = keys.request;
        let writes: Vec<Command> = writes.into_iter().map(|write| write.command).collect();
        env.with_machine(|shard| shard.admit_script(self.origin, &writes, &reply))?;
        let expected = match command.scripts().any(|script| script.growth > 0) {
            true => u64::MAX,
            false => command.scripts().map(expected_growth).sum(),
        };
        self.budget.charge_growth(self.overlay, expected, false, Footprint::default())?;
        self.budget.charge_entry(writes.len(), bytes + reply.payload_bytes(), work);
        self.budget.charge_memory(memory.allocated);
        self.overlay.commit();
        (self.failed, self.has_attached) = flags;
        if let Some(time_us) = time_us {
            self.overlay.machine.script_clock.advance(time_us);
        }
        (logged.writes, logged.time_us) = (writes, time_us);
        Ok(reply)
    }
}
