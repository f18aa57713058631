//! A client's operation as every front end builds it, and its response.

use std::ops::Range;

use bytes::Bytes;

use super::commands::{ScriptUser, TransactionMode, level_of, mark_transaction};
use super::{
    Command, Consistency, Database, Error, KeyScope, Level, OperationKind, Query, Reply,
    ShardAnswer, ShardOp, SlotSet, Transaction, TransactionStep, Watch,
};

/// A client's operation: on one shard, or split by the service into several.
#[derive(Clone, Debug)]
pub enum Operation {
    /// On one key or one slot.
    Shard(ShardOp),
    Multi(Multi),
    Scan(ScanRequest),
    /// Lists all matching keys, as one `Response::Scanned`.
    Keys(Box<KeysRequest>),
    /// Counts the live keys.
    Size {
        scope: KeyScope,
        consistency: Consistency,
    },
    /// Removes keys.
    Flush {
        /// `None` for all databases.
        database: Option<Database>,
        /// `None` for all slots.
        slots: Option<SlotSet>,
    },
    /// End the busy scripts of all shards: `Reply::Done`, or `Reply::NotFound` if there was none.
    KillScripts,
}

/// When a request on several shards takes effect at one point in time (INV-9).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ShardSpan {
    /// A cluster client: a request that cannot be split by shard is refused.
    Never,
    /// If it cannot be split by shard.
    #[default]
    Needed,
    /// Also a flush, and a count or a list of all keys. The commands of a pipeline take effect in their order.
    Whole,
}

/// Several operations as one request.
#[derive(Clone, Debug, Default)]
pub struct Multi {
    pub steps: Vec<TransactionStep>,
    pub kind: MultiKind,
    /// Consistency of the reads that need no log entry: those of a pipeline on shards that it does not write to, and those
    /// of a transaction that only reads. The service never lets a follower answer the latter.
    pub consistency: Consistency,
}

/// How the steps of a [`Multi`] belong together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MultiKind {
    /// The steps are split by shard, and the shards run concurrently. A shard's steps run in order. They are one log entry
    /// if they include a write and stay within `TRANSACTION_WORK_BYTES_MAX`. Each step has its own result.
    Pipeline {
        /// The steps of each command that has several, such as `MSET`, ascending. A request that exceeds a limit is halved
        /// between commands.
        command_ranges: Vec<Range<usize>>,
    },
    /// The steps are atomic: see `types::Transaction`. For keys of several shards, see [`ShardSpan`].
    Transaction {
        /// Keys that must be unchanged.
        watches: Vec<Watch>,
        /// Invariant: it `is_atomic`.
        mode: TransactionMode,
    },
    /// Atomic items that run in order: see `Transaction::item_lengths`. The results are those of a prefix of the steps, and
    /// then a `PrefixEnd`.
    Sequence {
        /// Invariant: not empty.
        item_lengths: Vec<usize>,
    },
}

impl MultiKind {
    /// The kind of an atomic batch.
    pub fn all_or_nothing(watches: Vec<Watch>) -> Self {
        MultiKind::Transaction { watches, mode: TransactionMode::AllOrNothing }
    }
}

impl Default for MultiKind {
    fn default() -> Self {
        MultiKind::Pipeline { command_ranges: Vec::new() }
    }
}

impl Multi {
    pub fn transaction(watches: Vec<Watch>, steps: Vec<TransactionStep>) -> Self {
        let kind = MultiKind::Transaction { watches, mode: TransactionMode::Atomic };
        Multi { steps, kind, ..Multi::default() }
    }

    /// Whether a step that fails undoes the others.
    pub fn is_all_or_nothing(&self) -> bool {
        matches!(self.kind, MultiKind::Transaction { mode: TransactionMode::AllOrNothing, .. })
    }

    /// Lets each step of a transaction fail alone.
    pub fn forgo_undo(&mut self) {
        if let MultiKind::Transaction { mode, .. } = &mut self.kind {
            *mode = TransactionMode::Atomic;
        }
    }

    pub fn sequence(steps: Vec<TransactionStep>, item_lengths: Vec<usize>) -> Self {
        Multi { steps, kind: MultiKind::Sequence { item_lengths }, ..Multi::default() }
    }

