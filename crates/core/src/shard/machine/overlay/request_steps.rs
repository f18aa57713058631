//! The steps of one request on one overlay, and the writes that they leave for the log.

use bytes::Bytes;

use super::{Overlay, ShardSource};
use crate::shard::digest::fold;
use crate::shard::machine::Machine;
use crate::shard::machine::budgets::request_memory::{OverlayMemory, ValueCopies, rewritten_key};
use crate::shard::machine::budgets::work::ApplyWork;
use crate::shard::machine::step_runner::AtLimit;
use crate::types::commands::fields::GivenLimits;
use crate::types::commands::{PreparedWrite, ScriptSettings, StopCause};
use crate::types::{
    CallOrigin, Command, Refusal, Reply, RequestLimits, Transaction, TransactionStep, Version,
};

/// A logged write takes at least this much memory, however short its record is.
const WRITE_BYTES_MIN: usize = 128;

pub(in crate::shard::machine) fn stopped(cause: StopCause, limit: usize) -> Refusal {
    Refusal::ScriptStopped { cause, limit: limit as u64 }
}

/// Fits the settings of the node that took the request to the shard, whose level may still be lower.
pub(in crate::shard::machine) fn within_shard(
    mut settings: ScriptSettings,
    budget: RequestLimits,
) -> ScriptSettings {
    // This setting does not travel with a script.
    settings.limits.request_max = RequestLimits::CEILING.request_bytes;
    // That node has resolved the defaults.
    settings.limits.given = GivenLimits::of(|_| true);
    settings.limits = settings.limits.within(budget);
    settings
}

/// After an error of any method, the request must be rolled back.
pub(in crate::shard::machine) struct RequestSteps {
    /// Set if the request has a script.
    script: Option<ScriptSettings>,
    /// An edit that would make a value too large ends the request, and does not fail alone.
    pub(in crate::shard::machine) checks_edits: bool,
    budget: RequestLimits,
    /// For random choices.
    seed: u64,
    began_loaded_bytes: u64,
    pub(in crate::shard::machine) writes: Vec<PreparedWrite>,
    /// Encoded bytes of `writes` before compression.
    pub(in crate::shard::machine) bytes: usize,
    /// Bytes of large values that `writes` touch.
    pub(in crate::shard::machine) work: usize,
    /// Work that apply does not repeat, bytes. Time bounds a script, so there it is that of the last step.
    pub(in crate::shard::machine) read_work: usize,
    pub(in crate::shard::machine) memory: OverlayMemory,
    copies: ValueCopies,
}

impl RequestSteps {
    pub(in crate::shard::machine) fn new(
        overlay: &Overlay,
        script: Option<ScriptSettings>,
        seed: u64,
    ) -> Self {
        let budget = overlay.machine.budget_limits();
        RequestSteps {
            script: script.map(|settings| within_shard(settings, budget)),
            checks_edits: true,
            budget,
            seed,
            began_loaded_bytes: overlay.loaded_bytes,
            writes: Vec::new(),
            bytes: 0,
            work: 0,
            read_work: 0,
            memory: OverlayMemory::new(budget.memory_bytes),
            copies: ValueCopies::default(),
        }
    }

    /// The keys that a script has used count as its memory.
    pub(in crate::shard::machine) fn load(
        &self,
        overlay: &mut Overlay,
        source: &impl ShardSource,
        key: &Bytes,
    ) -> Result<(), Refusal> {
        overlay.load(source, key)?;
        let bytes_max = self.script.as_ref().map_or(usize::MAX, |of| of.limits.script_memory_max);
        match overlay.loaded_bytes - self.began_loaded_bytes > bytes_max as u64 {
            true => Err(stopped(StopCause::Memory, bytes_max)),
            false => Ok(()),
        }
    }

    /// The reply of a transaction that is refused or aborted as a whole.
    pub(in crate::shard::machine) fn check(
        &self,
        overlay: &mut Overlay,
        source: &impl ShardSource,
        transaction: &Transaction,
    ) -> Result<Option<Reply>, Refusal> {
        transaction.keys().try_for_each(|key| self.load(overlay, source, key))?;
        for (watch, at) in transaction.watches.iter().zip(0..) {
            if watch.since.is_some()
                && source.with_machine(|shard| shard.changed_since_watch(watch))
            {
                let current = overlay.machine.entry(&watch.key).map(|entry| Version(entry.version));
                return Ok(Some(Reply::Aborted { watch: at, current }));
            }
        }
        let _pins = overlay.pin_values(source, |pins| pins.add_watches(&transaction.watches))?;
        Ok(overlay.machine.check_transaction(transaction))
    }

