//! The overlay of one held shard, at its leader or on the coordinator's replica. `Finish` cannot refuse, so every limit
//! is decided here. If the shard changes under the overlay, `Prepare` is refused.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::operand::{KeyOperand, OperandValue};
use super::overlay_message::{
    BROKEN, OverlayAnswer, OverlayRequest, OverlayTask, RequestStart, ShardEffects, TaskResult,
};
use super::room_balance::RoomBalance;
use crate::collection::Large;
use crate::redis::pops::is_pop;
use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::Machine;
use crate::shard::machine::overlay::budget::OverlayBudget;
use crate::shard::machine::overlay::request_steps::RequestSteps;
use crate::shard::machine::overlay::{Overlay, ShardSource};
use crate::shard::machine::scripts::keys::ShardRules;
use crate::shard::replies::session::{RetryStatus, Slots};
use crate::shard::shared_values::inline_value_bytes_max;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::{
    AnchoredReply, PrepareBody, PreparedRequest, PreparedWrite, RoomCredit, ValueOrigin,
};
use crate::types::limits::{BATCH_BYTES_MAX, BATCH_WORK_BYTES_MAX};
use crate::types::{
    Answer, Batch, ClockUpdate, Command, Database, Flush, FlushTarget, Level, Lock, Postponed,
    Refusal, Reply, Scan, SlotSet, Transaction, TransactionStep,
};

/// Answers the coordinator during one hold. Drop it before `Finish`, which would otherwise copy the pages that they share.
pub struct HeldOverlay {
    stamp_ms: u64,
    clock: ClockUpdate,
    /// The run and the sequence number of the next message.
    next: (u64, u64),
    state: Option<Box<OverlayState>>,
}

struct OverlayState {
    overlay: Overlay,
    request: RequestSteps,
    /// With the current request, and without.
    totals: BatchTotals,
    kept: BatchTotals,
    /// The replies to remember, without their writes.
    replies: Vec<PreparedRequest>,
    /// The shard's room around the request of the last `Admit`.
    balance: RoomBalance,
    /// See `PrepareBody::script_time_us`.
    script_time_us: u64,
}

#[derive(Clone)]
struct BatchTotals {
    budget: OverlayBudget,
    new_keys: u64,
    /// Their number and their logical bytes.
    new_locks: (usize, u64),
    replies: usize,
}

impl HeldOverlay {
    /// For a hold with this stamp. The first message builds the overlay.
    pub fn new(stamp_ms: u64, clock: ClockUpdate) -> Self {
        HeldOverlay { stamp_ms, clock, next: (0, 0), state: None }
    }

    /// `source` must have applied the held index.
    pub fn answer(&mut self, source: &impl ShardSource, request: OverlayRequest) -> OverlayAnswer {
        let OverlayRequest { run, sequence, .. } = request;
        if run > self.next.0 {
            (self.next, self.state) = ((run, 0), None);
        }
        if (run, sequence) != self.next {
            return OverlayAnswer { result: Err(BROKEN), allocated: 0 };
        }
        self.next.1 += 1;
        let state = self.state.get_or_insert_with(|| {
            let batch = Batch { stamp_ms: self.stamp_ms, clock: self.clock, ..Batch::default() };
            Box::new(source.with_machine(|shard| OverlayState::new(shard, &batch)))
        });
        state.answer(source, request)
    }
}

fn replied(reply: Reply) -> TaskResult {
    TaskResult::Replied { reply, has_popped: false }
}

fn remembered(shard: &Machine, request: &AnchoredReply) -> Option<Reply> {
    match shard.batch_retry_status(&request.id, &Slots::from_slots(request.slots.iter().copied())) {
        RetryStatus::New => None,
        RetryStatus::Duplicate(reply) => Some(reply),
        RetryStatus::Refused(refusal) => Some(Reply::Refused(refusal)),
        RetryStatus::Forgotten => Some(Reply::Refused(Refusal::SessionExpired)),
    }
}

fn owned_slots(shard: &Machine) -> Result<SlotSet, Refusal> {
    shard.check_listable()?;
    let flush = Flush { slots: shard.ownership.owned().clone(), target: FlushTarget::All };
    if shard.may_flush(&flush) { Ok(flush.slots) } else { Err(shard.not_owner()) }
}

