//! The messages that the passes of one batch have given one overlay, and their answers (docs/adr/0019-cross-shard.md).
//!
//! An answer depends only on the held state and on the messages before it. So a pass that repeats those messages may use
//! the recorded answer, and a new overlay that gets them again reaches the same state.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::overlay_message::{OverlayAnswer, OverlayRequest, OverlayTask, TaskResult};
use super::reply_history::ReplyHistory;
use crate::shard::digest::fold;
use crate::shard::machine::scripts::keys::ShardRules;
use crate::shard::replies::large_reply::is_large;
use crate::shard::script_clock::ScriptClock;
use crate::types::commands::{AnchoredReply, RoomCredit};
use crate::types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX, ORDINARY_MEMORY_BYTES_MAX};
use crate::types::{Answer, Reply, RequestLimits, SlotSet};

/// Counted for a message and its answer, besides their payloads.
const MESSAGE_BYTES: usize = 512;
/// Replies of this size are within every limit, however an overlay counts them.
const SMALL_REPLIES_BYTES: usize = RequestLimits::SMALL.reply_bytes / 2;

/// The request, or the item of a sequence, that a message belongs to.
#[derive(Clone, Copy, Default)]
pub(super) struct TurnId {
    /// Its place in the pass.
    pub(super) number: u64,
    /// See `reply_history::scope_of`.
    pub(super) scope: u64,
}

struct RecordedMessage {
    message: OverlayRequest,
    turn: TurnId,
    /// With its answer.
    bytes: usize,
}

#[derive(Default)]
pub(super) struct ShardJournal {
    messages: Vec<RecordedMessage>,
    /// Those of the first messages. Invariant: none `is_failure`.
    answers: Vec<OverlayAnswer>,
    /// The answer after `answers`, if it is a failure.
    failure: Option<OverlayAnswer>,
    /// The overlay's state is unknown, so it gets no further message.
    pub(super) is_lost: bool,
    /// Invariant: the current pass has asked what `messages[..taken]` cover.
    taken: usize,
    /// Invariant: the overlay has run exactly `messages[..ran]`.
    ran: usize,
    /// Those of the next message. A higher run gets a new overlay.
    pub(super) run: u64,
    sequence: u64,
    pub(super) is_held: bool,
    /// When its first answer came, by the environment's clock.
    pub(super) held_us: Option<u64>,
    /// Invariant: the sum over `messages`.
    pub(super) bytes: usize,
    /// The answers that the current pass has cut off, by the `fingerprint` of their tasks.
    dropped: BTreeMap<u64, VecDeque<OverlayAnswer>>,
    /// The shard has lacked room for a request.
    was_short: bool,
    rules: Option<ShardRules>,
    /// The script clock of the held state, and that of the current pass.
    first_clock: Option<ScriptClock>,
    clock: ScriptClock,
}

impl ShardJournal {
    pub(super) fn new(run: u64) -> Self {
        ShardJournal { run, ..ShardJournal::default() }
    }

    pub(super) fn begin_pass(&mut self) {
        self.taken = 0;
        self.clock = self.first_clock.unwrap_or_default();
        self.dropped.clear();
    }

    /// Takes the next recorded answer, if the overlay would give it to this message too.
    pub(super) fn recall(&mut self, asked: &OverlayRequest) -> Option<OverlayAnswer> {
        let answer = self.answers.get(self.taken)?;
        if !covers(&self.messages[self.taken].message, answer, asked) {
            return None;
        }
        let mut answer = answer.clone();
        if let OverlayTask::Admit { reply: Some(reply), .. } = &asked.task
            && let Ok(TaskResult::Admitted { effects, .. }) = &mut answer.result
        {
            effects.body.requests.last_mut()?.reply = Some((**reply).clone());
        }
        self.take(&asked.task);
        Some(answer)
    }

    /// Whether such a message has failed at this place. Only a serial run can tell whether it really fails.
    pub(super) fn has_refused(&self, asked: &OverlayRequest) -> bool {
        let is_same = |next: &RecordedMessage| is_same_task(&next.message.task, &asked.task);
        self.failure.is_some()
            && self.taken == self.answers.len()
            && self.messages.get(self.taken).is_some_and(is_same)
    }

