//! An operation on one shard, and its answer. The same types are used by the front ends, the service, the frames
//! between nodes and the group. The group combines many writes into one log entry, a [`Batch`], which
//! `codec::log_record` encodes.

use super::commands::{Command, FillAnswer, GetOrFill, OperationKind, Query};
use super::error::{Error, Reason};
use super::idempotency::IdempotencyKey;
use super::ids::Version;
use super::reply::{Answer, Reply};

/// One operation of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardOp {
    /// Goes through the log. The service assigns its request id.
    Write(Write),
    /// Changes nothing.
    Read { query: Query, consistency: Consistency },
    /// Read a key, or get a token to fill it (`Command::Fill`). May block until another caller's fill ends.
    GetOrFill(GetOrFill),
}

/// The result of a [`ShardOp`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardAnswer {
    /// A caller never sees `Reply::Refused`: `into_result` turns refusals into errors.
    Written(Reply),
    Read {
        answer: Answer,
        /// The state that was read; has no log id for a read inside a transaction.
        freshness: Freshness,
    },
    Fill(Box<FillAnswer>),
}

impl From<Command> for ShardOp {
    fn from(command: Command) -> Self {
        ShardOp::Write(command.into())
    }
}

impl ShardOp {
    /// The kind of operation, for metrics and spans.
    pub fn kind(&self) -> OperationKind {
        match self {
            ShardOp::Write(write) => write.command.kind(),
            ShardOp::Read { query, .. } => query.kind(),
            ShardOp::GetOrFill(ask) if ask.is_release() => OperationKind::ReleaseFill,
            ShardOp::GetOrFill(_) => OperationKind::GetOrFill,
        }
    }

    /// Bytes of keys and value.
    pub fn payload_bytes(&self) -> usize {
        match self {
            ShardOp::Write(write) => write.command.payload_bytes(),
            ShardOp::Read { query, .. } => query.payload_bytes(),
            ShardOp::GetOrFill(ask) => ask.key.len(),
        }
    }

    /// The consistency of a read; `None` for a write. Only operations with the same result here may fail together: a
    /// failed write may have been applied, a failed read never (INV-5).
    pub fn consistency(&self) -> Option<Consistency> {
        match self {
            ShardOp::Write(_) => None,
            ShardOp::Read { consistency, .. } => Some(*consistency),
            ShardOp::GetOrFill(_) => Some(Consistency::Linearizable),
        }
    }
}

impl From<Reply> for ShardAnswer {
    /// A reply within a transaction, as the answer of its step.
    fn from(reply: Reply) -> Self {
        match reply {
            Reply::Read(answer) => {
                ShardAnswer::Read { answer: *answer, freshness: Freshness::default() }
            }
            reply => ShardAnswer::Written(reply),
        }
    }
}

impl ShardAnswer {
    /// Turns a refusal by the shard into an error.
    ///
    /// # Errors
    /// The shard's refusal. The operation was not applied, unless the reason is `SessionExpired`.
    pub fn into_result(self) -> Result<Self, Error> {
        match self {
            ShardAnswer::Written(Reply::Refused(refusal)) => Err(refusal.into()),
            ShardAnswer::Read { answer: Answer::WrongKind, .. } => Err(Reason::WrongKind.into()),
            ShardAnswer::Read { answer: Answer::Deferred | Answer::Cold, .. } => {
                Err(Reason::ScriptNotRun.into())
            }
            ShardAnswer::Read { answer: Answer::NotOwner(epoch), .. } => {
                Err(Reason::NotOwner { epoch }.into())
            }
            answer => Ok(answer),
        }
    }

    /// The error for an answer that does not match its operation, which is a bug.
    pub fn mismatch() -> Error {
        Reason::Internal { detail: "the answer of another operation".to_owned() }.into()
    }

