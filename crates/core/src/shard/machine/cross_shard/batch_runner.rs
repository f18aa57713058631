//! Runs the requests of a batch in order, and collects what each shard must prepare.
//!
//! Every reply waits for the commit, even a refusal: only the commit proves that the overlays showed the current state.

mod passes;
mod sequence_turn;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use super::held_keys::HeldKeys;
use super::overlay_links::{OverlayLinks, RequestUse, Sharing};
use super::overlay_message::{BROKEN, OverlayTask, ShardEffects, TaskResult};
use super::room_balance::credits;
use crate::redis::pops::{is_revocable, put_backs};
use crate::redis::pubsub::without_messages;
use crate::shard::batch_ledger::retry_waits;
use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::budgets::call_budget::limit_error;
use crate::shard::machine::capacity::protected_keys::declared_keys;
use crate::shard::machine::scripts::batch::expected_growth;
use crate::shard::machine::scripts::granted_memory::{granted_settings, waits_for_memory};
use crate::shard::machine::scripts::host::{ScriptOutcome, ScriptRun, interruption};
use crate::shard::machine::scripts::keys::{ScriptKeys, ShardRules};
use crate::shard::machine::scripts::prefix::DOES_NOT_FIT;
use crate::shard::machine::step_runner::BESIDE_LOCK;
use crate::shard::replies::session::Slots;
use crate::shard::script_clock::ScriptClock;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::commands::tied_steps::is_among_tied;
use crate::types::commands::{AnchoredReply, RoomCredit, TransactionMode};
use crate::types::limits::{SCRIPT_BUSY_MS, TRANSACTION_REPLY_BYTES_MAX};
use crate::types::script::Interpreter;
use crate::types::slot::slot_of;
use crate::types::{
    CallEffect, Command, Database, FlushTarget, Origin, PackedResp, Postponed, Refusal, Reply,
    Script, ShardId, Slot, Transaction, TransactionStep, Write,
};

/// A script runs again at most this often for a later `TIME`. Each run may reach other shards.
const CLOCK_RERUNS_MAX: usize = 3;

/// The slot that remembers a request's reply.
pub fn anchor(command: &Command) -> Slot {
    declared_keys(command).next().map_or(Slot(0), |key| slot_of(key))
}

/// Whether a request is known to list, flush or swap keys before it runs.
pub fn needs_all_shards(command: &Command) -> bool {
    matches!(command, Command::Flush(_)) || command.scripts().any(Script::uses_all_keys)
}

/// Whether a request is one command that lists or counts the keys of all shards, and changes none.
pub fn only_lists_keys(command: &Command) -> bool {
    matches!(command, Command::Script(script) if script.read_only && script.uses_all_keys())
}

/// A transaction, a script, a sequence, a command with keys, or a flush of all slots.
#[derive(Clone, Debug)]
pub struct CrossRequest {
    pub write: Write,
    /// From `Postponed::Quota`; else 0.
    pub growth: u64,
    /// Its first attempt may be older than a loss of its anchor, so it must not run.
    pub may_predate_loss: bool,
}

impl CrossRequest {
    /// Logical bytes that it is expected to add to one shard, at most.
    pub fn expected_growth(&self) -> u64 {
        self.expected_growth_at(&|_| true)
    }

    /// Logical bytes that the request is expected to add to the shard that owns these slots, at most.
    pub fn expected_growth_at(&self, owns: &dyn Fn(Slot) -> bool) -> u64 {
        let of_write = |command: &Command| match command {
            Command::Script(script) => expected_growth(script),
            _ if command.may_increase_size() && command.keys().any(|key| owns(slot_of(key))) => {
                logical_bytes(command.encoded_bytes())
            }
            _ => 0,
        };
        self.growth.max(match &self.write.command {
            Command::Transaction(all) => {
                all.steps.iter().filter_map(TransactionStep::write).map(of_write).sum()
            }
            command => of_write(command),
        })
    }
}