/// Where the value of `key` was before these writes. A wrong answer only makes the patch longer.
fn origin_of<'a>(mut key: &'a Bytes, writes: &'a [PreparedWrite]) -> ValueOrigin {
    for write in writes.iter().rev() {
        match &write.command {
            Command::Copy(copy) | Command::Rename(copy) if copy.to == key => key = &copy.key,
            Command::PutValue(put) if put.key == key => match put.value.base() {
                Some(id) => return ValueOrigin::Received(id),
                None => break,
            },
            _ => {}
        }
    }
    ValueOrigin::Key(key.clone())
}

impl OverlayState {
    fn new(shard: &Machine, batch: &Batch) -> Self {
        let mut overlay = Overlay::new(shard, batch);
        // `Prepare` reserves these versions, so replies may show them.
        overlay.machine.version = shard.version;
        overlay.used = Some(BTreeSet::new());
        let budget = OverlayBudget::new(shard);
        let totals = BatchTotals { budget, new_keys: 0, new_locks: (0, 0), replies: 0 };
        let request = RequestSteps::new(&overlay, None, 0);
        OverlayState {
            overlay,
            request,
            kept: totals.clone(),
            totals,
            replies: Vec::new(),
            balance: RoomBalance::default(),
            script_time_us: 0,
        }
    }

    fn answer(&mut self, source: &impl ShardSource, request: OverlayRequest) -> OverlayAnswer {
        let OverlayRequest { start, elsewhere, task, .. } = request;
        if let Some(start) = start {
            self.start(start);
        }
        self.request.memory.share_with(elsewhere);
        let result = self.perform(source, task);
        OverlayAnswer { result, allocated: self.request.memory.allocated }
    }

    /// INV-8: it ends after the answers or the reads of an ordinary log entry.
    fn series(&mut self, source: &impl ShardSource, messages: Vec<OverlayRequest>) -> TaskResult {
        let mut answers = Vec::with_capacity(messages.len());
        let (mut bytes, mut work) = (0, 0);
        for message in messages {
            let answer = self.answer(source, message);
            bytes += answer.payload_bytes();
            work += self.request.read_work;
            let is_last = answer.is_failure() || answer.fills_entry();
            answers.push(answer);
            if is_last || bytes > BATCH_BYTES_MAX || work > BATCH_WORK_BYTES_MAX {
                break;
            }
        }
        TaskResult::Series(answers)
    }

    fn start(&mut self, RequestStart { keeps_previous, script, checks_edits, seed }: RequestStart) {
        if keeps_previous {
            self.overlay.commit();
            self.kept = self.totals.clone();
        } else {
            self.overlay.roll_back();
            self.totals = self.kept.clone();
            self.replies.truncate(self.kept.replies);
        }
        self.request = RequestSteps::new(&self.overlay, script.map(|settings| *settings), seed);
        self.request.checks_edits = checks_edits;
    }

