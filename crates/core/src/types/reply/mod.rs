//! The results of writes ([`Reply`]) and reads ([`Answer`]).
//!
//! The reply of a call or a script is a RESP value (`resp_value.rs`), whose elements may share one buffer
//! (`flat_reply.rs`). `packed_resp.rs` holds such a value as bytes. `reply_record.rs` encodes results for snapshots and
//! peers.

pub mod flat_reply;
pub mod packed_resp;
pub mod postponed;
pub mod reply_record;
pub mod resp_value;
pub mod undo;

use bytes::Bytes;

use self::packed_resp::PackedResp;
use self::postponed::Postponed;
use self::undo::UndoCause;
use super::LimitSetting;
use super::batch_commit::{CommitVote, ShardMask};
use super::commands::fields::{Value, ValueKind};
use super::commands::{HeldLock, StopCause};
use super::deadline::Deadline;
use super::error::resource::Resource;
use super::error::{Error, Reason};
use super::ids::{RoutingEpoch, Slot, Version};
use super::key_type::CollectionMeta;
use super::level::Level;
use super::limits::{FIELD_WORK, POP_REPLIES_BYTES_MAX};
use super::validate::invalid;

/// The result of one `Write`, decided at apply. Sessions remember it, so it has an encoding (`reply_record`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reply {
    /// The write took effect.
    Set {
        /// Version the key has now.
        version: Version,
        /// The key was absent.
        created: bool,
    },
    /// The key was present and is gone.
    Deleted {
        /// The version that the key had.
        version: Version,
    },
    /// Delete found no such key.
    NotFound,
    /// A condition did not hold; nothing changed.
    ConditionFailed {
        /// Version the key has, `None` if it is absent.
        current: Option<Version>,
    },
    /// Log time advanced, or a limit changed.
    Done,
    /// Refused at apply; nothing changed.
    Refused(Refusal),
    /// `GetSet` took effect.
    Swapped {
        /// Version the key has now.
        version: Version,
        /// The previous value, `None` if the key was absent.
        old: Option<Box<Found>>,
    },
    /// The condition of `GetSet` or `GetDelete` did not hold; nothing changed.
    NotSwapped {
        /// The current value, `None` if the key is absent.
        current: Option<Box<Found>>,
    },
    /// The key was deleted; carries its last value.
    DeletedWithValue(Box<Found>),
    /// `GetExpire` took effect; carries the value with its new time to live.
    ExpiresWithValue(Box<Found>),
    /// `Expire` took effect and did not delete the key.
    Expires {
        /// Version the key has now.
        version: Version,
        deadline: Deadline,
    },
    /// `Increment` took effect.
    Integer {
        /// Version the key has now.
        version: Version,
        /// The sum.
        value: i64,
    },
    /// `IncrementFloat` took effect.
    Float {
        /// Version the key has now.
        version: Version,
        /// The sum, as it is stored.
        text: Box<str>,
    },
    /// `Append` or `SetRange` took effect.
    Length {
        /// Version the key has now.
        version: Version,
        /// Bytes the value has now.
        value_bytes: u64,
    },
    /// A transaction was applied: one reply for each step, `Read` for reads.
    Transaction(Vec<Reply>),
    /// A watch failed; nothing changed.
    Aborted {
        /// Index of the watch that failed.
        watch: u32,
        /// Version the key has, `None` if it is absent.
        current: Option<Version>,
    },
    /// A step of a `TransactionMode::AllOrNothing` failed; nothing changed. Level 6.
    Undone {
        /// Index of the first step that failed.
        step: u32,
        cause: UndoCause,
    },
    /// What a read inside a transaction found.
    Read(Box<Answer>),
    /// The caller holds the lock.
    Locked {
        /// The fencing token: the version of the key.
        token: Version,
        deadline: Deadline,
    },
    /// Another owner holds the lock; nothing changed.
    LockHeld {
        /// The holder's token.
        token: Version,
        /// Milliseconds until the lock expires, by log time.
        ttl_ms: u64,
    },
    /// The caller does not hold the lock; nothing changed.
    NotHeld {
        /// The holder's token, `None` if the lock is free.
        current: Option<Version>,
    },
    /// The reply of a call or a script, which may be a Redis error.
    Resp(PackedResp),
    /// The participant's vote after a record of a cross-shard batch. Level 3.
    Vote(Box<CommitVote>),
    /// The remembered reply of a cross-shard request. Only a batch with these shards may return it. Level 3.
    Spanning { shards: ShardMask, reply: Box<Reply> },
}

/// Size charged for each reply in a transaction. A constant, so that it is the same on every platform.
pub(crate) const STEP_REPLY_BYTES: usize = 32;
// Sessions remember millions of replies, so large variants are boxed.
const _: () = assert!(size_of::<Reply>() <= STEP_REPLY_BYTES);

