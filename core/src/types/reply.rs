//! What an operation answers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::commands::fields::{Value, ValueKind};
use super::deadline::Deadline;
use super::error::{Error, Reason};
use super::ids::{RoutingEpoch, Version};
use super::limits::{FIELD_WORK, WHAT_LOCKS};

/// Answer to one `Write`, as decided at apply. Remembered by sessions, so it is encodable.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
        /// Version it had.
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
        /// What it was before, `None` if it was absent.
        old: Option<Box<Found>>,
    },
    /// The condition of `GetSet` or `GetDelete` did not hold; nothing changed.
    NotSwapped {
        /// What the key is, `None` if it is absent.
        current: Option<Box<Found>>,
    },
    /// The key was present and is gone; this it was.
    Taken(Box<Found>),
    /// `GetExpire` took effect; this the key is now.
    Got(Box<Found>),
    /// `Expire` took effect and the key lives.
    Expires {
        /// Version the key has now.
        version: Version,
        /// When it ends.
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
        /// The sum, as the value has it.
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
    /// A watched key is not as it was; nothing changed.
    Aborted {
        /// Which of the watches, from 0.
        watch: u32,
        /// Version the key has, `None` if it is absent.
        current: Option<Version>,
    },
    /// What a read inside a transaction found.
    Read(Box<Answer>),
    /// The lock is the caller's.
    Locked {
        /// Its fencing token: the version of the key.
        token: Version,
        /// When it ends.
        deadline: Deadline,
    },
    /// Somebody else has the lock; nothing changed.
    LockHeld {
        /// The token of who has it.
        token: Version,
        /// Milliseconds until it ends, by log time.
        ttl_ms: u64,
    },
    /// The caller does not have the lock (any more); nothing changed.
    NotHeld {
        /// The token of who has it, `None` if nobody does.
        current: Option<Version>,
    },
}

/// Bytes a reply counts for among those of a transaction: the same on every machine.
const STEP_REPLY_BYTES: usize = 32;
// Remembered by the million: what is large is boxed.
const _: () = assert!(size_of::<Reply>() <= STEP_REPLY_BYTES);

impl Reply {
    /// Bytes of values in it: what it takes beyond its own size.
    pub fn payload_bytes(&self) -> usize {
        let of = |found: &Found| found.value.data.len();
        match self {
            Reply::Swapped { old: found, .. } | Reply::NotSwapped { current: found } => {
                found.as_deref().map_or(0, of)
            }
            Reply::Taken(found) | Reply::Got(found) => of(found),
            Reply::Float { text, .. } => text.len(),
            Reply::Transaction(replies) => {
                replies.iter().map(|reply| STEP_REPLY_BYTES + reply.payload_bytes()).sum()
            }
            Reply::Read(answer) => answer.payload_bytes(),
            Reply::Set { .. }
            | Reply::Deleted { .. }
            | Reply::NotFound
            | Reply::ConditionFailed { .. }
            | Reply::Done
            | Reply::Refused(_)
            | Reply::Expires { .. }
            | Reply::Integer { .. }
            | Reply::Length { .. }
            | Reply::Aborted { .. }
            | Reply::Locked { .. }
            | Reply::LockHeld { .. }
            | Reply::NotHeld { .. } => 0,
        }
    }
}

impl Reply {
    /// Gives values shorter than `below` bytes an allocation of their own, so that a remembered reply
    /// keeps nothing else alive.
    pub fn detach(&mut self, below: usize) {
        let detach = |found: &mut Found| {
            if found.value.data.len() < below {
                found.detach();
            }
        };
        match self {
            Reply::Swapped { old: Some(found), .. }
            | Reply::NotSwapped { current: Some(found) }
            | Reply::Taken(found)
            | Reply::Got(found) => detach(found),
            Reply::Read(answer) => {
                if let Answer::Value(Some(found)) = answer.as_mut() {
                    detach(found);
                }
            }
            Reply::Transaction(replies) => replies.iter_mut().for_each(|reply| reply.detach(below)),
            _ => {}
        }
    }
}

/// Why a write was refused at apply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
        /// The limit.
        bytes_max: u64,
    },
    /// The session's first reply to this request id has been forgotten; the outcome is `Unknown`.
    SessionExpired,
    /// The value is not a whole number of 64 bits.
    NotInteger,
    /// The sum is no whole number of 64 bits.
    Overflow,
    /// The value, or what to add, is not a decimal number.
    NotFloat,
    /// The sum is infinite, or too large to be written out.
    NotFinite,
    /// With this step the replies of the transaction would be larger than they may be.
    ReplyTooLarge {
        /// Bytes of values with it.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
    /// The key is a lock where a value was meant, or the other way round.
    WrongKind,
    /// The group holds as many locks, or bytes of locks, as it may.
    Locks {
        /// The limit.
        limit: u64,
    },
    /// Something happened to the key since the token of the fill was given.
    OutdatedToken,
    /// An end was given as a time of day, and the group does not know it.
    NoWallTime,
    /// The transaction touches more of large values than one may; nothing of it was done.
    TooMuchWork {
        /// Bytes it would touch.
        bytes: u64,
        /// The limit.
        bytes_max: u64,
    },
}

