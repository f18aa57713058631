//! The overlay of one log entry at a shard's leader. It runs a script or an item, and then keeps or rolls back its writes.

use super::batch::expected_growth;
use super::granted_memory::{granted_settings, waits_for_memory};
use super::host::{ScriptEnvironment, ScriptOutcome, ScriptRun};
use super::keys::{OwnKeys, ScriptKeys, ShardRules, SlotUse};
use super::prefix::{DOES_NOT_FIT, ItemRunner, run_prefix};
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::capacity::protected_keys::declared_keys;
use crate::shard::machine::overlay::budget::OverlayBudget;
use crate::shard::machine::overlay::request_steps::RequestSteps;
use crate::shard::machine::overlay::{Overlay, ShardSource};
use crate::shard::machine::step_runner::{BESIDE_LOCK, LockCheck};
use crate::shard::replies::session::Slots;
use crate::types::limits::SCRIPT_BUSY_MS;
use crate::types::script::Interpreter;
use crate::types::slot::slot_of;
use crate::types::{Batch, Command, Origin, Postponed, Refusal, Reply, RequestLimits, Transaction};

/// What one request leaves for the log, besides its reply.
#[derive(Default)]
pub(super) struct RequestEffects {
    pub(super) writes: Vec<Command>,
    /// See `ScriptResult::time_us`.
    pub(super) time_us: Option<u64>,
    /// The reply carries more than the log gets.
    pub(super) has_attached: bool,
}

pub(super) struct EntryRun<'a, E> {
    env: &'a E,
    interpreter: &'a mut dyn Interpreter,
    pub(super) overlay: Overlay,
    pub(super) budget: OverlayBudget,
    /// The overlay differs from the state that apply will see, so nothing more may run on it.
    is_outdated: bool,
    began_us: u64,
    /// When the last script or item ended.
    now_us: u64,
    /// The origin of the current request's id.
    origin: Option<Origin>,
    /// Logical bytes that the current request's scripts may still add. The leader has made room for them.
    growth_left: u64,
    effects: RequestEffects,
}

impl<'a, E: ShardSource + ScriptEnvironment> EntryRun<'a, E> {
    pub(super) fn new(batch: &Batch, env: &'a E, interpreter: &'a mut dyn Interpreter) -> Self {
        let (overlay, budget) = env.with_machine(|shard| {
            shard.prefetch_writes(&batch.writes);
            (Overlay::new(shard, batch), OverlayBudget::new(shard))
        });
        let began_us = env.now_us();
        EntryRun {
            env,
            interpreter,
            overlay,
            budget,
            // Such an entry extends the locks, which the overlay does not see.
            is_outdated: batch.clock.counted_ms.is_some(),
            began_us,
            now_us: began_us,
            origin: None,
            growth_left: 0,
            effects: RequestEffects::default(),
        }
    }

    /// Whether another request may run.
    pub(super) fn takes_more(&self) -> bool {
        !self.is_full() && self.ran_us() < SCRIPT_BUSY_MS * 1_000
    }

    /// Runs a command that declares these slots. `earlier` is its reply in a run that this one replaces.
    pub(super) fn request(
        &mut self,
        command: &Command,
        origin: Option<Origin>,
        slots: &Slots,
        earlier: Option<&Reply>,
    ) -> (Reply, RequestEffects) {
        self.origin = origin;
        self.growth_left = match command.scripts().any(|script| script.growth > 0) {
            true => u64::MAX,
            false => command.scripts().map(expected_growth).sum(),
        };
        let result = match command.as_sequence() {
            Some(sequence) => self.sequence(sequence, slots, earlier),
            None => self.scripts(command, usize::MAX),
        };
        let effects = std::mem::take(&mut self.effects);
        match result {
            Ok(reply) => (reply, effects),
            Err(refusal) => {
                self.is_outdated |= !effects.writes.is_empty();
                (Reply::Refused(refusal), RequestEffects::default())
            }
        }
    }

    fn sequence(
        &mut self,
        sequence: &Transaction,
        slots: &Slots,
        earlier: Option<&Reply>,
    ) -> Result<Reply, Refusal> {
        // INV-6: the reply is remembered under the slots of all items, however few of them run.
        let served = self.env.with_machine(|shard| {
            slots.as_slice().iter().try_for_each(|slot| shard.check_script_slot(*slot))
        });
        served.map_err(|refusal| self.of_declared_key(refusal))?;
        let reply = run_prefix(sequence, earlier, self)?;
        self.env.with_machine(|shard| shard.admit_script(self.origin, &[], &reply))?;
        Ok(reply)
    }

    /// The declared keys have routed the request, so its sender must find their owner.
    fn of_declared_key(&self, refusal: Refusal) -> Refusal {
        match refusal {
            Refusal::ForeignKey { .. } => self.env.with_machine(|shard| shard.not_owner()),
            other => other,
        }
    }

    /// Runs a script, or a transaction with scripts.
    fn scripts(&mut self, command: &Command, reply_bytes_max: usize) -> Result<Reply, Refusal> {
        let mut result = self.try_scripts(command, reply_bytes_max);
        if waits_for_memory(&result, command, self.interpreter) {
            result = Err(Refusal::Postponed(Postponed::ScriptMemory));
        }
        let has_failed = matches!(result, Ok((_, true)));
        let result = result.map(|(reply, _)| reply).inspect_err(|_| self.overlay.roll_back());
        let began_us = std::mem::replace(&mut self.now_us, self.env.now_us());
        let outcome = ScriptOutcome::of(&result, has_failed);
        self.env.on_finished(outcome, self.now_us.saturating_sub(began_us));
        result
    }