    /// Drops the messages that the pass has not taken. An overlay that has run one of them is replaced.
    pub(super) fn cut(&mut self) {
        let mut answers = self.answers.drain(self.taken.min(self.answers.len())..);
        for RecordedMessage { message, turn, bytes } in self.messages.drain(self.taken..) {
            self.bytes -= bytes;
            if let Some((answer, task)) = answers.next().zip(fingerprint(&message.task, turn)) {
                self.dropped.entry(task).or_default().push_back(answer);
            }
        }
        self.failure = None;
        if self.ran > self.taken {
            self.run += 1;
            (self.sequence, self.ran) = (0, 0);
        }
    }

    /// Adds the next message of the pass, after `cut`.
    pub(super) fn record(&mut self, message: OverlayRequest, turn: TurnId) {
        let bytes = MESSAGE_BYTES + message.task.payload_bytes();
        self.take(&message.task);
        self.bytes += bytes;
        self.messages.push(RecordedMessage { message, turn, bytes });
    }

    fn take(&mut self, task: &OverlayTask) {
        self.taken += 1;
        if let OverlayTask::AdvanceClock(time_us) = task {
            self.clock.advance(*time_us);
        }
    }

    /// A likely answer, after `cut`. The n-th use of a task gets what its n-th use got in the last pass.
    pub(super) fn guess(
        &mut self,
        task: &OverlayTask,
        turn: TurnId,
        history: &ReplyHistory,
    ) -> Option<OverlayAnswer> {
        let dropped = (!self.dropped.is_empty()).then_some(&mut self.dropped);
        let earlier =
            dropped.and_then(|dropped| dropped.get_mut(&fingerprint(task, turn)?)?.pop_front());
        let result = match task {
            OverlayTask::Open { .. } => TaskResult::Opened {
                rules: ShardRules { clock: self.clock, ..self.rules.or(history.rules)? },
                remembered: match earlier.map(|answer| answer.result) {
                    Some(Ok(TaskResult::Opened { remembered, .. })) => remembered,
                    _ => None,
                },
            },
            _ if earlier.is_some() => return earlier,
            OverlayTask::Steps { transaction, .. } => history.guess(turn.scope, &transaction.steps),
            OverlayTask::Balance => TaskResult::Balance(Box::default()),
            OverlayTask::Admit { .. } => {
                TaskResult::Admitted { effects: Box::default(), is_full: false }
            }
            OverlayTask::AdvanceClock(_) => TaskResult::Clock(self.clock),
            _ => return None,
        };
        Some(OverlayAnswer { result: Ok(result), allocated: 0 })
    }

    /// Whether the pass has asked something that the overlay can still answer.
    pub(super) fn lacks_answers(&self) -> bool {
        self.answers.len() < self.taken && self.failure.is_none() && !self.is_lost
    }

    pub(super) fn is_full(&self) -> bool {
        self.answers.last().is_some_and(OverlayAnswer::fills_entry)
    }

    /// Lowers the limits of the unanswered messages, so that they can run beside those of `others` shards (INV-8).
    /// `used_bytes` of each request's replies count as used.
    pub(super) fn restrict(&mut self, others: usize, used_bytes: usize) {
        for RecordedMessage { message, .. } in &mut self.messages[self.answers.len()..] {
            message.elsewhere.parallel_shards = message.elsewhere.parallel_shards.max(others);
            match &mut message.task {
                OverlayTask::Steps { reply_bytes, .. } => {
                    *reply_bytes = used_bytes.max(*reply_bytes)
                }
                // Then a success does not depend on the expected growth, which may rest on guesses.
                OverlayTask::Admit { credit, .. }
                    if !self.was_short && *credit == Some(RoomCredit::NONE) =>
                {
                    *credit = None
                }
                _ => {}
            }
        }
    }