    /// Runs a checked step, and keeps it for the log if it is a write that had an effect.
    pub(in crate::shard::machine) fn step(
        &mut self,
        overlay: &mut Overlay,
        source: &impl ShardSource,
        mut step: TransactionStep,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        step.keys().try_for_each(|key| self.load(overlay, source, key))?;
        let _pins = overlay.pin_values(source, |pins| pins.add_step(&step))?;
        if let Some(call) = step.call_mut() {
            let seed = fold(&[self.seed, overlay.machine.extra_version()]) as u32;
            call.origin = CallOrigin::Script { seed };
        }
        match step {
            TransactionStep::Write(command) => self.write(overlay, source, command, reply_bytes),
            read => {
                let mut reply =
                    self.unlogged(&mut overlay.machine, source, &read, 0, reply_bytes)?;
                if let (TransactionStep::Read(query), Reply::Read(answer)) = (&read, &mut reply) {
                    overlay.share_uses(source, query, answer);
                }
                Ok(reply)
            }
        }
    }

    /// Runs a step that no replica repeats.
    pub(in crate::shard::machine) fn unlogged(
        &mut self,
        machine: &mut Machine,
        source: &impl ShardSource,
        step: &TransactionStep,
        version: u64,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        machine.budget.request_work = if self.script.is_some() { 0 } else { self.read_work };
        let allocated = self.memory.allocated;
        let reply = self.run(machine, source, step, version, reply_bytes);
        // Only the write that stores a result keeps its memory.
        self.memory.allocated = allocated;
        self.read_work = machine.budget.request_work;
        reply
    }

    fn write(
        &mut self,
        overlay: &mut Overlay,
        source: &impl ShardSource,
        mut command: Command,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        let plain_bytes = command.encoded_bytes();
        if let Some(settings) = &self.script {
            settings.cache.compress(&mut command);
            self.read_work = 0;
        }
        let mut work = ApplyWork::default();
        overlay.machine.add_work(&command, &mut work);
        self.work += work.bytes;
        if self.work > self.budget.work_bytes {
            let (bytes, bytes_max) = (self.work as u64, self.budget.work_bytes as u64);
            return Err(self.at_limit(Refusal::TooMuchWork { bytes, bytes_max }));
        }
        // Data that the request did not bring is held twice: in the overlay, and for the log.
        let held_bytes = 2 * plain_bytes.max(WRITE_BYTES_MIN);
        let is_computed = matches!(command, Command::PutValue(_));
        if is_computed {
            self.memory.allocated += held_bytes;
            self.check_memory(source)?;
        } else if let Some(key) = rewritten_key(&command) {
            if !overlay.has_written(key) {
                let entry = overlay.machine.live_entry(key);
                self.memory.allocated += self.copies.first_write(key, entry, overlay.has_tiered);
            }
            self.memory.allocated += self.copies.write(key, &command);
        }
        command.keys().for_each(|key| overlay.before_write(key));
        let (machine, step) = (&mut overlay.machine, TransactionStep::Write(command));
        let version = machine.extra_version();
        let before = machine.effect_digests();
        machine.budget.request_work = self.work;
        let reply = self.run(machine, source, &step, version, reply_bytes)?;
        self.work = machine.budget.request_work;
        let has_effect = match reply {
            Reply::Refused(_) | Reply::ConditionFailed { .. } | Reply::NotSwapped { .. } => false,
            // A call that failed here must not get a second chance at apply.
            _ if step.call().is_some() => before != machine.effect_digests(),
            _ => true,
        };
        if !has_effect || !step.other_keys().is_empty() {
            overlay.mark_used(source, step.keys());
        }
        if let (TransactionStep::Write(command), true) = (step, has_effect) {
            if self.script.is_some() && !is_computed {
                self.memory.allocated += held_bytes;
            }
            self.bytes += plain_bytes;
            self.writes.push(PreparedWrite { version, command });
        }
        self.check_writes()?;
        self.check_memory(source).map(|()| reply)
    }

