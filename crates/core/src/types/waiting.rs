//! The messages between the node of a blocked client and the leader of its keys. None of them is logged.

use bytes::Bytes;

use super::ids::Version;

/// The type of value that a blocking command waits for. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Awaited {
    List = 0,
    SortedSet = 1,
    Stream = 2,
    /// The entries of a stream that one consumer group has not delivered.
    ConsumerGroup = 3,
    /// A free lock counts as one element. Needs `Level::LOCK_WAITS`.
    Lock = 4,
}

impl Awaited {
    /// Whether a waiter takes elements from only one of its keys.
    pub fn pops_one_key(self) -> bool {
        matches!(self, Awaited::List | Awaited::SortedSet)
    }
}

/// The names in an `XREADGROUP`. Invariant: each has at most `SHORT_KEY_BYTES_MAX` bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupReader {
    pub group: Bytes,
    pub consumer: Bytes,
    /// With `CLAIM`, the consumer also waits for pending entries that are idle so long.
    pub min_idle_ms: Option<u64>,
}

/// The key of a lock, as its leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LockState {
    Free,
    Held {
        owner: Bytes,
        token: Version,
        ttl_ms: u64,
    },
    /// The key holds a value.
    OtherKind,
}

/// One key of a waiter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedKey {
    /// The key in its stored form.
    pub key: Bytes,
    /// The most elements that the waiter pops. For a stream, the entry id after which it reads.
    pub wanted: u128,
}

/// Queues a waiter for some keys of one shard, or renews its places.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitCheck {
    /// Unique at the sender.
    pub waiter: u64,
    /// Time since the command began. A new leader restores the order of waiters from it.
    pub age_us: u64,
    pub awaited: Awaited,
    /// Invariant: set exactly for `Awaited::ConsumerGroup`.
    pub reader: Option<GroupReader>,
    /// The owner for which the waiter wants a lock. Invariant: set exactly for `Awaited::Lock`.
    pub lock_owner: Option<Bytes>,
    /// Invariant: 1 to `CALL_KEYS_MAX`.
    pub keys: Vec<WantedKey>,
    pub mode: CheckMode,
}

/// The round trips that a waiter can do without. Invariant: the default for streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CheckMode {
    pub barrier: CheckBarrier,
    /// The waiter wants its turn when a push is queued. It pops without a check, and waits on if it finds nothing.
    pub wakes_early: bool,
}

/// When a check for a pop reads linearizably. INV-1: an element needs no barrier, because its pop is logged. An empty key
/// needs one if the reply relies on it. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum CheckBarrier {
    #[default]
    IfFirstIsEmpty = 0,
    /// The shard has all keys of the waiter, so the pop itself chooses among them.
    IfAllAreEmpty = 1,
    /// The waiter only looks for the key that woke it.
    Never = 2,
}

impl CheckBarrier {
    /// `available` is the result of a stale read of the check's keys.
    pub fn is_needed(self, available: &[Option<u128>]) -> bool {
        let is_empty = |count: &Option<u128>| count.unwrap_or(0) == 0;
        match self {
            CheckBarrier::IfFirstIsEmpty => available.first().is_none_or(is_empty),
            CheckBarrier::IfAllAreEmpty => available.iter().all(is_empty),
            CheckBarrier::Never => false,
        }
    }
}

/// The leader's answer for one key of a [`WaitCheck`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyReadiness {
    /// The number of elements, or the id of a stream's last entry; 0 if there is none. `None` for another type, or
    /// without the consumer group.
    pub available: Option<u128>,
    /// Older waiters leave something for this one.
    pub has_turn: bool,
    /// The group lacks the consumer, or has not seen it recently.
    pub is_unseen: bool,
    /// The token under which another owner holds the awaited lock.
    pub holder: Option<Version>,
}

/// A hint about one waiter. If it is lost, the waiter's next check or its expiry has the same effect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum WaitNotice {
    /// To the leader: the waiter gives up its places.
    Leave = 0,
    /// From the leader: a key has something for the waiter, or a push is queued (`CheckMode::wakes_early`).
    Turn = 1,
    /// From a node that no longer serves one of the waiter's keys.
    CheckAgain = 2,
    /// From the leader: a key expired during the wait, before its elements were popped.
    Missed = 3,
}

/// Keeps the places that a waiter's last check has taken at one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WaitRenewal {
    pub waiter: u64,
    /// The number of distinct keys in that check. Invariant: at most `CALL_KEYS_MAX`.
    pub keys: usize,
    pub succession: Option<Succession>,
}

/// A waiter takes over the places of one that has ended, and ranks by its own age.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Succession {
    pub predecessor: u64,
    /// See `WaitCheck::age_us`.
    pub age_us: u64,
}

/// The leader's answer to a [`WaitRenewal`]. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum RenewalVerdict {
    /// A linearizable read has found nothing for the waiter.
    Empty = 0,
    /// A key has elements. The waiter gets a notice if they reach it.
    Queued = 1,
    /// The waiter must send a check.
    Lapsed = 2,
}