/// All but `Replied` have no effect, and the request is queued again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CrossOutcome {
    /// Valid once all participants have committed. It carries the messages of scripts.
    Replied(Reply),
    /// A slot is fenced, or the routing is outdated.
    NotOwner,
    /// It must wait for an overdue batch.
    Locked,
    Postponed(Postponed),
}

#[derive(Clone, Debug)]
pub struct CrossBatch {
    pub requests: Vec<CrossRequest>,
    /// The environment's clock before the first hold was sent.
    pub closed_us: u64,
}

/// What `CrossBatch::run` gives.
#[derive(Clone, Debug, Default)]
pub struct CrossRun {
    /// One for each request.
    pub outcomes: Vec<CrossOutcome>,
    /// The participants.
    pub shards: BTreeMap<ShardId, ShardEffects>,
    /// The highest run of its overlays.
    number: u64,
}

impl CrossBatch {
    fn run_pass(
        &self,
        links: &mut OverlayLinks<'_>,
        earlier: Option<&CrossRun>,
        interpreter: &mut dyn Interpreter,
    ) -> CrossRun {
        let env = links.env;
        let mut run = CrossRun::default();
        let (mut ids, mut reply_bytes, began_us) = (BTreeSet::new(), 0, env.now_us());
        for (at, request) in self.requests.iter().enumerate() {
            let id = request.write.request_id;
            if links.is_full || id.is_some_and(|key| !ids.insert((key.origin, key.id, key.part))) {
                let cause = if links.is_full { Postponed::NextEntry } else { Postponed::KnownId };
                run.outcomes.push(CrossOutcome::Postponed(cause));
                continue;
            }
            let earlier = match earlier.and_then(|earlier| earlier.outcomes.get(at)) {
                Some(CrossOutcome::Replied(reply)) => Some(reply),
                _ => None,
            };
            if let Some(speculation) = &mut links.speculation {
                speculation.begin_request(at, self.requests.len());
            }
            let mut turn = RequestTurn::new(links, &mut run.shards, request);
            let result = match request.write.command.as_sequence() {
                Some(sequence) => turn.run_sequence(sequence, earlier, began_us, interpreter),
                None => turn.run(earlier.and_then(interruption), interpreter),
            };
            links.end_request(result.is_ok());
            env.on_ran(at..at + 1);
            // INV-8: no entry counts the reply of a read or a retry.
            reply_bytes += result.as_ref().map_or(0, Reply::payload_bytes);
            run.outcomes.push(match result {
                Ok(reply) => CrossOutcome::Replied(reply),
                Err(refusal) => postponed(&refusal).unwrap_or(CrossOutcome::NotOwner),
            });
            let ran_us = env.now_us().saturating_sub(began_us + links.waited_us);
            links.is_full |=
                ran_us >= SCRIPT_BUSY_MS * 1_000 || reply_bytes >= TRANSACTION_REPLY_BYTES_MAX;
        }
        run
    }
}

/// `None` if the refusal is the request's reply.
fn postponed(refusal: &Refusal) -> Option<CrossOutcome> {
    match refusal {
        Refusal::Postponed(cause) => Some(CrossOutcome::Postponed(cause.clone())),
        Refusal::SlotLocked => Some(CrossOutcome::Locked),
        Refusal::NotOwner { .. } | Refusal::ForeignKey { .. } => Some(CrossOutcome::NotOwner),
        _ => None,
    }
}

/// One request on the overlays.
struct RequestTurn<'a, 'b> {
    links: &'a mut OverlayLinks<'b>,
    shards: &'a mut BTreeMap<ShardId, ShardEffects>,
    request: &'a CrossRequest,
    /// Where the reply is remembered. It is still empty here.
    anchors: BTreeMap<ShardId, AnchoredReply>,
    /// Logical bytes that the holds have made room for.
    expected_growth: u64,
    /// Only the item of a sequence has such a limit.
    reply_bytes_max: usize,
}

