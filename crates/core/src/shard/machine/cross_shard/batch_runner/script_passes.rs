//! Runs a request's scripts: once, or in passes until one has needed no guess (docs/adr/0054-bulk-steps.md).

use std::ops::RangeInclusive;

use super::RequestTurn;
use crate::shard::machine::cross_shard::held_keys::HeldKeys;
use crate::shard::machine::cross_shard::step_journal::StepJournal;
use crate::shard::machine::scripts::host::{EXCUSED_US_MAX, ScriptRun};
use crate::shard::machine::scripts::keys::ShardRules;
use crate::types::script::Interpreter;
use crate::types::{Command, Refusal, Reply};

/// After so many passes, and one for the hold of each shard, a script runs serially.
const PASSES_MAX: usize = 32;
/// It also does after this time.
const SPECULATION_US_MAX: u64 = 2_000_000;
// The serial run must still have the script's whole time.
const _: () = assert!(SPECULATION_US_MAX < EXCUSED_US_MAX);

pub(super) struct PassResult {
    pub(super) result: Result<Reply, Refusal>,
    /// See `ScriptRun::times_us`. `None` after a refusal.
    pub(super) times_us: Option<RangeInclusive<u64>>,
    /// See `ScriptRun::into_flags`.
    pub(super) flags: (bool, bool),
}

impl RequestTurn<'_, '_> {
    /// The overlays must have no step of the request yet.
    pub(super) fn run_passes(
        &mut self,
        rules: ShardRules,
        began_us: u64,
        interpreter: &mut dyn Interpreter,
    ) -> PassResult {
        self.links.current.excused_us = 0;
        if !self.may_speculate(rules) {
            return self.run_pass(rules, began_us, interpreter);
        }
        let (env, slots) = (self.links.env, self.links.current.slots.clone());
        self.links.journal = Some(Box::new(StepJournal {
            reply_bytes_max: rules.budget.reply_bytes,
            ends_us: env.now_us() + SPECULATION_US_MAX,
            ..StepJournal::default()
        }));
        for _ in 0..PASSES_MAX + env.all_shards().len() {
            interpreter.begin_pass();
            let pass = self.run_pass(rules, began_us, interpreter);
            let is_exact = self.links.end_speculation().is_ok();
            interpreter.end_pass(is_exact);
            if is_exact {
                return pass;
            }
            self.links.next_pass();
            // A guessed key is not locked.
            if !self.links.current.has_all_slots {
                self.links.current.slots.clone_from(&slots);
            }
            self.links.current.excused_us =
                env.now_us().saturating_sub(began_us + self.links.waited_us);
        }
        self.links.end_speculation().expect("a pass without steps is exact");
        self.run_pass(rules, began_us, interpreter)
    }

    /// A function could keep a guess in a variable of its library. Below level 4, overlays do not share their limits.
    fn may_speculate(&self, rules: ShardRules) -> bool {
        self.links.lacks_replicas
            && rules.level.has_request_memory_limit()
            && matches!(&self.request.write.command,
                Command::Script(script) if !script.is_function && !script.is_command())
    }

    fn run_pass(
        &mut self,
        rules: ShardRules,
        began_us: u64,
        interpreter: &mut dyn Interpreter,
    ) -> PassResult {
        let (env, settings) = (self.links.env, self.links.current.script.unwrap_or_default());
        let mut keys = HeldKeys { links: self.links, budget: rules.budget };
        let mut run = ScriptRun::new(&mut keys, env, rules, settings, began_us);
        let result = run.command(&self.request.write.command, interpreter);
        let times_us = run.times_us().filter(|_| result.is_ok());
        PassResult { result, times_us, flags: run.into_flags() }
    }
}