    fn perform(
        &mut self,
        source: &impl ShardSource,
        task: OverlayTask,
    ) -> Result<TaskResult, Refusal> {
        // A shard rises after its cluster, and an older leader may hold it before. Apply does not check a prepared call.
        if self.overlay.machine.level < Level::FLOOR {
            return Err(Refusal::Postponed(Postponed::Level));
        }
        let read = |answer| replied(Reply::Read(Box::new(answer)));
        match task {
            OverlayTask::Open { slot, id } => source.with_machine(|shard| {
                shard.check_script_slot(slot)?;
                let remembered = id.and_then(|id| remembered(shard, &id));
                Ok(TaskResult::Opened { rules: ShardRules::of(&self.overlay), remembered })
            }),
            OverlayTask::Steps { transaction, reply_bytes } => {
                self.steps(source, transaction, reply_bytes)
            }
            OverlayTask::Fetch { keys, travel } => self.fetch(source, keys, travel),
            OverlayTask::FetchSource { key, travel, base } => {
                self.fetch_source(source, key, travel, base)
            }
            OverlayTask::Compute { step, operands, reply_bytes } => {
                self.compute(source, &step, &operands, reply_bytes)
            }
            OverlayTask::LookUp { keys, field } => {
                self.overlay.look_up(source, &keys, field.as_deref()).map(TaskResult::Values)
            }
            OverlayTask::OwnedSlots => source.with_machine(owned_slots).map(TaskResult::Owned),
            OverlayTask::Scan(scan) => {
                // A shard keeps the keys of slots that have left for a while.
                let slots = source.with_machine(|shard| shard.ownership.owned().clone());
                Ok(read(Answer::Keys(self.overlay.scan(source, &Scan { slots, ..*scan }))))
            }
            OverlayTask::Size(database) => {
                Ok(read(Answer::Size(self.overlay.size(source, database))))
            }
            OverlayTask::Flush(database) => {
                Ok(self.flush(source.with_machine(owned_slots)?, database))
            }
            OverlayTask::Swap(swap) => {
                self.overlay.swap(source, swap)?;
                let version = self.overlay.machine.extra_version();
                Ok(self.add_write(Command::SwapDatabases(swap), version))
            }
            OverlayTask::Admit { reply, expected_growth, drains, credit } => {
                self.admit(source, reply.map(|reply| *reply), (expected_growth, drains), credit)
            }
            OverlayTask::Series(messages) => Ok(self.series(source, messages)),
            OverlayTask::Balance => Ok(TaskResult::Balance(Box::new(self.balance))),
            OverlayTask::AdvanceClock(time_us) => Ok(self.advance_clock(time_us)),
        }
    }

    fn admit(
        &mut self,
        source: &impl ShardSource,
        reply: Option<AnchoredReply>,
        (expected_growth, drains): (u64, bool),
        credit: Option<RoomCredit>,
    ) -> Result<TaskResult, Refusal> {
        self.request.check_memory(source)?;
        source.with_machine(|shard| self.check_admitted(shard, reply.as_ref()))?;
        let budget = &mut self.totals.budget;
        if credit.is_none() {
            let (before, after) = (budget.held, budget.held_after(&self.overlay));
            self.balance = RoomBalance { before, after, limit: budget.limit, part: budget.part };
            if self.balance.is_short() {
                return Ok(TaskResult::Short);
            }
        }
        let credit = credit.unwrap_or_default();
        budget.charge_growth(&self.overlay, expected_growth, drains, credit.into())?;
        Ok(self.effects(reply))
    }

    /// A rollback leaves the clock advanced, which only skips a time.
    fn advance_clock(&mut self, time_us: u64) -> TaskResult {
        let machine = &mut self.overlay.machine;
        let before = machine.script_clock;
        machine.script_clock.advance(time_us);
        self.script_time_us = machine.script_clock.0;
        TaskResult::Clock(before)
    }

    fn steps(
        &mut self,
        source: &impl ShardSource,
        mut transaction: Transaction,
        mut reply_bytes: usize,
    ) -> Result<TaskResult, Refusal> {
        let steps = std::mem::take(&mut transaction.steps);
        if let Some(reply) = self.request.check(&mut self.overlay, source, &transaction)? {
            return Ok(replied(reply));
        }
        let (mut replies, written) = (Vec::with_capacity(steps.len()), self.request.writes.len());
        let mut read_work = 0;
        for step in steps {
            self.request.check_unpolled_work(read_work)?;
            let is_call = step.call().is_some();
            if let Some(Command::Lock(lock)) = step.write()
                && let Some(limit) = self.count_lock(source, lock)?
            {
                replies.push(Reply::Refused(Refusal::Locks { limit }));
                continue;
            }
            replies.push(self.request.step(&mut self.overlay, source, step, &mut reply_bytes)?);
            read_work += if is_call { self.request.read_work } else { 0 };
        }
        let has_popped = self.request.writes[written..].iter().any(|write| is_pop(&write.command));
        Ok(TaskResult::Replied { reply: Reply::Transaction(replies), has_popped })
    }

