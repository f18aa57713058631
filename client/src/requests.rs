//! Options of operations.

use std::time::Duration;

use bytes::Bytes;

use crate::pb;

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Consistency {
    /// Sees every write that was acknowledged before the call. Works as `Quorum`, or as `Lease` if the node has
    /// turned lease reads on.
    #[default]
    Linearizable,
    /// Linearizable: a majority of the replicas confirms the leader for this read.
    Quorum,
    /// Linearizable by the leader's lease, without a round trip. Correct as long as no clock runs 25% faster than
    /// another, and no machine is paused together with its clocks.
    Lease,
    /// Reads from any replica whose state is at most this old.
    Bounded(Duration),
    /// Reads from any replica, however stale.
    Stale,
}

impl Consistency {
    /// Whether any replica may answer.
    pub(super) fn any(self) -> bool {
        matches!(self, Consistency::Bounded(_) | Consistency::Stale)
    }
}

/// Options of a get.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GetOptions {
    /// How fresh the read must be.
    pub consistency: Consistency,
}

/// The condition of a write, checked when it is applied. An expired key is absent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Only {
    /// No condition.
    #[default]
    Always,
    /// The key is absent.
    IfAbsent,
    /// The key exists.
    IfPresent,
    /// The key has this version (compare-and-set).
    IfVersion(u64),
    /// The key exists and has exactly this value.
    IfValue(Bytes),
    /// The key is absent, or its value has other bytes.
    IfNotValue(Bytes),
}

impl Only {
    pub(super) fn message(self) -> Option<pb::Condition> {
        use pb::condition::Kind;
        let kind = match self {
            Only::Always => return None,
            Only::IfAbsent => Kind::IfAbsent(true),
            Only::IfPresent => Kind::IfPresent(true),
            Only::IfVersion(version) => Kind::IfVersion(version),
            Only::IfValue(value) => Kind::IfValueBytes(value),
            Only::IfNotValue(value) => Kind::IfNotValueBytes(value),
        };
        Some(pb::Condition { kind: Some(kind) })
    }
}

/// When a value expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Expiry {
    /// Never, unless the nodes have a `cache.default_ttl`.
    #[default]
    Never,
    /// This long after the write is applied; the nodes count in milliseconds, rounded up.
    After(Duration),
    /// At this time, milliseconds since the Unix epoch.
    AtMs(u64),
    /// Keeps the key's current expiry.
    Keep,
}

/// Options of a set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SetOptions {
    /// The condition of the write.
    pub only: Only,
    /// When the value expires.
    pub expiry: Expiry,
}

/// Options of a delete.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteOptions {
    /// The condition of the delete.
    pub only: Only,
}

/// When a key expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ends {
    /// This long after the write is applied; the nodes count in milliseconds, rounded up.
    After(Duration),
    /// At this time, milliseconds since the Unix epoch.
    AtMs(u64),
}

/// A condition on a key's current expiry. No expiry counts as later than any time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum When {
    /// No condition.
    #[default]
    Always,
    /// The key has no expiry.
    IfNone,
    /// The key has an expiry.
    IfSome,
    /// The new expiry is later than the current one.
    IfLater,
    /// The new expiry is earlier than the current one.
    IfEarlier,
    /// The key has an expiry, and the new one is earlier.
    IfSomeAndEarlier,
}

/// Options of an expire.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExpireOptions {
    /// The condition on the current expiry.
    pub when: When,
    /// Whether to return the value.
    pub return_value: bool,
}

/// Options of a get-or-fill.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct GetOrFillOptions {
    /// How long to wait for another caller's fill, at most a minute; zero does not wait. The operation's deadline also
    /// ends the wait.
    pub wait: Duration,
    /// Whether to accept a stale value while another caller fills the key.
    pub stale_ok: bool,
    /// How early a fresh value may be refreshed, in multiples of the time it took to compute: 1 suits most uses, 0 is
    /// never, at most 100.
    pub beta: f32,
    /// How long this caller needs to load the value: other callers get no token for that long. At most an hour. `None`
    /// means the node's `raft.fills.token_ttl`.
    pub token_ttl: Option<Duration>,
}

impl Default for GetOrFillOptions {
    fn default() -> Self {
        GetOrFillOptions { wait: Duration::ZERO, stale_ok: false, beta: 1.0, token_ttl: None }
    }
}

/// Options of a fill.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FillOptions {
    /// When the value expires; never, if none is given.
    pub ends: Option<Ends>,
    /// Soft TTL. After it, one caller is asked to refresh the value, and the others may get the stale value until it
    /// expires. `None` means never stale.
    pub soft: Option<Duration>,
    /// How long the value took to compute; early refreshes use it.
    pub cost: Duration,
}

/// Options of a scan.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanOptions {
    /// Glob that keys must match (`*`, `?`, `[a-z]`); every key, if none is given.
    pub pattern: Option<Bytes>,
    /// Keys to look at in a shard for one page, at most 4096; 0 leaves it to the node (10).
    pub count: u32,
    /// How fresh the scan must be.
    pub consistency: Consistency,
}