    /// Copies keys and values into their own allocations: a slice of a peer's frame keeps the whole frame alive.
    pub fn detach(&mut self) {
        match self {
            ShardAnswer::Written(reply) => reply.detach(usize::MAX),
            ShardAnswer::Read { answer, .. } => answer.detach(),
            ShardAnswer::Fill(fill_answer) => match fill_answer.as_mut() {
                FillAnswer::Hit(found)
                | FillAnswer::Stale { found, .. }
                | FillAnswer::Fill { found: Some(found), .. } => found.detach(),
                FillAnswer::Fill { found: None, .. } | FillAnswer::Busy | FillAnswer::Released => {}
            },
        }
    }

    /// Bytes of values and keys.
    pub fn payload_bytes(&self) -> usize {
        match self {
            ShardAnswer::Written(reply) => reply.payload_bytes(),
            ShardAnswer::Read { answer, .. } => answer.payload_bytes(),
            ShardAnswer::Fill(fill_answer) => fill_answer.payload_bytes(),
        }
    }
}

/// Log id and age of the state that a read saw.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Freshness {
    /// Term of the applied log id.
    pub term: u64,
    /// Index of the applied log id.
    pub index: u64,
    /// Upper bound of the age in milliseconds; 0 for linearizable reads.
    pub age_ms: u64,
    /// Version of the state: every applied write has at most this version, every later write a higher one. It stands in
    /// for the version of an absent key (`Watch::since`). 0 if unknown.
    pub version: Version,
}

/// Consistency of a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Consistency {
    /// Sees every write acknowledged before the read. Served as `Quorum` or `Lease`, according to
    /// `cluster.linearizable_reads`.
    #[default]
    Linearizable,
    /// Linearizable, confirmed by a majority after the read began.
    Quorum,
    /// Linearizable by the leader's lease, as long as no clock runs 25 % faster than another and no machine is paused
    /// together with its clocks.
    Lease,
    /// Any replica not older than this many milliseconds.
    Bounded {
        /// Largest age accepted.
        staleness_ms_max: u64,
    },
    /// Any replica.
    Stale,
    /// Reads as `Quorum` does, but the eviction policy does not learn of the read (`CLIENT NO-TOUCH`).
    NoTouch,
    /// The leader's applied state, without a barrier, so a deposed leader may answer. For `WATCH`, whose `EXEC` checks
    /// the versions in the log.
    Unconfirmed,
}

impl Consistency {
    /// Whether any replica may answer; else only the leader.
    pub fn any_replica(self) -> bool {
        matches!(self, Consistency::Bounded { .. } | Consistency::Stale)
    }
}

/// One operation that goes through the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// Present when the operation may be retried: the first reply is remembered (INV-6).
    pub request_id: Option<IdempotencyKey>,
    pub command: Command,
}

impl From<Command> for Write {
    fn from(command: Command) -> Self {
        Write { request_id: None, command }
    }
}

/// Positions that these writes take in a batch. Each position may assign a version, so a batch has at most
/// `BATCH_WRITES_MAX`.
pub fn positions(writes: &[Write]) -> usize {
    writes.iter().map(|write| write.command.positions()).sum()
}

/// One Raft entry of a shard's group: many operations under one stamp.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    /// The leader's log time, milliseconds: the machine's becomes `max(last, stamp_ms)`.
    pub stamp_ms: u64,
    pub clock: ClockUpdate,
    /// Recency hints: 4-byte hashes of keys that were read (see `shard::keyspace`).
    pub touches: Vec<u32>,
    /// Operations, applied in order.
    pub writes: Vec<Write>,
}

/// Clock information in a log entry besides its stamp (docs/adr/0005-log-time.md). Usually empty.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClockUpdate {
    /// No majority knows how much time passed before this entry. The wall offset becomes unknown, unless
    /// `wall_offset_ms` sets it.
    pub wall_offset_unknown: bool,
    /// Wall time minus log time from this entry on, milliseconds.
    pub wall_offset_ms: Option<i64>,
    /// Log time up to which replicas measured elapsed time, milliseconds. The rest, up to the stamp, comes from wall
    /// clocks alone, so locks are extended by that much.
    pub counted_ms: Option<u64>,
}