    /// What the overlay must run next, while the journal `lacks_answers`. In a serial run, nothing needs the last
    /// message again.
    pub(super) fn next_message(&mut self, is_serial: bool) -> OverlayRequest {
        let message = match self.messages.len() - self.ran {
            1 if is_serial => self.messages.remove(self.ran).message,
            1 => self.messages[self.ran].message.clone(),
            _ => self.next_series(),
        };
        let sequence = self.sequence;
        self.sequence += 1;
        OverlayRequest { run: self.run, sequence, ..message }
    }

    /// The next messages, up to the size of an ordinary log entry.
    fn next_series(&self) -> OverlayRequest {
        let mut series = Vec::new();
        let mut bytes = 0;
        for (at, next) in self.messages.iter().enumerate().skip(self.ran).take(BATCH_WRITES_MAX) {
            bytes += next.message.task.payload_bytes();
            if at > self.ran && (bytes > BATCH_BYTES_MAX || !next.message.is_repeatable()) {
                break;
            }
            let mut message = next.message.clone();
            // A listing changes nothing, so a task without work takes its place.
            if at < self.answers.len() && matches!(message.task, OverlayTask::Scan(_)) {
                message.task = OverlayTask::Balance;
            }
            series.push(message);
        }
        OverlayRequest::series(series)
    }

    /// Takes the overlay's answer to `next_message`.
    pub(super) fn on_answer(&mut self, answer: Option<OverlayAnswer>) {
        self.is_held = true;
        match answer {
            Some(OverlayAnswer { result: Ok(TaskResult::Series(answers)), .. }) => {
                self.is_lost |= answers.is_empty();
                answers.into_iter().for_each(|answer| self.add_answer(answer));
            }
            Some(answer) => self.add_answer(answer),
            None => self.is_lost = true,
        }
    }

    fn add_answer(&mut self, answer: OverlayAnswer) {
        let at = self.ran;
        self.ran += 1;
        if !self.lacks_answers() {
            self.is_lost = true;
        } else if at < self.answers.len() {
            self.is_lost = answer.result.as_ref().err() != self.answers[at].result.as_ref().err();
        } else if !answer.is_failure() {
            if let Ok(TaskResult::Opened { rules, .. }) = answer.result {
                self.rules = Some(rules);
            }
            if let Ok(
                TaskResult::Opened { rules: ShardRules { clock, .. }, .. }
                | TaskResult::Clock(clock),
            ) = answer.result
            {
                self.first_clock.get_or_insert(clock);
            }
            self.was_short |= matches!(answer.result, Ok(TaskResult::Short));
            if let Some(recorded) = self.messages.get_mut(at) {
                let bytes = held_bytes(&answer);
                recorded.bytes += bytes;
                self.bytes += bytes;
            }
            self.answers.push(answer);
        } else {
            self.failure = Some(answer);
        }
    }

    /// The answer to the last message, once the journal lacks none. A serial run never goes back, so it empties the journal.
    pub(super) fn last_answer(&mut self, is_serial: bool) -> Option<OverlayAnswer> {
        let answer = match &self.failure {
            _ if self.is_lost => None,
            Some(failure) => Some(failure.clone()),
            None if is_serial => self.answers.pop(),
            None => self.answers.last().cloned(),
        };
        if is_serial {
            self.messages.clear();
            self.answers.clear();
            (self.taken, self.ran, self.bytes) = (0, 0, 0);
        }
        answer
    }

    pub(super) fn teach(&self, history: &mut ReplyHistory) {
        for (recorded, answer) in self.messages.iter().zip(&self.answers) {
            history.learn(recorded.turn.scope, &recorded.message.task, answer);
        }
    }
}

/// The memory of an answer, roughly.
fn held_bytes(answer: &OverlayAnswer) -> usize {
    match &answer.result {
        Ok(TaskResult::Replied { reply: Reply::Read(read), .. }) => match &**read {
            Answer::Keys(page) => {
                let keys = page.keys.iter().map(|key| size_of::<Bytes>() + key.len());
                SlotSet::ENCODED_BYTES + keys.sum::<usize>()
            }
            other => other.payload_bytes(),
        },
        Ok(TaskResult::Admitted { .. } | TaskResult::Owned(_)) => {
            SlotSet::ENCODED_BYTES + answer.payload_bytes()
        }
        _ => answer.payload_bytes(),
    }
}