impl Reply {
    /// Bytes of values, in addition to the size of the enum.
    pub fn payload_bytes(&self) -> usize {
        let of = |found: &Found| found.value.data.len();
        match self {
            Reply::Swapped { old: found, .. } | Reply::NotSwapped { current: found } => {
                found.as_deref().map_or(0, of)
            }
            Reply::DeletedWithValue(found) | Reply::ExpiresWithValue(found) => of(found),
            Reply::Float { text, .. } => text.len(),
            Reply::Transaction(replies) => {
                replies.iter().map(|reply| STEP_REPLY_BYTES + reply.payload_bytes()).sum()
            }
            Reply::Read(answer) => answer.payload_bytes(),
            Reply::Resp(packed) => packed.heap_bytes(),
            Reply::Spanning { reply, .. } => reply.payload_bytes(),
            Reply::Set { .. }
            | Reply::Deleted { .. }
            | Reply::NotFound
            | Reply::ConditionFailed { .. }
            | Reply::Done
            | Reply::Vote(_)
            | Reply::Refused(_)
            | Reply::Expires { .. }
            | Reply::Integer { .. }
            | Reply::Length { .. }
            | Reply::Aborted { .. }
            | Reply::Undone { .. }
            | Reply::Locked { .. }
            | Reply::LockHeld { .. }
            | Reply::NotHeld { .. } => 0,
        }
    }
}

impl Reply {
    /// Copies values shorter than `below` bytes into their own allocations, so that a remembered reply keeps no other
    /// buffer alive.
    pub fn detach(&mut self, below: usize) {
        let detach = |found: &mut Found| {
            if found.value.data.len() < below {
                found.detach();
            }
        };
        match self {
            Reply::Swapped { old: Some(found), .. }
            | Reply::NotSwapped { current: Some(found) }
            | Reply::DeletedWithValue(found)
            | Reply::ExpiresWithValue(found) => detach(found),
            Reply::Read(answer) => {
                if let Answer::Value(Some(found)) = answer.as_mut() {
                    detach(found);
                }
            }
            Reply::Transaction(replies) => replies.iter_mut().for_each(|reply| reply.detach(below)),
            Reply::Spanning { reply, .. } => reply.detach(below),
            _ => {}
        }
    }
}

/// Why a write was refused at apply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// This group does not own the slot under its epoch.
    NotOwner {
        /// Epoch the group knows.
        epoch: RoutingEpoch,
    },
    /// The cache entry is larger than the group can hold.
    TooLarge {
        /// Logical bytes of the entry.
        bytes: u64,
        bytes_max: u64,
    },
    /// The session's first reply to this request id has been forgotten; the outcome is `Unknown`.
    SessionExpired,
    /// The value is not a 64-bit integer.
    NotInteger,
    /// The sum does not fit a 64-bit integer.
    Overflow,
    /// The value or the increment is not a decimal number.
    NotFloat,
    /// The sum is infinite, or too large to be written out.
    NotFinite,
    /// This step would take the transaction's replies over their limit.
    ReplyTooLarge {
        /// Bytes of values, including this step's.
        bytes: u64,
        bytes_max: u64,
    },
    /// The key holds another kind than the command takes: a string, a collection or a lock.
    WrongKind,
    /// The group has reached its limit on the number or the bytes of locks.
    Locks { limit: u64 },
    /// The key has changed since the fill token was issued.
    OutdatedToken,
    /// The expiry is a wall time, and the group does not know the wall time.
    NoWallTime,
    /// The command belongs to a level that the group has not reached.
    LevelTooLow { needed: Level, level: Level },
    /// The transaction would touch too many bytes of large values; no step was applied.
    TooMuchWork {
        /// Bytes it would touch.
        bytes: u64,
        bytes_max: u64,
    },
    /// The script or cross-shard request has had no effect, and must run again.
    Postponed(Postponed),
    /// The script used a key of another shard.
    ForeignKey { slot: u16 },
    /// The script met a limit, or was killed.
    ScriptStopped { cause: StopCause, limit: u64 },
    /// The write does not fit beside the keys that the eviction policy protects.
    OutOfMemory,
    /// The log entry has reached its limit of work. The call must be sent again.
    EntryFull,
    /// The reply of this pop could not be kept until it is acknowledged.
    PopRepliesFull,
    /// The shard belongs to a follower cluster.
    ReadOnly { source_addrs: Box<str> },
    /// The write exceeds the budget of an ordinary entry. The leader proposes it again in a long one. Level 3.
    NeedsLong,
    /// A large reply could not be kept until it is acknowledged. Level 3.
    LargeRepliesFull { bytes_max: u64 },
    /// The write must wait for the prepared cross-shard batch. Level 3.
    SlotLocked,
    /// The request would copy more than this between shards. Level 3.
    ValuesTooLarge { bytes_max: u64 },
    /// The request id was used for another operation. Level 6.
    RequestIdReused,
    /// The group could not remember a further id for as long as it promises. Level 6.
    RequestIdsFull { limit: u64 },
}