    /// Whether the service may split the request. Otherwise it takes effect at one point in time.
    #[inline]
    pub fn is_pipeline(&self) -> bool {
        matches!(self.kind, MultiKind::Pipeline { .. })
    }

    #[inline]
    pub fn watches(&self) -> &[Watch] {
        match &self.kind {
            MultiKind::Transaction { watches, .. } => watches,
            MultiKind::Pipeline { .. } | MultiKind::Sequence { .. } => &[],
        }
    }

    /// All steps as one write.
    pub fn into_transaction(self) -> Transaction {
        match self.kind {
            MultiKind::Pipeline { .. } => Transaction::new(Vec::new(), self.steps),
            MultiKind::Transaction { watches, mode } => {
                Transaction { mode, ..Transaction::new(watches, self.steps) }
            }
            MultiKind::Sequence { item_lengths } => {
                Transaction { item_lengths, ..Transaction::new(Vec::new(), self.steps) }
            }
        }
    }

    fn is_sequence_of_scripts(&self) -> bool {
        let mut writes = self.steps.iter().filter_map(TransactionStep::write);
        matches!(self.kind, MultiKind::Sequence { .. }) && writes.any(Command::has_script)
    }
}

/// One page of a scan over the keys of a database. See docs/adr/0010-listings.md.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    pub scope: KeyScope,
    /// 0 to start, then the cursor of the previous response.
    pub cursor: u64,
    /// Keys to look at in a shard, 1..=`limits.scan_keys_max`: a hint of how many to answer.
    pub count: u32,
    /// Glob pattern that keys must match.
    pub pattern: Option<Bytes>,
    /// The type that keys must have.
    pub key_type: Option<super::KeyType>,
    pub consistency: Consistency,
}

/// All keys that match a pattern.
#[derive(Clone, Debug)]
pub struct KeysRequest {
    pub scope: KeyScope,
    /// Glob pattern; `None` for all keys.
    pub pattern: Option<Bytes>,
    pub consistency: Consistency,
    /// The value of `resp.keys_size_max`.
    pub bytes_max: usize,
    /// Only the keys that this user may read are listed, and count towards the limit. `None` for all keys.
    pub user: Option<ScriptUser>,
}

impl From<ShardOp> for Operation {
    fn from(operation: ShardOp) -> Self {
        Operation::Shard(operation)
    }
}

impl From<Command> for Operation {
    fn from(command: Command) -> Self {
        Operation::Shard(command.into())
    }
}

impl Operation {
    pub fn read(query: Query, consistency: Consistency) -> Self {
        Operation::Shard(ShardOp::Read { query, consistency })
    }

    /// Removes all keys of a database.
    pub fn flush(database: Database) -> Self {
        Operation::Flush { database: Some(database), slots: None }
    }

    /// The label for metrics and spans.
    pub fn kind(&self) -> OperationKind {
        match self {
            Operation::Shard(operation) => operation.kind(),
            Operation::Multi(multi) if multi.is_sequence_of_scripts() => OperationKind::Script,
            Operation::Multi(multi) if multi.is_pipeline() => OperationKind::Multi,
            Operation::Multi(_) => OperationKind::Transaction,
            Operation::Scan(_) | Operation::Keys(_) => OperationKind::Scan,
            Operation::Size { .. } => OperationKind::Size,
            Operation::Flush { .. } => OperationKind::Flush,
            Operation::KillScripts => OperationKind::KillScript,
        }
    }

    /// The first key that the caller named, as it is stored.
    #[inline]
    pub fn first_key(&self) -> Option<&Bytes> {
        match self {
            Operation::Shard(ShardOp::Write(super::Write {
                command: Command::Script(script),
                ..
            })) if script.is_keyless => None,
            Operation::Shard(ShardOp::Write(write)) => write.command.key(),
            Operation::Shard(ShardOp::Read { query, .. }) => query.key(),
            Operation::Shard(ShardOp::GetOrFill(ask)) => Some(&ask.key),
            Operation::Multi(multi) => multi.steps.first().and_then(TransactionStep::key),
            Operation::Scan(_)
            | Operation::Keys(_)
            | Operation::Size { .. }
            | Operation::Flush { .. }
            | Operation::KillScripts => None,
        }
    }

    /// How many operations this counts as in admission.
    pub fn weight(&self) -> usize {
        match self {
            Operation::Multi(multi) => multi.steps.len().max(1),
            _ => 1,
        }
    }