impl<'a, 'b> RequestTurn<'a, 'b> {
    fn new(
        links: &'a mut OverlayLinks<'b>,
        shards: &'a mut BTreeMap<ShardId, ShardEffects>,
        request: &'a CrossRequest,
    ) -> Self {
        let seed = match &mut links.speculation {
            Some(speculation) => speculation.begin_turn(&request.write.command),
            None => links.env.now_us(),
        };
        links.current = RequestUse { seed, ..RequestUse::default() };
        RequestTurn {
            links,
            shards,
            request,
            anchors: BTreeMap::new(),
            expected_growth: if request.growth > 0 { u64::MAX } else { request.expected_growth() },
            reply_bytes_max: usize::MAX,
        }
    }

    fn run(
        &mut self,
        stop: Option<&Refusal>,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        let command = &self.request.write.command;
        self.links.current.script = granted_settings(command, interpreter);
        self.links.current.checks_edits = self.links.current.script.is_some()
            || matches!(command, Command::Transaction(all) if all.mode == TransactionMode::Atomic);
        let (rules, remembered) = self.open()?;
        if let Some(reply) = remembered {
            return self.repeat(reply);
        }
        let stop = stop.cloned().or_else(|| self.links.speculation.as_ref()?.earlier_stop());
        let result = match (stop, self.links.current.script.is_some()) {
            (Some(refusal), _) => Err(refusal),
            (None, true) => self.run_scripts(rules, interpreter),
            (None, false) => self
                .run_within_limits(rules)
                .map(|reply| self.undo_if_failed(reply))
                .and_then(|reply| self.admit(Some(&reply)).map(|()| reply)),
        };
        let refusal = match result {
            Err(refusal) if postponed(&refusal).is_none() => refusal,
            result => return result,
        };
        self.links.end_request(false);
        self.links.current.has_popped = false;
        let reply = match &self.request.write.command {
            // As at apply.
            Command::Call(call)
                if refusal.is_over_budget() && call.effect != CallEffect::Strings =>
            {
                Reply::Resp(PackedResp::new(&limit_error(refusal, rules.level)))
            }
            _ => Reply::Refused(refusal),
        };
        self.admit(Some(&reply)).map(|()| reply)
    }

    /// Rolls back a transaction that is all or nothing, if one of its steps has failed.
    fn undo_if_failed(&mut self, reply: Reply) -> Reply {
        if let Command::Transaction(transaction) = &self.request.write.command
            && transaction.mode == TransactionMode::AllOrNothing
            && let Reply::Transaction(replies) = &reply
            && let Some(undone) = Reply::undone(&transaction.steps, replies)
        {
            self.links.end_request(false);
            return undone;
        }
        reply
    }