impl Refusal {
    /// Whether the request met its limit on work or on replies, which its steps share.
    pub fn is_over_budget(&self) -> bool {
        matches!(self, Refusal::ReplyTooLarge { .. } | Refusal::TooMuchWork { .. })
    }

    /// True if the same write, under the same request id, may be applied later.
    pub fn is_transient(&self) -> bool {
        match self {
            Refusal::NotOwner { .. }
            | Refusal::Locks { .. }
            | Refusal::RequestIdsFull { .. }
            | Refusal::NoWallTime
            | Refusal::OutOfMemory
            | Refusal::EntryFull
            | Refusal::NeedsLong
            | Refusal::SlotLocked
            | Refusal::PopRepliesFull
            | Refusal::LargeRepliesFull { .. }
            | Refusal::ReadOnly { .. }
            | Refusal::Postponed(_)
            | Refusal::ForeignKey { .. }
            | Refusal::LevelTooLow { .. } => true,
            Refusal::TooLarge { .. }
            | Refusal::SessionExpired
            | Refusal::RequestIdReused
            | Refusal::NotInteger
            | Refusal::Overflow
            | Refusal::NotFloat
            | Refusal::NotFinite
            | Refusal::ReplyTooLarge { .. }
            | Refusal::WrongKind
            | Refusal::OutdatedToken
            | Refusal::ValuesTooLarge { .. }
            | Refusal::ScriptStopped { .. }
            | Refusal::TooMuchWork { .. } => false,
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotOwner { epoch } => Reason::NotOwner { epoch },
            Refusal::TooLarge { bytes, bytes_max } => Reason::TooLarge { bytes, bytes_max },
            Refusal::SessionExpired => Reason::SessionExpired,
            Refusal::RequestIdReused => return invalid("request_id", "was used for another operation; this one was not applied"),
            Refusal::RequestIdsFull { limit } => return Error::exhausted(Resource::RequestIds, limit as usize),
            Refusal::NotInteger => Reason::NotInteger,
            Refusal::Overflow => Reason::Overflow,
            Refusal::NotFloat => Reason::NotFloat,
            Refusal::NotFinite => Reason::NotFinite,
            Refusal::ReplyTooLarge { bytes, bytes_max } => {
                Reason::ReplyTooLarge { bytes, bytes_max }
            }
            Refusal::WrongKind => Reason::WrongKind,
            Refusal::Locks { limit } => Reason::ResourceExhausted { what: Resource::Locks, limit },
            Refusal::OutdatedToken => Reason::OutdatedToken,
            Refusal::NoWallTime => Reason::NoWallTime,
            Refusal::PopRepliesFull => return Error::exhausted(Resource::PopReplies, POP_REPLIES_BYTES_MAX),
            Refusal::LargeRepliesFull { bytes_max } => return Error::exhausted(Resource::LargeReplies, bytes_max as usize),
            Refusal::ReadOnly { source_addrs } => Reason::ReadOnly { source_addrs: source_addrs.into() },
            Refusal::OutOfMemory => Reason::OutOfMemory,
            Refusal::Postponed(Postponed::Coordinator) => Reason::ForeignKey { slot: Slot(0) },
            Refusal::Postponed(_) | Refusal::EntryFull | Refusal::NeedsLong => Reason::ScriptNotRun,
            Refusal::SlotLocked => Reason::ScriptNotRun,
            Refusal::ForeignKey { slot } => Reason::ForeignKey { slot: Slot(slot) },
            Refusal::ScriptStopped { cause, limit } => Reason::ScriptStopped { cause, detail: cause.describe(limit) },
            Refusal::LevelTooLow { needed, level } => Reason::LevelTooLow { needed, level },
            Refusal::ValuesTooLarge { bytes_max } => {
                let problem = format!(
                    "more than {bytes_max} bytes would be copied between shards (limits.request_max); give the keys one {{hash tag}}"
                );
                return invalid(FIELD_WORK, problem).exceeding(LimitSetting::Request);
            }
            Refusal::TooMuchWork { bytes, bytes_max } => {
                let problem = format!(
                    "the operations touch {bytes} bytes of them; at most {bytes_max} are allowed at once (limits.request_max)"
                );
                return invalid(FIELD_WORK, problem).exceeding(LimitSetting::Request);
            }
        }
        .into()
    }
}