    /// The lowest cluster level that has the operation.
    pub fn level(&self) -> Level {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.level(),
            Operation::Shard(ShardOp::Read { query, .. }) => query.level(),
            Operation::Multi(Multi { kind: MultiKind::Sequence { .. }, .. }) => Level::SEQUENCES,
            Operation::Multi(multi) => level_of(multi.watches(), &multi.steps),
            Operation::Shard(ShardOp::GetOrFill(ask)) => ask.level(),
            Operation::Scan(ScanRequest { scope, .. }) | Operation::Size { scope, .. } => {
                scope.database.level()
            }
            Operation::Keys(keys) => keys.scope.database.level(),
            Operation::Flush { database, .. } => database.map_or(Level::ONE, Database::level),
            Operation::KillScripts => Level::TWO,
        }
    }

    /// Marks the strings that a client's transaction keeps.
    #[inline]
    pub fn mark_kept(&mut self) {
        if let Operation::Multi(Multi {
            steps, kind: MultiKind::Transaction { watches, .. }, ..
        }) = self
        {
            mark_transaction(steps, !watches.is_empty());
        }
    }

    /// Whether a write `Command::is_marked`.
    pub fn has_marks(&self) -> bool {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.is_marked(),
            Operation::Multi(multi) => {
                multi.steps.iter().filter_map(TransactionStep::write).any(Command::is_marked)
            }
            _ => false,
        }
    }

    /// Removes the marks of its writes, for a cluster without `Level::KEPT_KEYS`.
    #[cold]
    pub fn unmark(&mut self) {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.unmark(),
            Operation::Multi(multi) => {
                for step in &mut multi.steps {
                    if let TransactionStep::Write(command) = step {
                        command.unmark();
                    }
                }
            }
            _ => {}
        }
    }

    /// Whether the operation may increase memory use.
    pub fn may_increase_size(&self) -> bool {
        match self {
            Operation::Shard(ShardOp::Write(write)) => write.command.may_increase_size(),
            Operation::Multi(multi) => multi.steps.iter().any(TransactionStep::may_increase_size),
            Operation::Shard(_)
            | Operation::Scan(_)
            | Operation::Keys(_)
            | Operation::Size { .. }
            | Operation::Flush { .. }
            | Operation::KillScripts => false,
        }
    }

    /// Bytes of keys and values.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Operation::Shard(operation) => operation.payload_bytes(),
            Operation::Multi(multi) => {
                let watched = multi.watches().iter().map(Watch::payload_bytes);
                watched.chain(multi.steps.iter().map(TransactionStep::payload_bytes)).sum()
            }
            Operation::Scan(scan) => scan.pattern.as_ref().map_or(0, Bytes::len),
            Operation::Keys(keys) => keys.pattern.as_ref().map_or(0, Bytes::len),
            Operation::Size { .. } | Operation::Flush { .. } | Operation::KillScripts => 0,
        }
    }
}

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// The result of a single-shard operation, a flush (`Reply::Done`), or an atomic request that had no effect
    /// (`Reply::Aborted`, `Reply::Undone`).
    Shard(ShardAnswer),
    /// One result for each step, in order.
    Multi(Vec<Result<ShardAnswer, Error>>),
    Scanned {
        /// The next cursor; 0 at the end.
        cursor: u64,
        /// Keys found. A key may be found again when slots have moved between two calls.
        keys: Vec<Bytes>,
    },
    /// Keys alive in all shards.
    Size(u64),
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        Response::Shard(ShardAnswer::Written(reply))
    }
}

impl Response {
    /// Total bytes of keys and values.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Response::Shard(answer) => answer.payload_bytes(),
            Response::Multi(all) => all.iter().flatten().map(ShardAnswer::payload_bytes).sum(),
            Response::Scanned { keys, .. } => keys.iter().map(Bytes::len).sum(),
            Response::Size(_) => 0,
        }
    }

    /// Unwraps a single-shard answer.
    ///
    /// # Errors
    /// `Internal` for any other kind of response.
    pub fn into_shard(self) -> Result<ShardAnswer, Error> {
        match self {
            Response::Shard(answer) => Ok(answer),
            Response::Multi(_) | Response::Scanned { .. } | Response::Size(_) => {
                Err(ShardAnswer::mismatch())
            }
        }
    }
}
