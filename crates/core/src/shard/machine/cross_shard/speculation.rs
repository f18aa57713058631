//! Answers the messages of a batch from its journals, or with guesses (docs/adr/0019-cross-shard.md).
//!
//! A pass counts only while it `is_exact`. After an error of this file it is not, and all its further messages fail.
//!
//! A step's scratch memory is checked against a share of the limit. So a script at the edge of that limit may pass
//! where a serial run stops.

use std::cell::RefCell;
use std::collections::BTreeMap;

use super::overlay_links::HeldShards;
use super::overlay_message::{BROKEN, OverlayAnswer, OverlayRequest, OverlayTask, TaskResult};
use super::reply_history::{ReplyHistory, scope_of};
use super::shard_journal::{ShardJournal, TurnId};
use crate::shard::digest::fold;
use crate::shard::machine::scripts::host::{EXCUSED_US_MAX, ScriptOutcome};
use crate::types::commands::StopCause;
use crate::types::limits::SCRIPT_BUSY_MS;
use crate::types::{Command, Postponed, Refusal, Reply, ShardId};

/// After so many passes, only a batch's first request gets more.
const SHARED_PASSES_MAX: usize = 8;
/// It gets so many, and one for the hold of each shard.
const PASSES_MAX: usize = 32;
const SPECULATION_US_MAX: u64 = 2_000_000;
// The serial run must still have a script's whole time.
const _: () = assert!(SPECULATION_US_MAX < EXCUSED_US_MAX);
const JOURNALS_BYTES_MAX: usize = 32 << 20;
/// After a guess, a request may ask so often, and `ASKS_PER_EXACT_ASK` times for each time before that. This ends a loop
/// that only a real reply would end.
const GUESSED_ASKS_MIN: usize = 256;
const ASKS_PER_EXACT_ASK: usize = 8;
/// After a guess, a script may poll so often without a step.
const GUESSED_POLLS_MAX: usize = 4_096;
/// See `ReplyHistory::lookahead`.
const LOOKAHEAD_MIN: usize = 16;
/// A script that needs more round trips behind other requests gets the passes of the next batch instead.
const SERIAL_ROUNDS_MAX: usize = 64;

pub(super) struct Speculation<'a> {
    env: &'a dyn HeldShards,
    history: &'a RefCell<ReplyHistory>,
    shards: BTreeMap<ShardId, ShardJournal>,
    first_run: u64,
    began_us: u64,
    /// A function could keep a guess in a variable. So passes run a copy of its library, and only the serial run counts.
    has_functions: bool,
    /// Nothing is guessed any more.
    pub(super) is_serial: bool,
    discarded_passes: usize,
    /// The scripts that stay stopped in later passes, by `BatchPass::place`.
    stopped: BTreeMap<(usize, usize), Refusal>,
    pass: BatchPass,
}

#[derive(Default)]
struct BatchPass {
    began_us: u64,
    /// Time spent waiting for holds, which does not end a batch.
    waited_us: u64,
    is_inexact: bool,
    is_abandoned: bool,
    admits: GuessCount,
    turn: PassTurn,
    /// The index of the current request, and the number of its turns so far.
    place: (usize, usize),
    is_at_last_request: bool,
    /// The arguments of `ScriptEnvironment::on_finished`.
    finished: Vec<(ScriptOutcome, u64)>,
    /// The causes of the postponed items of sequences.
    postponed: Vec<Postponed>,
}

#[derive(Default)]
struct PassTurn {
    id: TurnId,
    asks: GuessCount,
    /// Since the last message.
    polls: usize,
    serial_rounds: usize,
}

/// Counts before the first guess of a pass, and after it.
#[derive(Default)]
struct GuessCount {
    exact: usize,
    guessed: usize,
}

impl GuessCount {
    fn add(&mut self, is_exact: bool) {
        *(if is_exact { &mut self.exact } else { &mut self.guessed }) += 1;
    }
}

