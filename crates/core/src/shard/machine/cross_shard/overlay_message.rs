//! What the coordinator asks of a held shard's overlay, and the answers.

use bytes::Bytes;

use super::operand::KeyOperand;
use super::room_balance::RoomBalance;
use crate::redis::command_table;
use crate::shard::machine::budgets::request_memory::MemoryElsewhere;
use crate::shard::machine::scripts::keys::ShardRules;
use crate::shard::script_clock::ScriptClock;
use crate::types::commands::{
    AnchoredReply, PrepareBody, RoomCredit, ScriptSettings, SwapDatabases, ValueOrigin,
};
use crate::types::limits::{BATCH_BYTES_MAX, BATCH_WRITES_MAX};
use crate::types::{
    Database, Postponed, Refusal, Reply, Scan, Slot, SlotSet, Transaction, TransactionStep,
};

/// One message to an overlay. A repeated or overtaken one is refused.
#[derive(Clone, Debug)]
pub struct OverlayRequest {
    /// Counts the runs of the batch. Each has a new overlay.
    pub(super) run: u64,
    /// Counts the run's messages to this shard, from 0.
    pub(super) sequence: u64,
    /// Set in a request's first message to this shard.
    pub(super) start: Option<RequestStart>,
    /// Bytes that the request may have written to this shard so far. `Admit` returns them.
    pub(super) written_bytes: u64,
    pub(super) elsewhere: MemoryElsewhere,
    pub(super) task: OverlayTask,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RequestStart {
    /// Otherwise the shard's previous request is rolled back.
    pub(super) keeps_previous: bool,
    pub(super) script: Option<Box<ScriptSettings>>,
    pub(super) checks_edits: bool,
    pub(super) seed: u64,
}

#[derive(Clone, Debug)]
pub(super) enum OverlayTask {
    /// Checks that the slot is served, and looks up the request id of a reply that is still empty. Gives `Opened`.
    Open {
        slot: Slot,
        id: Option<Box<AnchoredReply>>,
    },
    /// Checks the watches and runs the steps, after replies of `reply_bytes`.
    Steps {
        transaction: Transaction,
        reply_bytes: usize,
    },
    /// Gives `Operands`. If they `travel` between nodes, trees are copied too.
    Fetch {
        keys: Vec<Bytes>,
        travel: bool,
    },
    /// Fetches the source of a `RENAME` or `COPY`. A large tree gives a patch of the transfer `base`, or `NeedsTransfer`.
    /// Level 4.
    FetchSource {
        key: Bytes,
        travel: bool,
        base: Option<u64>,
    },
    /// Runs a step on own keys and these foreign ones. Stores the own results, and gives `Computed`.
    Compute {
        step: Box<TransactionStep>,
        operands: Vec<KeyOperand>,
        reply_bytes: usize,
    },
    /// Gives `Values`. See `Overlay::look_up`.
    LookUp {
        keys: Vec<Bytes>,
        field: Option<Bytes>,
    },
    /// Gives `Owned`.
    OwnedSlots,
    Scan(Box<Scan>),
    Size(Database),
    /// It cannot be rolled back, so its request is the last of the batch.
    Flush(Option<Database>),
    /// A swap cannot be rolled back, so its request is the last of the batch.
    Swap(SwapDatabases),
    /// Decides whether the request fits the shard. Gives `Admitted`.
    Admit {
        reply: Option<Box<AnchoredReply>>,
        expected_growth: u64,
        drains: bool,
        /// With `None`, a shard that would evict or refuse gives `Short` instead. Level 4, unless it is `RoomCredit::NONE`.
        credit: Option<RoomCredit>,
    },
    /// Gives the `Balance` of the request's `Admit`. Level 4.
    Balance,
    /// Advances the shard's script clock to this time, microseconds. Gives the `Clock` before that. Level 4.
    AdvanceClock(u64),
    /// Runs messages in order, whatever their numbers. Gives a `Series`. Level 4. Invariant: none of them is a series.
    Series(Vec<OverlayRequest>),
}

/// The answer to an [`OverlayRequest`].
#[derive(Clone, Debug)]
pub struct OverlayAnswer {
    pub(super) result: Result<TaskResult, Refusal>,
    /// Bytes that the current request has allocated on this overlay.
    pub(super) allocated: usize,
}

#[derive(Clone, Debug)]
pub(super) enum TaskResult {
    /// `remembered` is `None` for a new id.
    Opened {
        rules: ShardRules,
        remembered: Option<Reply>,
    },
    Replied {
        reply: Reply,
        has_popped: bool,
    },
    Operands(Vec<KeyOperand>),
    /// The shard lacks the transferred value that the task needs.
    NeedsTransfer(ValueOrigin),
    /// With the foreign keys that the step changed.
    Computed {
        reply: Reply,
        changed: Vec<KeyOperand>,
    },
    Values(Vec<Option<Bytes>>),
    Owned(SlotSet),
    /// The effects have no slots, only the current request, and the totals of all requests.
    Admitted {
        effects: Box<ShardEffects>,
        is_full: bool,
    },
    Short,
    /// The coordinator adds the quota to the part.
    Balance(Box<RoomBalance>),
    Clock(ScriptClock),
    /// The answers to the first messages. Only the last may be a failure.
    Series(Vec<OverlayAnswer>),
}

/// What a batch does at one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardEffects {
    /// The coordinator adds `after_index` and `beside`.
    pub body: PrepareBody,
    /// Hashes of the keys that were used.
    pub touches: Vec<u32>,
}

impl ShardEffects {
    /// Adds the effects of later requests, whose totals replace these.
    pub(super) fn append(&mut self, ShardEffects { mut body, touches }: ShardEffects) {
        self.touches.extend(touches);
        self.body.requests.append(&mut body.requests);
        self.body.slots.insert_all(&body.slots);
        std::mem::swap(&mut body.requests, &mut self.body.requests);
        std::mem::swap(&mut body.slots, &mut self.body.slots);
        self.body = body;
    }
}