    /// Checks what the request has allocated, here and on its other shards.
    pub(in crate::shard::machine) fn check_memory(
        &mut self,
        source: &impl ShardSource,
    ) -> Result<(), Refusal> {
        match self.memory.check() {
            Err(refusal) if !self.memory.reserve_for(&refusal, source)? => {
                Err(self.at_limit(refusal))
            }
            _ => Ok(()),
        }
    }

    /// Time bounds the reads of a script, but no clock is read between the calls of one message.
    pub(in crate::shard::machine) fn check_unpolled_work(
        &self,
        bytes: usize,
    ) -> Result<(), Refusal> {
        match self.script.is_some() && bytes > self.budget.work_bytes {
            true => Err(stopped(StopCause::Work, self.budget.work_bytes)),
            false => Ok(()),
        }
    }

    fn check_writes(&self) -> Result<(), Refusal> {
        let (count, bytes_max) = (self.writes.len(), self.budget.request_bytes);
        match self.script.as_ref().map(|settings| settings.limits.script_writes_max) {
            Some(count_max) if count > count_max => Err(stopped(StopCause::Writes, count_max)),
            Some(_) if self.bytes > bytes_max => Err(stopped(StopCause::WriteBytes, bytes_max)),
            // Without their framing, the request's own writes fit.
            None if self.bytes > bytes_max + count * Command::Tick.encoded_bytes() => {
                Err(Refusal::ValuesTooLarge { bytes_max: bytes_max as u64 })
            }
            _ => Ok(()),
        }
    }

    /// Runs a step within the memory that the request has now.
    fn attempt(
        &mut self,
        machine: &mut Machine,
        step: &TransactionStep,
        version: u64,
        reply_bytes: &mut usize,
    ) -> Reply {
        let taken = self.memory.taken();
        machine.budget.request_memory = taken;
        let reply = match self.checks_edits {
            true => machine.atomic_step(step, version, reply_bytes),
            false => machine.step(step, version, reply_bytes),
        };
        self.memory.allocated += machine.budget.request_memory - taken;
        reply
    }

    fn run(
        &mut self,
        machine: &mut Machine,
        source: &impl ShardSource,
        step: &TransactionStep,
        version: u64,
        reply_bytes: &mut usize,
    ) -> Result<Reply, Refusal> {
        let work = machine.budget.request_work;
        let mut reply = self.attempt(machine, step, version, reply_bytes);
        while let Reply::Refused(refusal) = &reply
            && self.memory.reserve_for(refusal, source)?
        {
            machine.budget.request_work = work;
            reply = self.attempt(machine, step, version, reply_bytes);
        }
        let Reply::Refused(refusal) = reply else { return Ok(reply) };
        let is_script = self.script.is_some();
        let is_edit = self.checks_edits && step.is_edit();
        // A transaction sets all of its keys or none.
        let sets = matches!(step.write(), Some(Command::Set(_) | Command::GetSet(_)));
        match refusal {
            Refusal::TooLarge { bytes_max, .. }
                if is_script && is_edit && step.call().is_some() =>
            {
                Err(stopped(StopCause::ValueSize, bytes_max as usize))
            }
            _ if AtLimit::Refuse.stops_at(0, step, &refusal) => Err(self.at_limit(refusal)),
            _ if is_script || is_edit || sets => unless_too_large(Reply::Refused(refusal)),
            _ => Ok(Reply::Refused(refusal)),
        }
    }

    /// A script has its own errors for the limits of a request.
    fn at_limit(&self, refusal: Refusal) -> Refusal {
        match refusal {
            _ if self.script.is_none() => refusal,
            Refusal::TooMuchWork { bytes_max, .. } => stopped(StopCause::Work, bytes_max as usize),
            Refusal::ReplyTooLarge { .. } => stopped(StopCause::ReplySize, self.budget.reply_bytes),
            other => other,
        }
    }
}

/// A string that is too long refuses its whole request.
pub(in crate::shard::machine) fn unless_too_large(reply: Reply) -> Result<Reply, Refusal> {
    match reply {
        Reply::Refused(refusal @ Refusal::TooLarge { .. }) => Err(refusal),
        reply => Ok(reply),
    }
}