    /// Uses the anchor, and looks the request id up. A pop is put back key by key, so each of its shards is an anchor.
    /// So is each shard of a caller's batch, because another attempt may be split by shard (INV-6).
    fn open(&mut self) -> Result<(ShardRules, Option<Reply>), Refusal> {
        let Write { request_id, command } = &self.request.write;
        let first = anchor(command);
        let first_shard = self.links.use_slot(first)?;
        let mut anchors = BTreeMap::from([(first_shard, first)]);
        let mut by_shard = BTreeMap::<ShardId, Vec<_>>::new();
        let is_pop =
            request_id.is_some_and(|id| id.origin == Origin::Node) && is_revocable(command);
        let is_batch =
            matches!(command, Command::Transaction(all) if all.mode == TransactionMode::Batch);
        if is_pop || is_batch {
            for slot in declared_keys(command).map(|key| slot_of(key)) {
                anchors.entry(self.links.use_slot(slot)?).or_insert(slot);
            }
            if let Some(id) = request_id.filter(|id| is_pop && id.id.needs_confirmation()) {
                for put_back in put_backs(command, id.id, id.part) {
                    by_shard
                        .entry(self.links.use_slot(slot_of(&put_back.key))?)
                        .or_default()
                        .push(put_back);
                }
            }
        }
        let (slots, mut tasks) = (Slots::of(command), Vec::new());
        for (shard, anchor) in anchors {
            // INV-6: the reply of a flush must migrate with its anchor too.
            let slots = if slots == Slots::All { vec![anchor] } else { slots.as_slice().to_vec() };
            let id = request_id.map(|id| AnchoredReply {
                id,
                anchor,
                slots,
                is_pop: false,
                put_backs: by_shard.remove(&shard).unwrap_or_default(),
                reply: Reply::Done,
            });
            self.anchors.extend(id.clone().map(|id| (shard, id)));
            tasks.push((shard, OverlayTask::Open { slot: anchor, id: id.map(Box::new) }));
        }
        let (mut first_rules, mut known) = (None, Vec::<Reply>::new());
        for (shard, result) in self.links.ask(tasks)? {
            let TaskResult::Opened { rules, remembered } = result else { return Err(BROKEN) };
            first_rules = first_rules.or((shard == first_shard).then_some(rules));
            known.extend(remembered);
        }
        let is_refusal = |reply: &Reply| matches!(reply, Reply::Refused(_));
        let preferred = if is_batch {
            // The reply of a batch stands if any shard has it.
            known.iter().rposition(|reply| !is_refusal(reply))
        } else {
            // A shard that has forgotten the reply of a pop may have put its elements back.
            known.iter().rposition(is_refusal)
        };
        let reply = preferred.map(|at| known.swap_remove(at)).or_else(|| known.pop());
        let lost = self.request.may_predate_loss.then_some(Reply::Refused(Refusal::SessionExpired));
        let rules = first_rules.ok_or(BROKEN)?;
        Ok((rules, reply.or(lost)))
    }

    /// INV-9: a commit with the shards of the first run proves that they have all finished it, unless it is overdue there.
    fn repeat(&mut self, mut remembered: Reply) -> Result<Reply, Refusal> {
        if let Reply::Spanning { shards, reply } = remembered {
            for shard in self.links.env.all_shards() {
                if shards.contains(shard) && !is_disabled(Safeguard::RememberedShards) {
                    self.links.current.slots.entry(shard).or_default();
                }
            }
            self.links.current.first_run = Some(shards);
            remembered = *reply;
        }
        self.admit(None).map(|()| remembered)
    }

    /// INV-8: shards that run in parallel must not each use the limits of the whole request.
    fn run_within_limits(&mut self, rules: ShardRules) -> Result<Reply, Refusal> {
        self.links.current.sharing = Sharing::Equal;
        match self.run_steps(rules) {
            Err(refusal)
                if refusal.is_over_budget()
                    && matches!(self.request.write.command, Command::Transaction(_)) =>
            {
                self.roll_back_steps()?;
                self.links.current.sharing = Sharing::InTurn;
                self.run_steps(rules)
            }
            result => result,
        }
    }

    /// Takes the request's steps back, so that they can run again.
    fn roll_back_steps(&mut self) -> Result<(), Refusal> {
        self.links.end_request(false);
        self.links.current.has_popped = false;
        self.links.current.copied_bytes = 0;
        // An overlay rolls back, and frees its share, only with its next message.
        let idle = OverlayTask::Steps { transaction: Transaction::default(), reply_bytes: 0 };
        self.ask_participants(&idle).map(drop)
    }

    /// INV-9: runs the steps again if a tied one has met a lock. That is rare, so the first run asks no shard for its locks.
    fn run_whole_commands(
        &mut self,
        steps: &[TransactionStep],
        ShardRules { budget, .. }: ShardRules,
    ) -> Result<Vec<Reply>, Refusal> {
        let replies = HeldKeys { links: self.links, budget }.run_all(steps.to_vec(), &mut 0)?;
        if !(0..replies.len()).any(|at| replies[at] == BESIDE_LOCK && is_among_tied(steps, at)) {
            return Ok(replies);
        }
        self.roll_back_steps()?;
        HeldKeys { links: self.links, budget }.run_around_locks(steps, &replies)
    }