/// What a read found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The value for `Get`, or its part for `GetRange`; `None` if the key is absent.
    Value(Option<Found>),
    /// The key's metadata for `Inspect`; `None` if the key is absent.
    Meta(Option<Meta>),
    /// The keys that a `Scan` found.
    Keys(Keys),
    /// The page for `ListLocks`.
    Locks(Vec<HeldLock>),
    /// The number of keys for `Size`, the log index for `LastChange`, or the seconds for `IdleTime`.
    Size(u64),
    /// The key of a `Get` or a `GetRange` is a lock or a collection.
    WrongKind,
    /// For any query: the group does not serve the slots, according to the routing table of this epoch.
    NotOwner(RoutingEpoch),
    /// The reply of a `Call`, which may be a Redis error, and whether any of its keys exists.
    Resp(PackedResp, bool),
    /// The `Call` must be sent again: the reads before it have used up the work limit.
    Deferred,
    /// Between nodes: the value is on the disk, so the query must be sent again in a frame that may wait.
    Cold,
}

impl Answer {
    /// Bytes of values and keys.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Answer::Value(Some(found)) => found.value.data.len(),
            Answer::Keys(keys) => keys.payload_bytes(),
            Answer::Locks(locks) => {
                let bytes = |lock: &HeldLock| lock.key.len() + lock.owner.len();
                locks.iter().map(bytes).sum::<usize>() + locks.len() * HeldLock::OVERHEAD_BYTES
            }
            Answer::Resp(packed, _) => packed.heap_bytes(),
            Answer::Value(None)
            | Answer::Meta(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::Deferred
            | Answer::Cold
            | Answer::NotOwner(_) => 0,
        }
    }

    /// Copies keys and values into their own allocations, so that they keep no other buffer alive.
    pub fn detach(&mut self) {
        match self {
            Answer::Value(Some(found)) => found.detach(),
            Answer::Keys(keys) => {
                let mut all = Bytes::from(keys.keys.concat());
                for key in &mut keys.keys {
                    *key = all.split_to(key.len());
                }
            }
            Answer::Locks(locks) => {
                for lock in locks {
                    lock.key = Bytes::copy_from_slice(&lock.key);
                    lock.owner = Bytes::copy_from_slice(&lock.owner);
                }
            }
            Answer::Value(None)
            | Answer::Meta(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::Deferred
            | Answer::Cold
            | Answer::Resp(..)
            | Answer::NotOwner(_) => {}
        }
    }

    /// The value; `None` if the key is absent or the query returns no value.
    pub fn into_found(self) -> Option<Found> {
        match self {
            Answer::Value(found) => found,
            Answer::Meta(_)
            | Answer::Keys(_)
            | Answer::Locks(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::Deferred
            | Answer::Cold
            | Answer::Resp(..)
            | Answer::NotOwner(_) => None,
        }
    }

    /// Whether the key was present; `None` if the query has no key.
    pub fn hit(&self) -> Option<bool> {
        match self {
            Answer::Value(found) => Some(found.is_some()),
            Answer::Meta(meta) => Some(meta.is_some()),
            Answer::Resp(_, is_hit) => Some(*is_hit),
            Answer::Keys(_)
            | Answer::Locks(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::Deferred
            | Answer::Cold
            | Answer::NotOwner(_) => None,
        }
    }
}

/// A value with its version and time to live.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    pub value: Value,
    pub version: Version,
    /// Milliseconds until the key expires, by log time; `None` if never.
    pub ttl_ms: Option<u64>,
}

impl Found {
    /// Copies the value into its own allocation, so that it keeps no other buffer alive.
    pub fn detach(&mut self) {
        self.value.data = Bytes::copy_from_slice(&self.value.data);
    }
}

/// The metadata of a cache entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Meta {
    pub version: Version,
    /// Bytes of the value; the logical size of a collection.
    pub value_bytes: u64,
    /// How many of these compression saves.
    pub saved_bytes: u32,
    pub kind: ValueKind,
    /// Milliseconds until the key expires, by log time; `None` if never.
    pub ttl_ms: Option<u64>,
    pub deadline: Deadline,
    /// Its logarithmic count of uses, under an LFU policy.
    pub frequency: Option<u8>,
    /// `None` for a string or a lock.
    pub collection: Option<CollectionMeta>,
}

impl Keys {
    pub fn payload_bytes(&self) -> usize {
        self.keys.iter().map(Bytes::len).sum()
    }
}

/// Keys that a scan found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Keys {
    /// In the order of their positions.
    pub keys: Vec<Bytes>,
    /// The position of each key.
    pub positions: Vec<u32>,
    /// Position at which to resume; `None` if the scan has reached its last position.
    pub next: Option<u32>,
}