/// The refusal of an overlay that cannot go on in this batch.
pub(super) const BROKEN: Refusal = Refusal::Postponed(Postponed::Broken);

impl OverlayTask {
    /// The size of its steps, or of its reply.
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            OverlayTask::Steps { transaction: Transaction { watches, steps, .. }, .. } => {
                let watches = watches.iter().map(|one| size_of_val(one) + one.payload_bytes());
                let steps = steps.iter().map(|one| size_of_val(one) + one.payload_bytes());
                watches.chain(steps).sum()
            }
            OverlayTask::Open { id: Some(of), .. } | OverlayTask::Admit { reply: Some(of), .. } => {
                of.reply.payload_bytes() + size_of_val(&of.slots[..])
            }
            _ => 0,
        }
    }

    pub(super) fn written_bytes_max(&self) -> u64 {
        match self {
            OverlayTask::Steps { transaction, .. } => {
                let writes = transaction.steps.iter().filter_map(TransactionStep::write);
                writes.map(|write| write.encoded_bytes() as u64).sum()
            }
            OverlayTask::Compute { step, .. } if step.write().is_some() => u64::MAX,
            _ => 0,
        }
    }
}

impl OverlayAnswer {
    /// A refusal that may depend on a guessed limit, or on more than the held state. A lack of room does not.
    pub(super) fn is_failure(&self) -> bool {
        !matches!(
            self.result,
            Ok(_) | Err(Refusal::OutOfMemory | Refusal::Postponed(Postponed::Quota(_)))
        )
    }

    pub(super) fn fills_entry(&self) -> bool {
        matches!(self.result, Ok(TaskResult::Admitted { is_full: true, .. }))
    }

    /// The size of its replies and writes.
    pub(super) fn payload_bytes(&self) -> usize {
        match &self.result {
            Ok(
                TaskResult::Replied { reply, .. }
                | TaskResult::Opened { remembered: Some(reply), .. },
            ) => reply.payload_bytes(),
            Ok(TaskResult::Admitted { effects, .. }) => {
                effects.body.writes().map(|write| write.command.encoded_bytes()).sum()
            }
            Ok(TaskResult::Series(answers)) => answers.iter().map(Self::payload_bytes).sum(),
            _ => 0,
        }
    }

    /// False if it is known to be no larger than an ordinary log entry.
    pub fn may_be_large(&self) -> bool {
        match &self.result {
            Ok(TaskResult::Replied { reply: Reply::Transaction(replies), .. }) => {
                replies.len() > BATCH_WRITES_MAX
                    || replies.iter().map(Reply::payload_bytes).sum::<usize>() > BATCH_BYTES_MAX
            }
            Ok(TaskResult::Series(_)) => self.payload_bytes() > BATCH_BYTES_MAX,
            other => other.is_ok(),
        }
    }
}

impl OverlayRequest {
    /// The sender sets its numbers.
    pub(super) fn series(messages: Vec<Self>) -> Self {
        OverlayRequest {
            run: 0,
            sequence: 0,
            start: None,
            written_bytes: 0,
            elsewhere: MemoryElsewhere::default(),
            task: OverlayTask::Series(messages),
        }
    }

    /// Whether a journal may keep it for later passes. The others are too large or too slow to run again.
    pub(super) fn is_repeatable(&self) -> bool {
        match self.task {
            OverlayTask::Open { .. }
            | OverlayTask::Steps { .. }
            | OverlayTask::OwnedSlots
            | OverlayTask::Scan(_)
            | OverlayTask::Balance
            | OverlayTask::AdvanceClock(_) => true,
            OverlayTask::Admit { .. } => !self.may_be_large(),
            _ => false,
        }
    }

    /// Whether the answer may take longer than an ordinary log entry, even without cold values.
    pub fn is_heavy(&self) -> bool {
        if let OverlayTask::Series(messages) = &self.task {
            return messages.iter().any(Self::is_heavy);
        }
        let is_fast = |id| command_table::row_of(id).is_some_and(|row| row.has_flag("fast"));
        self.may_be_large()
            || matches!(&self.task, OverlayTask::Steps { transaction, .. }
                if transaction.steps.iter().filter_map(TransactionStep::call).any(|call| !is_fast(call.id)))
    }

    /// Whether it may carry or ask for more data than an ordinary log entry has.
    pub fn may_be_large(&self) -> bool {
        match &self.task {
            OverlayTask::Steps { transaction: Transaction { watches, steps, .. }, .. } => {
                watches.len() + steps.len() > BATCH_WRITES_MAX
                    || steps.iter().map(TransactionStep::payload_bytes).sum::<usize>()
                        > BATCH_BYTES_MAX
            }
            OverlayTask::Open { .. }
            | OverlayTask::OwnedSlots
            | OverlayTask::Balance
            | OverlayTask::AdvanceClock(_) => false,
            OverlayTask::Series(messages) => messages.iter().any(Self::may_be_large),
            OverlayTask::Admit { reply, .. } => {
                self.written_bytes > BATCH_BYTES_MAX as u64
                    || reply.as_ref().is_some_and(|of| of.reply.payload_bytes() > BATCH_BYTES_MAX)
            }
            OverlayTask::Fetch { .. }
            | OverlayTask::FetchSource { .. }
            | OverlayTask::Compute { .. }
            | OverlayTask::LookUp { .. }
            | OverlayTask::Scan(_)
            | OverlayTask::Size(_)
            | OverlayTask::Swap(_)
            | OverlayTask::Flush(_) => true,
        }
    }
}