    fn run_steps(&mut self, rules: ShardRules) -> Result<Reply, Refusal> {
        let mut keys = HeldKeys { links: self.links, budget: rules.budget };
        match &self.request.write.command {
            Command::Transaction(transaction) => match keys.check(transaction)? {
                Some(reply) => Ok(reply),
                None => self.run_whole_commands(&transaction.steps, rules).map(Reply::Transaction),
            },
            Command::Flush(flush) => {
                let database = match flush.target {
                    FlushTarget::All => None,
                    FlushTarget::Database(database) => Some(database),
                    FlushTarget::Unspecified => Some(Database::ZERO),
                };
                keys.flush(database).map(|_| Reply::Done)
            }
            command => keys.step(TransactionStep::Write(command.clone()), &mut 0),
        }
    }

    fn run_scripts(
        &mut self,
        mut rules: ShardRules,
        interpreter: &mut dyn Interpreter,
    ) -> Result<Reply, Refusal> {
        let env = self.links.env;
        let mut reruns = 0;
        let (mut result, began_us, (failed, has_attached)) = loop {
            let began_us = env.now_us().saturating_sub(self.links.waited_us);
            self.links.current.excused_us = 0;
            let settings = self.links.current.script.unwrap_or_default();
            let mut keys = HeldKeys { links: self.links, budget: rules.budget };
            let mut run = ScriptRun::new(&mut keys, env, rules, settings, began_us);
            let result = run.command(&self.request.write.command, interpreter);
            let times_us = run.times_us().filter(|_| result.is_ok());
            let flags = run.into_flags();
            match times_us.map_or(Ok(None), |times_us| self.advance_clocks(times_us)) {
                // A flush or a swap has filled the batch, and cannot be rolled back.
                Ok(Some(later)) if reruns < CLOCK_RERUNS_MAX && !self.links.is_full => {
                    rules.clock = later;
                }
                advanced => break (advanced.and(result), began_us, flags),
            }
            reruns += 1;
            self.links.end_request(false);
            self.links.current.has_popped = false;
            self.links.current.copied_bytes = 0;
        };
        if self.links.is_exact()
            && waits_for_memory(&result, &self.request.write.command, interpreter)
        {
            result = Err(Refusal::Postponed(Postponed::ScriptMemory));
        }
        let result = result.and_then(|reply| {
            let logged = has_attached.then(|| without_messages(&reply));
            self.admit(Some(logged.as_ref().unwrap_or(&reply))).map(|()| reply)
        });
        let ran_us = env.now_us().saturating_sub(began_us + self.links.waited_us);
        let outcome = ScriptOutcome::of(&result, failed);
        match &mut self.links.speculation {
            Some(speculation) => speculation.on_finished(&result, outcome, ran_us),
            None => env.on_finished(outcome, ran_us),
        }
        result
    }

    /// Tells the request's shards the times that it has seen. Returns the clock to run again with, if an earlier script
    /// of one of them has seen such a time.
    fn advance_clocks(
        &mut self,
        times_us: RangeInclusive<u64>,
    ) -> Result<Option<ScriptClock>, Refusal> {
        let mut latest = None;
        for (_, result) in self.ask_participants(&OverlayTask::AdvanceClock(*times_us.end()))? {
            let TaskResult::Clock(clock) = result else { return Err(BROKEN) };
            latest = latest.max(clock.has_reached(*times_us.start()).then_some(clock));
        }
        // The clocks of the other shards have just reached the last of these times.
        Ok(latest.map(|clock| clock.max(ScriptClock(*times_us.end()))))
    }

    fn ask_participants(
        &mut self,
        task: &OverlayTask,
    ) -> Result<Vec<(ShardId, TaskResult)>, Refusal> {
        let tasks = self.links.current.slots.keys().map(|shard| (*shard, task.clone())).collect();
        self.links.ask(tasks)
    }