    /// Returns the limit that a new lock would exceed in the shard.
    fn count_lock(
        &mut self,
        source: &impl ShardSource,
        lock: &Lock,
    ) -> Result<Option<u64>, Refusal> {
        self.overlay.load(source, &lock.key)?;
        if self.overlay.machine.live_entry(&lock.key).is_some() {
            return Ok(None);
        }
        let (count, bytes) = self.totals.new_locks;
        let added = (count + 1, bytes + logical_bytes(lock.key.len() + lock.owner.len()));
        let exceeded = source.with_machine(|shard| shard.exceeded_lock_limit(lock, added));
        if exceeded.is_none() {
            self.totals.new_locks = added;
        }
        Ok(exceeded)
    }

    fn check_copied(&self, bytes: usize) -> Result<(), Refusal> {
        let bytes_max = self.overlay.machine.budget_limits().request_bytes;
        match bytes > bytes_max {
            true => Err(Refusal::ValuesTooLarge { bytes_max: bytes_max as u64 }),
            false => Ok(()),
        }
    }

    fn fetch(
        &mut self,
        source: &impl ShardSource,
        keys: Vec<Bytes>,
        travel: bool,
    ) -> Result<TaskResult, Refusal> {
        self.overlay.mark_used(source, keys.iter());
        let (mut operands, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        for key in keys {
            self.request.load(&mut self.overlay, source, &key)?;
            let _pins = self.overlay.pin_values(source, |pins| pins.add_key(&key))?;
            let mut operand = KeyOperand::of(&self.overlay.machine, key);
            bytes += if travel { operand.bytes() } else { operand.copied_bytes() };
            self.check_copied(bytes)?;
            if travel {
                operand.value = OperandValue::Copied(operand.value.to_whole());
            }
            operands.push(operand);
        }
        Ok(TaskResult::Operands(operands))
    }

    fn fetch_source(
        &mut self,
        source: &impl ShardSource,
        key: Bytes,
        travel: bool,
        base: Option<u64>,
    ) -> Result<TaskResult, Refusal> {
        self.request.load(&mut self.overlay, source, &key)?;
        self.overlay.mark_used(source, std::iter::once(&key));
        let is_large = |tree: &Large| tree.logical_bytes() > inline_value_bytes_max();
        let origin = origin_of(&key, &self.request.writes);
        // The shard cannot lend a value that this request has computed. That of an earlier request will be there in time.
        let can_lend = || {
            !self.overlay.has_written(&key)
                || source.with_machine(|shard| shard.tree_at(&origin).is_some_and(is_large))
        };
        let tree = self.overlay.machine.live_entry(&key).and_then(|entry| entry.tree());
        if !(tree.is_some_and(is_large) && can_lend()) {
            return self.fetch(source, vec![key], travel);
        }
        let mut operand = KeyOperand::of(&self.overlay.machine, key);
        let bytes_max = self.overlay.machine.budget_limits().request_bytes / 2;
        Ok(match base.and_then(|id| source.with_machine(|shard| shard.lent_value(id))) {
            Some(lent) if operand.make_patch(lent.id, &lent.tree, bytes_max) => {
                TaskResult::Operands(vec![operand])
            }
            _ => TaskResult::NeedsTransfer(origin),
        })
    }

    /// Runs the step's own code on a scratch machine. A shard's log names only its own keys, so it gets the results.
    fn compute(
        &mut self,
        source: &impl ShardSource,
        step: &TransactionStep,
        operands: &[KeyOperand],
        mut reply_bytes: usize,
    ) -> Result<TaskResult, Refusal> {
        let base = operands.iter().find_map(KeyOperand::base);
        let received = base.and_then(|id| self.overlay.machine.received_value(id)).cloned();
        if base.is_some() && received.is_none() {
            return Ok(TaskResult::NeedsTransfer(ValueOrigin::Key(operands[0].key.clone())));
        }
        let foreign: BTreeSet<&Bytes> = operands.iter().map(|operand| &operand.key).collect();
        let own = || step.keys().filter(|key| !foreign.contains(key));
        own().try_for_each(|key| self.request.load(&mut self.overlay, source, key))?;
        let _pins = self.overlay.pin_values(source, |pins| pins.add_step(step))?;
        self.overlay.mark_used(source, own());
        let mut scratch = Overlay::for_trial(&self.overlay.machine, own()).machine;
        if !operands.iter().all(|operand| operand.insert_into(&mut scratch)) {
            return Err(BROKEN);
        }
        let version_in =
            |machine: &Machine, key: &Bytes| machine.live_entry(key).map(|e| e.version);
        let keys = BTreeSet::from_iter(step.keys()).into_iter();
        let mut written = Vec::from_iter(keys.map(|key| (key, version_in(&scratch, key))));
        let version = scratch.extra_version();
        let mut reply =
            self.request.unlogged(&mut scratch, source, step, version, &mut reply_bytes)?;
        written.retain(|(key, before)| version_in(&scratch, key) != *before);
        let mut changed = Vec::new();
        for (key, _) in written {
            let mut result = KeyOperand::of(&scratch, key.clone());
            if let Some((id, received)) = base.zip(received.as_ref()) {
                result.make_patch(id, received, usize::MAX);
                // As within one shard.
                if let Some(Command::Copy(copy)) = step.write() {
                    self.request.memory.allocated += scratch.copied_bytes(&copy.key, &copy.to);
                }
            }
            self.check_copied(result.bytes())?;
            if foreign.contains(key) {
                changed.push(result);
                continue;
            }
            match self.request.step(&mut self.overlay, source, result.into_write(step), &mut 0)? {
                Reply::Refused(refusal) => return Err(refusal),
                // The scratch machine's versions are not real.
                stored if matches!(reply, Reply::Set { .. }) => reply = stored,
                _ => {}
            }
            if is_disabled(Safeguard::OwnKeysOnly)
                && let Some((logged, command)) = self.request.writes.last_mut().zip(step.write())
            {
                logged.command = command.clone();
            }
        }
        Ok(TaskResult::Computed { reply, changed })
    }

    fn flush(&mut self, slots: SlotSet, database: Option<Database>) -> TaskResult {
        let target = database.map_or(FlushTarget::All, FlushTarget::Database);
        let version = self.overlay.flush(target);
        self.add_write(Command::Flush(Flush { slots, target }), version)
    }

    fn add_write(&mut self, command: Command, version: u64) -> TaskResult {
        self.request.bytes += command.encoded_bytes();
        self.request.writes.push(PreparedWrite { version, command });
        replied(Reply::Done)
    }

    fn check_admitted(
        &self,
        shard: &Machine,
        reply: Option<&AnchoredReply>,
    ) -> Result<(), Refusal> {
        for write in &self.request.writes {
            shard.check_writable(std::slice::from_ref(&write.command))?;
            if shard.lacks_victims() && write.command.may_increase_size() {
                return Err(Refusal::SlotLocked);
            }
        }
        reply.map_or(Ok(()), |reply| shard.admit_anchored(reply, &self.replies))
    }

    /// Hands out the writes of an admitted request.
    fn effects(&mut self, reply: Option<AnchoredReply>) -> TaskResult {
        let OverlayState { overlay, request, totals, replies, script_time_us, .. } = self;
        let writes = std::mem::take(&mut request.writes);
        let reply_bytes =
            reply.as_ref().map_or(0, |of| of.reply.payload_bytes() + of.lists_bytes());
        totals.budget.charge_entry(writes.len(), request.bytes + reply_bytes, request.work);
        totals.budget.charge_memory(request.memory.allocated);
        let created = overlay.changes().filter(|[old, new]| old.is_none() && new.is_some());
        totals.new_keys += created.count() as u64;
        if reply.is_some() {
            replies.push(PreparedRequest { writes: Vec::new(), reply: reply.clone() });
            totals.replies = replies.len();
        }
        let is_logged = !writes.is_empty() || reply.is_some();
        let body = PrepareBody {
            log_time_ms: overlay.machine.log_time_ms,
            wall_offset_ms: overlay.machine.wall_offset_ms,
            last_version: overlay.machine.version,
            growth_bytes: totals.budget.growth(),
            growth_keys: totals.new_keys,
            is_long: totals.budget.needs_long(),
            script_time_us: *script_time_us,
            credit: totals.budget.credit.into(),
            requests: Vec::from_iter(is_logged.then_some(PreparedRequest { writes, reply })),
            ..PrepareBody::default()
        };
        let effects = Box::new(ShardEffects { body, touches: overlay.take_touches() });
        TaskResult::Admitted { effects, is_full: totals.budget.fills_entry(overlay) }
    }
}
