//! The leader's side of scripts (docs/adr/0013-scripts.md): it runs the scripts of one entry in order on an overlay,
//! and replaces each by its result. Nothing here changes replicated state; `scripts::results` does that.

use std::collections::BTreeSet;

use super::entry_run::EntryRun;
use super::host::{ScriptEnvironment, interruption};
use crate::redis::pubsub::{has_messages, without_messages};
use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::overlay::{Overlay, ShardSource};
use crate::shard::replies::session::Slots;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::script::Interpreter;
use crate::types::{Batch, Command, Postponed, Refusal, Reply, Script, ScriptResult, Write};

/// The scripts of one entry.
#[derive(Debug)]
pub struct ScriptBatch {
    /// The applied index. No later entry may be in flight.
    pub after_index: u64,
    /// The entry's stamp and clock. Each of its writes has a script, or is a sequence.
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
    /// The results exceed the budget of an ordinary entry.
    pub is_long: bool,
    /// A script may have seen an expiry that the log has not reached. So the entry's stamp must be logged (INV-4).
    pub shows_expiry: bool,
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
    /// Whether a script has published.
    pub fn has_any(&self) -> bool {
        self.replies.iter().any(|(_, reply)| has_messages(reply))
    }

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
    let reply = Reply::Refused(Refusal::Postponed(Postponed::NextEntry));
    let slots = slots.as_slice().to_vec();
    ScriptResult { after_index, slots, writes: Vec::new(), reply, time_us: None }
}

fn reply_of(write: &Write) -> Option<&Reply> {
    let Command::ScriptResult(result) = &write.command else { return None };
    Some(&result.reply)
}

fn is_incomplete(command: &Command, reply: &Reply) -> bool {
    let Reply::Transaction(replies) = reply else { return false };
    command.as_sequence().is_some_and(|sequence| replies.len() <= sequence.steps.len())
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
    /// applied before, are postponed.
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
        let mut run = EntryRun::new(&self.batch, env, interpreter);
        let mut ids = BTreeSet::new();
        let mut writes = Vec::with_capacity(self.batch.writes.len());
        let mut published = ScriptMessages { after_index: self.after_index, replies: Vec::new() };
        for Write { request_id, command } in &self.batch.writes {
            let slots = Slots::of(command);
            let is_new = request_id.as_ref().is_none_or(|key| {
                ids.insert((key.origin, key.id.session, key.id.sequence))
                    && env.with_machine(|shard| shard.retries.is_new(key, &slots))
            });
            let mut result = not_run(self.after_index, &slots);
            let earlier = earlier.get(writes.len()).and_then(reply_of);
            if let Some(refusal) = earlier.and_then(interruption) {
                result.reply = Reply::Refused(refusal.clone());
            } else if !is_new {
                result.reply = Reply::Refused(Refusal::Postponed(Postponed::KnownId));
            } else if run.takes_more() {
                let origin = request_id.map(|key| key.origin);
                let (reply, effects) = run.request(command, origin, &slots, earlier);
                env.on_ran(writes.len()..writes.len() + 1);
                result.writes = effects.writes;
                result.time_us = effects.time_us;
                if effects.has_attached {
                    result.reply = without_messages(&reply);
                    published.replies.push((writes.len(), reply));
                } else {
                    result.reply = reply;
                }
            }
            if let Reply::Refused(Refusal::Postponed(cause)) = &result.reply {
                env.on_postponed(cause);
            }
            let request_id = request_id.filter(|_| {
                !(is_disabled(Safeguard::PrefixRemembered) && is_incomplete(command, &result.reply))
            });
            writes.push(Write { request_id, command: Command::ScriptResult(Box::new(result)) });
        }
        let is_long = run.overlay.machine.is_long() && run.budget.needs_long();
        let shows_expiry = env.with_machine(|shard| run.overlay.shows_unlogged_expiry(shard));
        let touches = unwritten_touches(run.overlay, &writes);
        ScriptsRun { writes, touches, published, is_long, shows_expiry }
    }
}