/// Whether the overlay would answer `asked` as it has answered `recorded`, except for the reply that it only hands back.
fn covers(recorded: &OverlayRequest, answer: &OverlayAnswer, asked: &OverlayRequest) -> bool {
    use OverlayTask::{Admit, Steps};
    let is_within_limits = match (&recorded.task, &asked.task) {
        (Steps { reply_bytes: recorded_bytes, .. }, Steps { reply_bytes, .. }) => {
            reply_bytes <= recorded_bytes
                || reply_bytes + answer.payload_bytes() <= SMALL_REPLIES_BYTES
        }
        (
            Admit { reply: admitted, expected_growth: growth, credit: given, .. },
            Admit { reply, expected_growth, credit, .. },
        ) => {
            let has_memory = asked.elsewhere.bytes <= recorded.elsewhere.bytes
                || asked.elsewhere.bytes + answer.allocated <= ORDINARY_MEMORY_BYTES_MAX;
            let has_room = match given {
                _ if answer.result.is_err() => given == credit && expected_growth == growth,
                None if matches!(answer.result, Ok(TaskResult::Short)) => credit.is_none(),
                None => credit.is_none_or(|credit| credit == RoomCredit::NONE),
                Some(_) => given == credit && expected_growth >= growth,
            };
            has_memory && has_room && can_replace(reply.as_deref(), admitted.as_deref())
        }
        _ => true,
    };
    is_within_limits && recorded.start == asked.start && is_same_task(&recorded.task, &asked.task)
}

/// An overlay admits a reply by its size. A large one has another budget than a small one.
fn can_replace(reply: Option<&AnchoredReply>, admitted: Option<&AnchoredReply>) -> bool {
    let (Some(reply), Some(admitted)) = (reply, admitted) else { return reply == admitted };
    let [bytes, admitted_bytes] = [reply, admitted].map(|of| of.reply.payload_bytes());
    (reply.id, reply.anchor, reply.is_pop) == (admitted.id, admitted.anchor, admitted.is_pop)
        && reply.slots == admitted.slots
        && bytes <= admitted_bytes
        && is_large(reply.id.origin, bytes) == is_large(reply.id.origin, admitted_bytes)
}

/// Compares all but limits and replies.
fn is_same_task(first: &OverlayTask, second: &OverlayTask) -> bool {
    use OverlayTask::{Admit, AdvanceClock, Balance, Open, OwnedSlots, Scan, Steps};
    match (first, second) {
        (Open { slot, id }, Open { slot: other_slot, id: other_id }) => {
            (slot, id) == (other_slot, other_id)
        }
        (Steps { transaction, .. }, Steps { transaction: other, .. }) => transaction == other,
        (Admit { drains, .. }, Admit { drains: other, .. }) => drains == other,
        (AdvanceClock(time_us), AdvanceClock(other_us)) => time_us == other_us,
        (Scan(scan), Scan(other)) => scan == other,
        (OwnedSlots, OwnedSlots) | (Balance, Balance) => true,
        _ => false,
    }
}

/// Only guesses rest on it.
fn fingerprint(task: &OverlayTask, turn: TurnId) -> Option<u64> {
    let of_turn = |kind| Some(fold(&[turn.number, kind]));
    let mut out = BytesMut::new();
    match task {
        OverlayTask::Open { .. } => return of_turn(0),
        OverlayTask::Admit { credit: None, .. } => return of_turn(1),
        OverlayTask::Balance => return of_turn(2),
        OverlayTask::Admit { .. } => return of_turn(3),
        OverlayTask::Steps { transaction, .. } => {
            out.reserve(MESSAGE_BYTES);
            transaction.watches.iter().for_each(|watch| watch.encode(&mut out));
            transaction.steps.iter().for_each(|step| step.encode(&mut out));
        }
        _ => return None,
    }
    Some(xxh3_64(&out))
}