impl Refusal {
    /// True if the same write, under the same request id, may be applied later.
    pub fn may_pass_later(&self) -> bool {
        match self {
            Refusal::NotOwner { .. } | Refusal::Locks { .. } | Refusal::NoWallTime => true,
            Refusal::TooLarge { .. }
            | Refusal::SessionExpired
            | Refusal::NotInteger
            | Refusal::Overflow
            | Refusal::NotFloat
            | Refusal::NotFinite
            | Refusal::ReplyTooLarge { .. }
            | Refusal::WrongKind
            | Refusal::OutdatedToken
            | Refusal::TooMuchWork { .. } => false,
        }
    }
}

impl From<Refusal> for Error {
    /// What the caller sees of it.
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotOwner { epoch } => Reason::NotOwner { epoch },
            Refusal::TooLarge { bytes, bytes_max } => Reason::TooLarge { bytes, bytes_max },
            Refusal::SessionExpired => Reason::SessionExpired,
            Refusal::NotInteger => Reason::NotInteger,
            Refusal::Overflow => Reason::Overflow,
            Refusal::NotFloat => Reason::NotFloat,
            Refusal::NotFinite => Reason::NotFinite,
            Refusal::ReplyTooLarge { bytes, bytes_max } => {
                Reason::ReplyTooLarge { bytes, bytes_max }
            }
            Refusal::WrongKind => Reason::WrongKind,
            Refusal::Locks { limit } => Reason::ResourceExhausted { what: WHAT_LOCKS, limit },
            Refusal::OutdatedToken => Reason::OutdatedToken,
            Refusal::NoWallTime => Reason::NoWallTime,
            Refusal::TooMuchWork { bytes, bytes_max } => Reason::InvalidArgument {
                field: FIELD_WORK,
                problem: format!(
                    "the operations touch {bytes} bytes of them; at most {bytes_max} are allowed at once"
                ),
            },
        }
        .into()
    }
}

/// What a read found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Answer {
    /// Of `Get` and `GetRange`: the value (or its part), `None` if the key is absent.
    Value(Option<Found>),
    /// Of `Inspect`, `None` if the key is absent.
    Meta(Option<Meta>),
    /// Of `Scan`.
    Keys(Keys),
    /// Of `Size`.
    Size(u64),
    /// Of `Get` and `GetRange`: the key is a lock.
    WrongKind,
    /// Of any: the group does not serve the slots, as the routing table of this epoch says.
    NotOwner(RoutingEpoch),
}

impl Answer {
    /// Bytes of values and keys in it.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Answer::Value(Some(found)) => found.value.data.len(),
            Answer::Keys(keys) => keys.payload_bytes(),
            Answer::Value(None)
            | Answer::Meta(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::NotOwner(_) => 0,
        }
    }

    /// Gives what is in it an allocation of its own, so that it keeps nothing else alive.
    pub fn detach(&mut self) {
        match self {
            Answer::Value(Some(found)) => found.detach(),
            Answer::Keys(keys) => {
                let mut all = Bytes::from(keys.keys.concat());
                for key in &mut keys.keys {
                    *key = all.split_to(key.len());
                }
            }
            Answer::Value(None)
            | Answer::Meta(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::NotOwner(_) => {}
        }
    }

    /// The value found; `None` if there is none or something else was asked.
    pub fn into_found(self) -> Option<Found> {
        match self {
            Answer::Value(found) => found,
            Answer::Meta(_)
            | Answer::Keys(_)
            | Answer::Size(_)
            | Answer::WrongKind
            | Answer::NotOwner(_) => None,
        }
    }

    /// Whether the key was there; `None` if it was not about a key.
    pub fn hit(&self) -> Option<bool> {
        match self {
            Answer::Value(found) => Some(found.is_some()),
            Answer::Meta(meta) => Some(meta.is_some()),
            Answer::Keys(_) | Answer::Size(_) | Answer::WrongKind | Answer::NotOwner(_) => None,
        }
    }
}

/// A value and what belongs to it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Found {
    /// The value.
    pub value: Value,
    /// Its version.
    pub version: Version,
    /// Milliseconds until it ends, by log time; `None` if never.
    pub ttl_ms: Option<u64>,
}

impl Found {
    /// Gives the value an allocation of its own, so that it keeps nothing else alive.
    pub fn detach(&mut self) {
        self.value.data = Bytes::copy_from_slice(&self.value.data);
    }
}

/// All of a cache entry but its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Meta {
    /// Its version.
    pub version: Version,
    /// Bytes of the value.
    pub value_bytes: u64,
    /// How the value was given.
    pub kind: ValueKind,
    /// Milliseconds until it ends, by log time; `None` if never.
    pub ttl_ms: Option<u64>,
    /// When it ends.
    pub deadline: Deadline,
}

impl Keys {
    /// Bytes of the keys.
    pub fn payload_bytes(&self) -> usize {
        self.keys.iter().map(Bytes::len).sum()
    }
}

/// Keys that a scan found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Keys {
    /// In the order of their positions.
    pub keys: Vec<Bytes>,
    /// The position of each.
    pub positions: Vec<u32>,
    /// Position at which to go on; `None` if the walk has come to its last position.
    pub next: Option<u32>,
}