impl<'a> Speculation<'a> {
    /// `None` if the batch simply runs once.
    pub(super) fn new(
        env: &'a dyn HeldShards,
        first_run: u64,
        has_functions: bool,
    ) -> Option<Box<Self>> {
        let history = env.reply_history().filter(|_| env.lacks_replicas())?;
        let began_us = env.now_us();
        Some(Box::new(Speculation {
            env,
            history,
            shards: BTreeMap::new(),
            first_run,
            began_us,
            has_functions,
            is_serial: false,
            discarded_passes: 0,
            stopped: BTreeMap::new(),
            pass: BatchPass { began_us, ..BatchPass::default() },
        }))
    }

    /// Whether the pass has seen only real answers.
    pub(super) fn is_exact(&self) -> bool {
        !self.pass.is_inexact
    }

    /// The time before the current pass.
    pub(super) fn spent_us(&self) -> u64 {
        self.pass.began_us.saturating_sub(self.began_us)
    }

    /// The highest run that an overlay has.
    pub(super) fn last_run(&self) -> u64 {
        self.shards.values().map(|own| own.run).max().unwrap_or(self.first_run)
    }

    pub(super) fn held_us(&self, shard: ShardId) -> Option<u64> {
        self.shards.get(&shard)?.held_us
    }

    pub(super) fn begin_request(&mut self, at: usize, requests: usize) {
        self.pass.place = (at, 0);
        self.pass.is_at_last_request = at + 1 == requests;
    }

    /// The refusal of the current script, if an earlier pass has stopped it for good.
    pub(super) fn earlier_stop(&self) -> Option<Refusal> {
        self.stopped.get(&self.pass.place).cloned()
    }

    /// Takes the place of `ScriptEnvironment::on_finished`. A script may run out of time only because of a guess.
    pub(super) fn on_finished(
        &mut self,
        result: &Result<Reply, Refusal>,
        outcome: ScriptOutcome,
        ran_us: u64,
    ) {
        let is_final = outcome == ScriptOutcome::Stopped(StopCause::Killed)
            || (outcome == ScriptOutcome::Stopped(StopCause::Time)
                && self.is_exact()
                && !self.has_functions);
        match result {
            Err(refusal) if is_final => {
                self.stopped.insert(self.pass.place, refusal.clone());
                self.env.on_finished(outcome, ran_us);
            }
            _ => self.pass.finished.push((outcome, ran_us)),
        }
    }

    /// Takes the place of `ScriptEnvironment::on_postponed`. A discarded pass reports nothing.
    pub(super) fn on_postponed(&mut self, cause: &Postponed) {
        self.pass.postponed.push(cause.clone());
    }

    /// Begins a request or an item. Returns its seed, which is the same in all passes.
    pub(super) fn begin_turn(&mut self, command: &Command) -> u64 {
        self.pass.place.1 += 1;
        let id = TurnId { number: self.pass.turn.id.number + 1, scope: scope_of(command) };
        self.pass.turn = PassTurn { id, ..PassTurn::default() };
        fold(&[self.began_us, id.number])
    }

    /// See `SERIAL_ROUNDS_MAX`.
    pub(super) fn prefers_next_batch(&self) -> bool {
        self.pass.admits.exact > 0 && self.pass.turn.serial_rounds > SERIAL_ROUNDS_MAX
    }

    /// Makes the current pass the batch's serial run.
    ///
    /// # Errors
    /// The pass must be discarded.
    pub(super) fn end(&mut self) -> Result<(), Refusal> {
        let counts = self.is_exact() && (self.is_serial || !self.has_functions);
        self.is_serial |= self.is_exact();
        if counts { Ok(()) } else { Err(self.abandon()) }
    }

    fn abandon(&mut self) -> Refusal {
        self.pass.is_inexact = true;
        self.pass.is_abandoned = true;
        BROKEN
    }

    /// Ends speculation if its time is over, or a script seems to loop on a guess.
    pub(super) fn poll(&mut self) -> Result<(), Refusal> {
        self.pass.turn.polls += 1;
        let loops = !self.is_exact() && self.pass.turn.polls > GUESSED_POLLS_MAX;
        if loops || self.is_late() { self.end() } else { Ok(()) }
    }

