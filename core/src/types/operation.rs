//! One operation of one shard, and its answer: the same from the front end that builds it, through the
//! service and the frames between nodes, to the group that serves it. There many writes become one log
//! entry, a batch; its encoding is in `codec::log_record`.

use super::commands::{Command, FillAnswer, GetOrFill, OperationKind, Query};
use super::error::{Error, Reason};
use super::idempotency::IdempotencyKey;
use super::ids::Version;
use super::reply::{Answer, Reply};

/// One operation of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardOp {
    /// Goes through the log. Its request id is given by the service.
    Write(Write),
    /// Changes nothing.
    Read {
        /// What to read.
        query: Query,
        /// How fresh.
        consistency: Consistency,
    },
    /// Read a key, or get the right to fill it (`Command::Fill`). May be answered late.
    GetOrFill(GetOrFill),
}

/// What it answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShardAnswer {
    /// Of a write. Never `Reply::Refused` to a caller: refusals become errors (`into_result`).
    Written(Reply),
    /// Of a read.
    Read {
        /// What was found.
        answer: Answer,
        /// What state it shows; no log id for a read among writes.
        freshness: Freshness,
    },
    /// Of `GetOrFill`.
    Fill(Box<FillAnswer>),
}

impl From<Command> for ShardOp {
    fn from(command: Command) -> Self {
        ShardOp::Write(command.into())
    }
}

impl ShardOp {
    /// Which operation it is, for metrics and spans.
    pub fn kind(&self) -> OperationKind {
        match self {
            ShardOp::Write(write) => write.command.kind(),
            ShardOp::Read { query, .. } => query.kind(),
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

    /// How fresh its answer must be; `None` for a write. Operations of one freshness may fail together:
    /// a failure leaves a write perhaps applied, and a read never (INV-5).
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
    /// The answer for the caller; what the shard refused is an error.
    ///
    /// # Errors
    /// As the shard refused it: surely not applied, but for `SessionExpired`.
    pub fn into_result(self) -> Result<Self, Error> {
        match self {
            ShardAnswer::Written(Reply::Refused(refusal)) => Err(refusal.into()),
            ShardAnswer::Read { answer: Answer::WrongKind, .. } => Err(Reason::WrongKind.into()),
            ShardAnswer::Read { answer: Answer::NotOwner(epoch), .. } => {
                Err(Reason::NotOwner { epoch }.into())
            }
            answer => Ok(answer),
        }
    }

    /// For who asked for one thing and got the answer of another: a fault of this program.
    pub fn mismatch() -> Error {
        Reason::Internal { detail: "the answer of another operation".to_owned() }.into()
    }

    /// Gives what is in it allocations of its own: values in a frame of a peer keep all of it alive.
    pub fn detach(&mut self) {
        match self {
            ShardAnswer::Written(reply) => reply.detach(usize::MAX),
            ShardAnswer::Read { answer, .. } => answer.detach(),
            ShardAnswer::Fill(fill_answer) => match fill_answer.as_mut() {
                FillAnswer::Hit(found)
                | FillAnswer::Stale { found, .. }
                | FillAnswer::Fill { found: Some(found), .. } => found.detach(),
                FillAnswer::Fill { found: None, .. } | FillAnswer::Busy => {}
            },
        }
    }

    /// Bytes of values and keys in it.
    pub fn payload_bytes(&self) -> usize {
        match self {
            ShardAnswer::Written(reply) => reply.payload_bytes(),
            ShardAnswer::Read { answer, .. } => answer.payload_bytes(),
            ShardAnswer::Fill(fill_answer) => fill_answer.payload_bytes(),
        }
    }
}

/// Log id and age of what a read shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Freshness {
    /// Term of the applied log id.
    pub term: u64,
    /// Index of the applied log id.
    pub index: u64,
    /// Upper bound of the age in milliseconds; 0 for linearizable reads.
    pub age_ms: u64,
    /// Version of the state: that of every write in it is at most this, of every later one above. What
    /// is absent in it has no version of its own (`Watch::since`). 0 if it is not known.
    pub version: Version,
}

/// Consistency of a read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Consistency {
    /// Every write acknowledged before the read, as the cluster makes sure of it: `Quorum` or `Lease`
    /// (`cluster.linearizable_reads`).
    #[default]
    Linearizable,
    /// The same, confirmed by a majority that was asked after the read had begun.
    Quorum,
    /// The same by the leader's lease: as long as no clock runs a quarter faster than another, and no machine is
    /// paused with its clocks.
    Lease,
    /// Any replica not older than this many milliseconds.
    Bounded {
        /// Largest age accepted.
        staleness_ms_max: u64,
    },
    /// Any replica.
    Stale,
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
    /// What to do.
    pub command: Command,
}

impl From<Command> for Write {
    /// Without an id: it must not be sent twice.
    fn from(command: Command) -> Self {
        Write { request_id: None, command }
    }
}

/// Positions that writes take together: at most `BATCH_WRITES_MAX` in one batch, because each
/// gives a version.
pub fn positions(writes: &[Write]) -> usize {
    writes.iter().map(|write| write.command.positions()).sum()
}

/// One Raft entry of a shard's group: many operations under one stamp.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Batch {
    /// The leader's log time, milliseconds: the machine's becomes `max(last, stamp_ms)`.
    pub stamp_ms: u64,
    /// What else it says of time.
    pub clock: ClockUpdate,
    /// Recency hints: 4-byte hashes of keys that were read (see `core::keyspace`).
    pub touches: Vec<u32>,
    /// Operations, applied in order.
    pub writes: Vec<Write>,
}

/// What an entry says of time besides its stamp (docs/adr/0005-log-time.md). Mostly nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ClockUpdate {
    /// No majority knows how much time passed before this entry: what log time is on the wall is not
    /// known any more, unless `wall_offset_ms` says it.
    pub wall_offset_unknown: bool,
    /// Wall time less log time from here on, milliseconds.
    pub wall_offset_ms: Option<i64>,
    /// Log time up to which replicas counted, milliseconds. What lies between it and the stamp comes from
    /// wall clocks alone, so locks are held for that much longer.
    pub counted_ms: Option<u64>,
}