    /// Returns the reply, and whether a script returned an error.
    fn try_scripts(
        &mut self,
        command: &Command,
        reply_bytes_max: usize,
    ) -> Result<(Reply, bool), Refusal> {
        let settings = granted_settings(command, self.interpreter).unwrap_or_default();
        let request = RequestSteps::new(&self.overlay, Some(settings), self.now_us);
        let loaded = declared_keys(command).try_for_each(|key| self.overlay.load(self.env, key));
        loaded.map_err(|refusal| self.of_declared_key(refusal))?;
        let rules = ShardRules::of(&self.overlay);
        let may_span = command.scripts().any(|script| script.may_span);
        let routing_key = declared_keys(command).next().filter(|_| may_span);
        let used = routing_key.map_or(SlotUse::NotCounted, |key| SlotUse::One(slot_of(key)));
        let mut keys =
            OwnKeys { overlay: &mut self.overlay, source: self.env, request, may_span, used };
        let mut run = ScriptRun::new(&mut keys, self.env, rules, settings, self.now_us);
        let reply = run.command(command, self.interpreter)?;
        let times_us = run.times_us();
        let (has_failed, has_attached) = run.into_flags();
        if keys.used == SlotUse::Several {
            self.env.on_several_slots();
        }
        let request = keys.request;
        let held_bytes = self.budget.held.bytes;
        self.keep(request, &reply, reply_bytes_max, self.growth_left)?;
        let growth = self.budget.held.bytes.saturating_sub(held_bytes);
        self.growth_left = self.growth_left.saturating_sub(growth);
        self.effects.has_attached |= has_attached;
        if let Some(times_us) = times_us {
            self.overlay.machine.script_clock.advance(*times_us.end());
            self.effects.time_us = Some(*times_us.end());
        }
        Ok((reply, has_failed))
    }

    /// Runs an item without a script.
    fn try_steps(&mut self, item: Transaction, reply_bytes_max: usize) -> Result<Reply, Refusal> {
        let request = RequestSteps::new(&self.overlay, None, self.now_us);
        let overlay = &mut self.overlay;
        let mut keys = OwnKeys {
            overlay,
            source: self.env,
            request,
            may_span: false,
            used: SlotUse::NotCounted,
        };
        let mut replies = Vec::with_capacity(item.steps.len());
        let mut reply_bytes = 0;
        let (mut steps, mut lock_check) = (item.steps.into_iter(), LockCheck::default());
        loop {
            let is_refused = lock_check.refuses(steps.as_slice(), |tied| keys.has_lock(tied))?;
            let Some(step) = steps.next() else { break };
            replies.push(if is_refused { BESIDE_LOCK } else { keys.step(step, &mut reply_bytes)? });
            if reply_bytes > reply_bytes_max {
                return Err(DOES_NOT_FIT);
            }
        }
        let request = keys.request;
        let reply = Reply::Transaction(replies);
        // The leader has made room for the most that such steps can add.
        self.keep(request, &reply, reply_bytes_max, u64::MAX).map(|()| reply)
    }

    /// Keeps the writes of `request` in the overlay and for the log, if the shard admits them.
    fn keep(
        &mut self,
        request: RequestSteps,
        reply: &Reply,
        reply_bytes_max: usize,
        expected_growth: u64,
    ) -> Result<(), Refusal> {
        let RequestSteps { writes, bytes, work, memory, .. } = request;
        let logged = &mut self.effects.writes;
        let reply_bytes = reply.payload_bytes();
        // One result must not exceed the limits of a request.
        let is_large = bytes > RequestLimits::SMALL.request_bytes;
        if reply_bytes > reply_bytes_max || is_large && !logged.is_empty() {
            return Err(DOES_NOT_FIT);
        }
        let first = logged.len();
        logged.extend(writes.into_iter().map(|write| write.command));
        self.env
            .with_machine(|shard| shard.admit_script(self.origin, &logged[first..], reply))
            .and_then(|()| {
                self.budget.charge_growth(
                    &self.overlay,
                    expected_growth,
                    false,
                    Footprint::default(),
                )
            })
            .inspect_err(|_| logged.truncate(first))?;
        self.budget.charge_entry(logged.len() - first, bytes + reply_bytes, work);
        self.budget.charge_memory(memory.allocated);
        self.overlay.commit();
        Ok(())
    }
}

impl<E: ShardSource + ScriptEnvironment> ItemRunner for EntryRun<'_, E> {
    fn run_item(&mut self, item: Command, reply_bytes_max: usize) -> Result<Reply, Refusal> {
        let has_script = item.has_script();
        match item {
            Command::Transaction(steps) if !has_script => {
                let result = self.try_steps(steps, reply_bytes_max);
                self.now_us = self.env.now_us();
                result.inspect_err(|_| self.overlay.roll_back())
            }
            _ => self.scripts(&item, reply_bytes_max),
        }
    }

    fn is_full(&self) -> bool {
        self.is_outdated || self.budget.fills_entry(&self.overlay)
    }

    fn ran_us(&self) -> u64 {
        self.now_us.saturating_sub(self.began_us)
    }

    fn on_postponed(&mut self, cause: &Postponed) {
        self.env.on_postponed(cause);
    }
}