    fn is_late(&self) -> bool {
        self.env.now_us() >= self.began_us + SPECULATION_US_MAX
    }

    fn room_bytes(&self) -> usize {
        JOURNALS_BYTES_MAX.saturating_sub(self.shards.values().map(|own| own.bytes).sum())
    }

    /// Takes the place of `HeldShards::ask`.
    pub(super) fn ask(
        &mut self,
        requests: Vec<(ShardId, OverlayRequest)>,
    ) -> Result<Vec<Option<OverlayAnswer>>, Refusal> {
        if self.pass.is_abandoned || (!self.is_serial && !self.may_guess(&requests)) {
            self.end()?;
        }
        let admits = requests.iter().any(|(_, one)| matches!(one.task, OverlayTask::Admit { .. }));
        let was_exact = self.is_exact();
        let mut answers = Vec::with_capacity(requests.len());
        let mut awaited = Vec::new();
        for (shard, request) in requests {
            let answer = self.recall_or_guess(shard, request, was_exact)?;
            awaited.extend(answer.is_none().then_some(shard));
            answers.push(answer);
        }
        while self.exchange(&awaited) {}
        let is_serial = self.is_serial;
        for (place, shard) in answers.iter_mut().filter(|place| place.is_none()).zip(&awaited) {
            *place = self.journal(*shard).last_answer(is_serial);
            if let Some(OverlayAnswer { result: Ok(TaskResult::Opened { rules, .. }), .. }) = place
            {
                self.history.borrow_mut().rules = Some(*rules);
            }
        }
        if !is_serial && answers.iter().flatten().any(|one| one.is_failure()) {
            self.end()?;
            // The journals keep no failure.
            awaited.iter().for_each(|shard| drop(self.journal(*shard).last_answer(true)));
        }
        let is_exact = self.is_exact();
        let turn = &mut self.pass.turn;
        turn.polls = 0;
        turn.asks.add(is_exact);
        let is_round = is_serial && awaited.iter().any(|shard| !self.env.is_local(*shard));
        turn.serial_rounds += usize::from(is_round);
        if admits {
            self.pass.admits.add(is_exact);
        }
        Ok(answers)
    }

    fn journal(&mut self, shard: ShardId) -> &mut ShardJournal {
        self.shards.entry(shard).or_insert_with(|| ShardJournal::new(self.first_run))
    }

    fn may_guess(&self, requests: &[(ShardId, OverlayRequest)]) -> bool {
        let asks = &self.pass.turn.asks;
        let lookahead = match self.discarded_passes < SHARED_PASSES_MAX {
            true => self.history.borrow().lookahead.unwrap_or(usize::MAX),
            false => 1,
        };
        let bytes: usize = requests.iter().map(|(_, one)| one.task.payload_bytes()).sum();
        asks.guessed < GUESSED_ASKS_MIN + ASKS_PER_EXACT_ASK * asks.exact
            && self.pass.admits.guessed < lookahead
            && bytes < self.room_bytes()
            && requests.iter().all(|(_, one)| one.is_repeatable() && !self.ends_batch(&one.task))
    }

    /// A guess for the batch's last message would cost a pass, and save no round trip.
    fn ends_batch(&self, task: &OverlayTask) -> bool {
        let OverlayTask::Admit { reply, .. } = task else { return false };
        self.is_exact()
            && ((reply.is_some() && self.pass.is_at_last_request)
                || self.env.now_us()
                    >= self.pass.began_us + self.pass.waited_us + SCRIPT_BUSY_MS * 1_000)
    }