    /// The credit of each participant, after all were asked to admit the request.
    fn credits(&mut self) -> Result<BTreeMap<ShardId, RoomCredit>, Refusal> {
        let (mut shards, mut balances) = (Vec::new(), Vec::new());
        for (shard, result) in self.ask_participants(&OverlayTask::Balance)? {
            let TaskResult::Balance(mut balance) = result else { return Err(BROKEN) };
            balance.part.bytes = self.links.env.quota(shard);
            shards.push(shard);
            balances.push(*balance);
        }
        let credits = credits(&balances, self.links.env.excess_bytes());
        Ok(shards.into_iter().zip(credits.into_iter().map(Into::into)).collect())
    }

    fn admit_task(
        &self,
        shard: ShardId,
        reply: Option<&Reply>,
        credit: Option<RoomCredit>,
    ) -> (ShardId, OverlayTask) {
        let is_pop = self.links.current.has_popped;
        let reply = self.anchors.get(&shard).zip(reply).map(|(anchor, reply)| {
            Box::new(AnchoredReply { is_pop, reply: reply.clone(), ..anchor.clone() })
        });
        let expected_growth = self.expected_growth;
        (shard, OverlayTask::Admit { reply, expected_growth, drains: is_pop, credit })
    }

    /// Refuses a request that must wait for an overdue batch. Its shards must be held. A request that fails early also locks
    /// slots that no overlay has seen, and a locked one among them would abort the whole batch.
    fn check_overdue(&self) -> Result<(), Refusal> {
        let RequestUse { slots, first_run, .. } = &self.links.current;
        let waits = slots.iter().any(|(shard, slots)| {
            self.links.env.overdue(*shard).is_some_and(|overdue| {
                overdue.locked.intersects(slots)
                    || first_run.is_some_and(|run| retry_waits(run, &overdue))
            })
        });
        if waits { Err(Refusal::SlotLocked) } else { Ok(()) }
    }

    /// Adds the request to the batch if all its shards admit it.
    fn admit(&mut self, reply: Option<&Reply>) -> Result<(), Refusal> {
        let reply =
            reply.filter(|reply| !matches!(reply, Reply::Refused(why) if why.is_transient()));
        if reply.is_some_and(|reply| reply.payload_bytes() > self.reply_bytes_max) {
            return Err(DOES_NOT_FIT);
        }
        let shards = self.links.current.slots.keys();
        let credit = (shards.len() < 2).then_some(RoomCredit::NONE);
        let task = |shard: &ShardId| self.admit_task(*shard, reply, credit);
        let tasks = shards.map(task).collect();
        let mut results = self.links.ask(tasks)?;
        let short = Vec::from_iter(
            results.extract_if(.., |(_, result)| matches!(result, TaskResult::Short)),
        );
        if !short.is_empty() {
            let credits = self.credits()?;
            let task = |(shard, _): &(ShardId, TaskResult)| {
                self.admit_task(*shard, reply, Some(credits[shard]))
            };
            let tasks = short.iter().map(task).collect();
            results.extend(self.links.ask(tasks)?);
        }
        self.check_overdue()?;
        let mut admitted = Vec::new();
        for (shard, result) in results {
            let TaskResult::Admitted { effects, is_full } = result else { return Err(BROKEN) };
            self.links.is_full |= is_full;
            admitted.push((shard, *effects));
        }
        let needs_locks = self.needs_locks();
        for (shard, mut effects) in admitted {
            if needs_locks {
                effects.body.slots = self.links.current.slots[&shard].clone();
            }
            self.shards.entry(shard).or_default().append(effects);
        }
        Ok(())
    }

    /// A listing that has seen no write of its batch shows the instant at which all shards were held, and the votes alone
    /// prove that. With locks, a shard that fails during the commit would stop all slots of the cluster.
    fn needs_locks(&self) -> bool {
        let follows_write = || self.shards.values().any(|of| of.body.writes().next().is_some());
        !only_lists_keys(&self.request.write.command)
            || follows_write() && !is_disabled(Safeguard::ListingAfterWriteLocks)
    }
}