    /// With `None`, the pass takes the journal's `last_answer`, and waits for it unless the overlay is lost.
    fn recall_or_guess(
        &mut self,
        shard: ShardId,
        request: OverlayRequest,
        was_exact: bool,
    ) -> Result<Option<OverlayAnswer>, Refusal> {
        if let Some(answer) = self.journal(shard).recall(&request) {
            return Ok(Some(answer));
        }
        if self.journal(shard).is_lost {
            return Ok(None);
        }
        if self.journal(shard).has_refused(&request) {
            self.end()?;
        }
        let Speculation { env, history, is_serial, .. } = *self;
        let turn = self.pass.turn.id;
        let own = self.journal(shard);
        own.cut();
        own.is_held = own.is_held || env.is_held(shard);
        // A guessed key must not stop another shard, or wait for a dead one.
        let waits = is_serial || if own.is_held { env.is_local(shard) } else { was_exact };
        let guess = if waits { None } else { own.guess(&request.task, turn, &history.borrow()) };
        own.record(request, turn);
        if !waits && guess.is_none() && !was_exact {
            return Err(self.abandon());
        }
        self.pass.is_inexact |= guess.is_some();
        Ok(guess)
    }

    /// One round trip to those of these shards that lack answers. False if none does.
    fn exchange(&mut self, shards: &[ShardId]) -> bool {
        let is_serial = self.is_serial;
        let mut requests = Vec::new();
        for shard in shards {
            let own = self.journal(*shard);
            requests.extend(own.lacks_answers().then(|| (*shard, own.next_message(is_serial))));
        }
        if requests.is_empty() {
            return false;
        }
        let env = self.env;
        let holds = shards.iter().any(|shard| !self.shards[shard].is_held);
        let asked_us = holds.then(|| env.now_us());
        let mut answers = env.ask(requests).into_iter();
        self.pass.waited_us += asked_us.map_or(0, |us| env.now_us().saturating_sub(us));
        for shard in shards {
            let own = self.journal(*shard);
            if own.lacks_answers() {
                own.on_answer(answers.next().flatten());
                own.held_us.get_or_insert_with(|| env.now_us());
            }
        }
        true
    }

    /// Gets the answers that a discarded pass has guessed, and begins the next pass.
    pub(super) fn next_pass(&mut self) {
        if !self.is_serial {
            self.send_guessed();
        }
        self.discarded_passes += 1;
        let admitted = self.pass.admits.exact;
        if self.discarded_passes >= SHARED_PASSES_MAX && admitted > 0 {
            self.history.borrow_mut().lookahead = Some(LOOKAHEAD_MIN.max(2 * admitted));
            self.is_serial = true;
        }
        self.is_serial |= self.is_late() || self.discarded_passes >= PASSES_MAX + self.shards.len();
        self.shards.values_mut().for_each(ShardJournal::begin_pass);
        self.pass = BatchPass { began_us: self.env.now_us(), ..BatchPass::default() };
    }

    fn send_guessed(&mut self) {
        let lacking = self.shards.iter().filter(|(_, own)| own.is_held && own.lacks_answers());
        let asked = Vec::from_iter(lacking.map(|(shard, _)| *shard));
        let limit = self.history.borrow().rules.map_or(0, |rules| rules.budget.reply_bytes);
        let room_bytes = self.room_bytes();
        for shard in &asked {
            let used_bytes = limit.saturating_sub(room_bytes / asked.len());
            self.journal(*shard).restrict(asked.len() - 1, used_bytes);
        }
        let mut shards = asked.clone();
        while !self.is_late() && self.room_bytes() > 0 && self.exchange(&shards) {
            shards.retain(|shard| !self.shards[shard].is_full());
        }
        asked.iter().for_each(|shard| self.shards[shard].teach(&mut self.history.borrow_mut()));
    }

    /// Reports what the pass that counts has done.
    pub(super) fn finish(self) {
        if self.discarded_passes < SHARED_PASSES_MAX {
            let lookahead = &mut self.history.borrow_mut().lookahead;
            *lookahead = lookahead.and_then(|requests| requests.checked_mul(2));
        }
        self.pass.postponed.iter().for_each(|cause| self.env.on_postponed(cause));
        for (outcome, ran_us) in self.pass.finished {
            self.env.on_finished(outcome, ran_us);
        }
    }
}
