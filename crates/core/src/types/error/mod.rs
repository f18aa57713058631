//! The one error a caller sees. `make docs` writes `docs/reference/errors.md` from the rows and their comments.
//!
//! A new reason is one row of the `reasons!` table, and the encoding of its fields in `codec::forward_error`.
//!
//! `resource.rs` lists the resources that can run out. `error_text.rs` has the text and the kind of a Redis error
//! reply.

pub(super) mod error_text;
mod methods;
pub(super) mod resource;

use std::time::Duration;

pub use raftcache_common::outcome::Outcome;

use super::LimitSetting;
use super::commands::StopCause;
use super::error::resource::Resource;
use super::ids::{GroupId, NodeId, RoutingEpoch, Slot};
use super::level::Level;

/// Retry hint after a limit refused a request. The queue has moved on by then, and callers refused together do not
/// return within one delay target.
pub const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Why an operation failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Error {
    pub reason: Reason,
    /// How long the caller should wait before a retry.
    pub retry_after: Option<Duration>,
    /// The setting that refused the request, where the reason does not tell it. See `Error::exceeded_limit`.
    pub exceeded: Option<LimitSetting>,
}

/// Redis's text for an argument or a value that is not a 64-bit integer.
pub const NOT_INTEGER: &str = "ERR value is not an integer or out of range";

/// The columns of a reason's row: how callers of each protocol see it.
#[derive(Debug)]
pub struct ReasonInfo {
    pub name: &'static str,
    pub outcome: Outcome,
    pub retryable: bool,
    pub grpc: GrpcCode,
    /// The HTTP status: 500 or 504 if, and only if, the outcome is `Unknown`.
    pub http: u16,
    /// The title of the HTTP problem (RFC 9457).
    pub title: &'static str,
    pub redis: RedisText,
}

/// The gRPC status codes in use, with gRPC's numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GrpcCode {
    /// For a lost answer: `Aborted` would say that nothing happened.
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Internal = 13,
    /// Only if the outcome is `Rejected`, because clients retry it by themselves.
    Unavailable = 14,
    Unauthenticated = 16,
}

/// The error reply that a Redis client gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RedisText {
    /// This error code, then the reason's message. `UNKNOWN` if, and only if, the outcome is `Unknown` (INV-5).
    Prefix(&'static str),
    /// Redis's own reply.
    Exact(&'static str),
}

/// Defines `Reason` and `ReasonTag` from one row a reason: the variant, with an example value for each field, then
/// its wire tag and its `ReasonInfo`.
macro_rules! reasons {
    ($(
        $(#[$($attribute:tt)*])*
        $variant:ident $({ $($(#[$doc:meta])* $field:ident: $type:ty = $example:expr,)* })? => {
            tag: $tag:literal, name: $name:literal, outcome: $outcome:ident, retryable: $retryable:literal,
            grpc: $grpc:ident, http: $http:literal, title: $title:literal,
            redis: $redis:ident($text:expr),
        }
    )*) => {
        /// Why an operation failed. Every variant has one outcome, given by `Reason::outcome`.
        #[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
        pub enum Reason {
            $($(#[$($attribute)*])* $variant $({ $($(#[$doc])* $field: $type,)* })?,)*
        }

        /// A reason's tag between nodes. Add tags, never change one.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub(crate) enum ReasonTag {
            $($variant = $tag,)*
        }

        impl ReasonTag {
            pub(crate) fn from_u8(tag: u8) -> Option<Self> {
                match tag {
                    $($tag => Some(ReasonTag::$variant),)*
                    _ => None,
                }
            }
        }

        impl Reason {
            pub(crate) fn tag(&self) -> ReasonTag {
                match self {
                    $(Reason::$variant { .. } => ReasonTag::$variant,)*
                }
            }

            /// The reason's row of the table.
            pub fn info(&self) -> &'static ReasonInfo {
                match self {
                    $(Reason::$variant { .. } => &ReasonInfo {
                        name: $name,
                        outcome: Outcome::$outcome,
                        retryable: $retryable,
                        grpc: GrpcCode::$grpc,
                        http: $http,
                        title: $title,
                        redis: RedisText::$redis($text),
                    },)*
                }
            }

            /// One of each reason, in the order of the table.
            #[cfg(any(test, feature = "testing"))]
            pub fn examples() -> Vec<Reason> {
                vec![$(Reason::$variant $({ $($field: $example,)* })?,)*]
            }
        }
    };
}

reasons! {
    /// Correct the field that the message names. The message also gives the limit.
    #[error("{field}: {problem}")]
    InvalidArgument {
        field: &'static str = "key",
        /// What is wrong, with the limit.
        problem: String = "is empty".to_owned(),
    } => {
        tag: 1, name: "invalid_argument", outcome: Rejected, retryable: false,
        grpc: InvalidArgument, http: 400, title: "A part of the request is not as it must be",
        redis: Prefix("ERR"),
    }

    /// The node could not forward the request. Retry, preferably on the leader that the error names.
    #[error("not the leader of {group}{}", leader.map(|l| format!("; try {l}")).unwrap_or_default())]
    NotLeader {
        group: GroupId = GroupId(4),
        /// Node that leads, if known.
        leader: Option<NodeId> = Some(NodeId(2)),
    } => {
        tag: 2, name: "not_leader", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The node does not lead the shard",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// The slot has migrated, the node's routing table is out of date, or a follower cluster
    /// [is copying the slot](docs/operate/follower.md#copy-again). Retry.
    #[error("slot is not served here under routing epoch {epoch}: it is moving, a transaction locks it, or a follower is copying it")]
    NotOwner {
        /// The routing epoch of the node that replied.
        epoch: RoutingEpoch = RoutingEpoch(4),
    } => {
        tag: 3, name: "not_owner", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The slot has moved",
        redis: Prefix("TRYAGAIN"),
    }

    /// The named node does not have its assigned replica. It is starting, or its disk was replaced or emptied. Retry
    /// with backoff.
    #[error(
        "{node} {}",
        if *lost {
            "has lost its replica of the shard with the logs on its disk; another takes its place"
        } else {
            "does not run its replica of the shard yet"
        }
    )]
    NoReplica {
        node: NodeId = NodeId(2),
        /// The replica's logs are gone for good: the disk was replaced, emptied or damaged.
        lost: bool = true,
    } => {
        tag: 27, name: "no_replica", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The node has no replica of the shard",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// No leader was elected or reached before the deadline. Retry with backoff.
    #[error("{group} has no leader within the deadline")]
    NoLeader {
        group: GroupId = GroupId(4),
    } => {
        tag: 4, name: "no_leader", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The shard has no leader",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// No majority of the shard has replied for `raft.election_max` plus 500 ms. The node returns this error at once.
    /// Start the stopped nodes. Retry with backoff or on another node.
    #[error("no quorum: no majority of the replicas of {group} was heard of for {silent_ms} ms")]
    NoQuorum {
        group: GroupId = GroupId(4),
        /// Time since a quorum was last in contact.
        silent_ms: u64 = 2_000,
    } => {
        tag: 25, name: "no_quorum", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "No majority of the shard's replicas can be reached",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// The cluster has not formed, still raises its level after an upgrade, or the node has just stalled. Wait for `/ready`.
    #[error("the node is not ready; raftcache health says why")]
    NotReady => {
        tag: 5, name: "not_ready", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The node is not ready",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// The node reached the limit that the message names, or a queue is too slow. Wait for `retry-after-ms`, then
    /// retry. Some messages mean a [full disk](docs/reference/errors.md#recognize-disk-errors). Redis clients mostly wait.
    #[error("{what} is at its limit of {limit}")]
    ResourceExhausted {
        what: Resource = Resource::GroupQueue,
        limit: u64 = 7,
    } => {
        tag: 6, name: "resource_exhausted", outcome: Rejected, retryable: true,
        grpc: ResourceExhausted, http: 429, title: "A limit was met",
        redis: Prefix("TRYAGAIN"),
    }

    /// The node is stopping. Use another node.
    #[error("the node is stopping")]
    Stopping => {
        tag: 7, name: "stopping", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The node is stopping",
        redis: Prefix("TRYAGAIN"),
    }

    /// The deadline passed while the request was queued. Use a longer deadline or send fewer requests.
    #[error("deadline passed before the operation was proposed")]
    DeadlineBeforePropose => {
        tag: 8, name: "deadline_before_propose", outcome: Rejected, retryable: false,
        // Not 503: no other node could do better without time, and a proxy would count it against this one.
        grpc: DeadlineExceeded, http: 408, title: "The time given had passed before anything was done",
        redis: Prefix("TRYAGAIN"),
    }

    /// The deadline passed after the write was proposed. Retry with the same idempotency key or request id, or read the key.
    #[error("deadline passed; the operation may have been applied")]
    DeadlineAfterPropose => {
        tag: 9, name: "deadline_after_propose", outcome: Unknown, retryable: true,
        grpc: DeadlineExceeded, http: 504, title: "The time given has passed; it may have been applied",
        redis: Prefix("UNKNOWN"),
    }

    /// The leader changed or the connection broke. Retry with the same idempotency key or request id, or read the key.
    #[error("leadership or connection lost; the operation may have been applied ({detail})")]
    Lost {
        detail: String = "seen".to_owned(),
    } => {
        tag: 10, name: "lost", outcome: Unknown, retryable: true,
        grpc: Unknown, http: 504, title: "The answer was lost; it may have been applied",
        redis: Prefix("UNKNOWN"),
    }

    /// The read did not complete. Retry.
    #[error("read not served: {detail}")]
    ReadFailed {
        detail: String = "seen".to_owned(),
    } => {
        tag: 11, name: "read_failed", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The read was not served",
        redis: Prefix("TRYAGAIN"),
    }

    /// The replica is older than your bound, or its age is unknown. The age is unknown for about 2 s after a start, and
    /// after 10 s without a leader. Use another node, a larger bound or `LINEARIZABLE`.
    #[error("the replica is {} old, {staleness_ms_max} ms are allowed", age(*age_ms))]
    TooStale {
        /// Age of the replica; `u64::MAX` if it had too little contact with a leader to know.
        age_ms: u64 = 9,
        staleness_ms_max: u64 = 5,
    } => {
        tag: 12, name: "too_stale", outcome: Rejected, retryable: true,
        grpc: FailedPrecondition, http: 503, title: "No replica here is as fresh as asked",
        redis: Prefix("TRYAGAIN"),
    }

    /// The shard may have [forgotten the first reply](docs/reference/retries.md#know-how-long-a-key-is-remembered) to this
    /// idempotency key or request id, and has not run the request again. Read the key.
    #[error("the first reply to this request id is no longer remembered")]
    SessionExpired => {
        tag: 13, name: "session_expired", outcome: Unknown, retryable: false,
        grpc: Aborted, http: 500, title: "The first answer is forgotten; it may have been applied",
        redis: Prefix("UNKNOWN"),
    }

    /// The key would exceed `limits.value_max`, or 80 % of `maxmemory`. Split it, or raise the limit.
    #[error(
        "value: the cache entry takes {bytes} bytes, more than the {bytes_max} the shard can hold \
         (limits.value_max, cluster.maxmemory)"
    )]
    TooLarge {
        /// Logical bytes of the entry.
        bytes: u64 = 9,
        bytes_max: u64 = 5,
    } => {
        tag: 14, name: "too_large", outcome: Rejected, retryable: false,
        grpc: InvalidArgument, http: 413, title: "The value is larger than the shard can hold",
        redis: Prefix("ERR"),
    }

    /// No contacted replica can write to its disk; while one can, the node retries. The message gives the cause. Free
    /// space or repair the disks. The nodes resume automatically.
    #[error("disk: {detail}")]
    StorageFailed {
        detail: String = "seen".to_owned(),
    } => {
        tag: 16, name: "storage_failed", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The disks cannot be written",
        redis: Prefix("MISCONF"),
    }

    /// The stored value is not a 64-bit integer.
    #[error("value: is not an integer or out of range")]
    NotInteger => {
        tag: 17, name: "not_integer", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "The value is not a whole number",
        redis: Exact(NOT_INTEGER),
    }

    /// The sum does not fit into 64 bits.
    #[error("value: increment or decrement would overflow")]
    Overflow => {
        tag: 18, name: "overflow", outcome: Rejected, retryable: false,
        grpc: OutOfRange, http: 409, title: "The sum does not fit 64 bits",
        redis: Exact("ERR increment or decrement would overflow"),
    }

    /// The stored value or the increment is not a decimal number.
    #[error("value: is not a valid float")]
    NotFloat => {
        tag: 19, name: "not_float", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "The value is not a number",
        redis: Exact("ERR value is not a valid float"),
    }

    /// The sum is infinite or has more than 309 digits before the point.
    #[error("value: increment would produce NaN or Infinity")]
    NotFinite => {
        tag: 20, name: "not_finite", outcome: Rejected, retryable: false,
        grpc: OutOfRange, http: 409, title: "The sum is not finite",
        redis: Exact("ERR increment would produce NaN or Infinity"),
    }

    /// The value does not fit into the reply. The limits are `limits.reads_reply_size_max`, `clients.grpc_reply_max`
    /// over gRPC, and `limits.request_max` per shard that the request also writes to. If the operation beyond that writes
    /// or precedes a write, its transaction has no effect. Request fewer values.
    #[error("the replies of the transaction take {bytes} bytes with this one, at most {bytes_max} \
         (limits.request_max, limits.reads_reply_size_max or clients.grpc_reply_max)")]
    ReplyTooLarge {
        /// Bytes of values, this operation's included.
        bytes: u64 = 9,
        bytes_max: u64 = 5,
    } => {
        tag: 21, name: "reply_too_large", outcome: Rejected, retryable: false,
        grpc: OutOfRange, http: 422, title: "The answers of the request are too large",
        redis: Prefix("ERR"),
    }

    /// A value operation was used on a [lock](docs/guide/locks.md), a lock operation on a value, or a string operation
    /// on a [collection](docs/guide/collections.md).
    #[error("key: holds the wrong kind: strings, collections and locks each have their own operations; \
             if the key is a lock, use a lock operation; if it is a JSON document, call JSON.GET")]
    WrongKind => {
        tag: 23, name: "wrong_kind", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "The key holds the wrong kind of value",
        redis: Exact("WRONGTYPE Operation against a key holding the wrong kind of value"),
    }

    /// The key changed after the fill token was issued, or [may have](docs/guide/caching.md#handle-a-refused-fill). Call `GetOrFill` again.
    #[error("token: is outdated")]
    OutdatedToken => {
        tag: 24, name: "outdated_token", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "Something happened to the key since the token was given",
        redis: Prefix("ERR"),
    }

    /// The request needs the wall-clock time (`expire_at_ms`, `EXAT`, `EXPIREAT`, `EXPIRETIME`, `XADD *`). No majority of the
    /// nodes' clocks agrees within 0.5 s. Synchronize the clocks. Relative TTLs still work.
    #[error("expire_at_ms: the time of day is not known: no majority of the nodes' clocks agrees")]
    NoWallTime => {
        tag: 26, name: "no_wall_time", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The time of day is not known",
        redis: Prefix("TRYAGAIN"),
    }

    /// The keys of a cluster client's atomic request belong to several shards.
    /// Give them one `{hash tag}`, or send a non-atomic
    /// request.
    #[error(
        "keys: an atomic request needs keys of one shard, these belong to {shards}; use a {{hash tag}}"
    )]
    CrossShard {
        shards: u64 = 2,
    } => {
        tag: 22, name: "cross_shard", outcome: Rejected, retryable: false,
        grpc: InvalidArgument, http: 422, title: "The keys belong to several shards",
        redis: Exact("CROSSSLOT Keys in request don't hash to the same slot"),
    }

    /// The request needs a higher cluster level. [Upgrade](docs/operate/upgrade.md) all nodes, then run
    /// `raftcache upgrade finish`.
    #[error(
        "the request needs {needed}, and the cluster is at {level}: upgrade all nodes, then run raftcache upgrade finish"
    )]
    LevelTooLow {
        needed: Level = Level::TWO,
        level: Level = Level::ONE,
    } => {
        tag: 28, name: "level_too_low", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "The request needs a higher cluster level",
        redis: Prefix("ERR"),
    }

    /// The shard has not reached the cluster's level yet: retry. Or `upgrade finish`
    /// [cannot run now](docs/operate/upgrade.md#if-finish-is-refused), and the message says why.
    #[error("the upgrade has to wait: {detail}")]
    UpgradeWaits {
        detail: String = "seen".to_owned(),
    } => {
        tag: 29, name: "upgrade_waits", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The upgrade has to wait",
        redis: Prefix("TRYAGAIN"),
    }

    /// The shard was busy with other scripts or with long commands on collections, or its leader changed. The script or
    /// command had no effect. Retry.
    #[error("the script or command was not run: its shard is busy with others, or changed its leader")]
    ScriptNotRun => {
        tag: 30, name: "script_not_run", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The script was not run",
        redis: Prefix("TRYAGAIN"),
    }

    /// A script of a cluster client used a key of another shard, and had no effect.
    /// Declare its keys, and give them one `{hash tag}`.
    #[error("the script used a key of {slot}, which belongs to another shard; it had no effect; use a {{hash tag}}")]
    ForeignKey {
        slot: Slot = Slot(7),
    } => {
        tag: 31, name: "foreign_key", outcome: Rejected, retryable: false,
        grpc: InvalidArgument, http: 422, title: "The script used a key of another shard",
        redis: Prefix("CROSSSLOT"),
    }

    /// The script met the limit that the message names, or `SCRIPT KILL` ended it. It had no effect.
    #[error("the script had no effect: {detail}")]
    ScriptStopped {
        cause: StopCause = StopCause::Fault,
        detail: String = "seen".to_owned(),
    } => {
        tag: 32, name: "script_stopped", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 422, title: "The script was stopped",
        redis: Prefix("ERR"),
    }

    /// The cluster has [users](docs/operate/security.md), and the request names none.
    #[error("authentication required: send a user and a password")]
    Unauthenticated => {
        tag: 33, name: "unauthenticated", outcome: Rejected, retryable: false,
        grpc: Unauthenticated, http: 401, title: "Authentication is required",
        redis: Exact("NOAUTH Authentication required."),
    }

    /// The user is unknown or disabled, or has another password. The caller is not told which.
    #[error("invalid username-password pair or user is disabled.")]
    WrongPassword => {
        tag: 34, name: "wrong_password", outcome: Rejected, retryable: false,
        grpc: Unauthenticated, http: 401, title: "The user or the password is wrong",
        redis: Prefix("WRONGPASS"),
    }

    /// The user lacks the right that the message names.
    #[error("{detail}")]
    PermissionDenied {
        detail: String = "seen".to_owned(),
    } => {
        tag: 35, name: "permission_denied", outcome: Rejected, retryable: false,
        grpc: PermissionDenied, http: 403, title: "The user lacks a right",
        redis: Prefix("NOPERM"),
    }

    /// The client is on another machine, and the user `default` needs no password. See
    /// [protected mode](docs/operate/security.md#protected-mode).
    #[error("raftcache is in protected mode: while the user default needs no password, it serves only loopback and its Unix socket. Set auth.password and restart a node, or run ACL SETUSER default >PASSWORD on a node's machine. Where the network keeps strangers out, set auth.protected_mode = false instead")]
    ProtectedMode => {
        tag: 36, name: "protected_mode", outcome: Rejected, retryable: false,
        grpc: PermissionDenied, http: 403, title: "Without a password, only loopback is served",
        redis: Prefix("DENIED"),
    }

    /// The [shard is full](docs/guide/eviction.md#handle-a-full-shard), and its policy protects its keys. Delete keys,
    /// raise the limit or change the policy.
    #[error("the shard is full, and its eviction policy protects its keys; delete keys or use raftcache eviction set")]
    OutOfMemory => {
        tag: 40, name: "out_of_memory", outcome: Rejected, retryable: false,
        grpc: ResourceExhausted, http: 507, title: "The shard is full and may not evict",
        redis: Exact("OOM command not allowed when used memory > 'maxmemory'."),
    }

    /// The cluster is a [follower](docs/operate/follower.md). Write to the source that the message names, or promote
    /// the follower.
    #[error("this cluster is a read-only follower; write to its source at {}", super::FollowedSource::split_name(.source_addrs).0)]
    ReadOnly {
        source_addrs: String = "east:7000".to_owned(),
    } => {
        tag: 50, name: "read_only", outcome: Rejected, retryable: false,
        grpc: FailedPrecondition, http: 409, title: "The cluster is a read-only follower",
        redis: Prefix("READONLY"),
    }

    /// The shard lost its majority, and serves no client until its keys are back. [Recover it](docs/operate/runbook.md#recover-a-shard).
    #[error("{group} lost its majority, and is closed until raftcache shard recover has ended")]
    ShardClosed {
        group: GroupId = GroupId(4),
    } => {
        tag: 51, name: "shard_closed", outcome: Rejected, retryable: true,
        grpc: Unavailable, http: 503, title: "The shard is closed for its recovery",
        redis: Prefix("CLUSTERDOWN"),
    }

    /// The node has a bug. Its log has the details. Please report it.
    #[error("internal: {detail}")]
    Internal {
        detail: String = "seen".to_owned(),
    } => {
        tag: 15, name: "internal", outcome: Unknown, retryable: false,
        grpc: Internal, http: 500, title: "A fault of the node; it may have been applied",
        redis: Prefix("UNKNOWN"),
    }
}

fn age(age_ms: u64) -> String {
    if age_ms == u64::MAX { "not known how".to_owned() } else { format!("{age_ms} ms") }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// INV-5: no protocol says "not applied" of an operation that may have been.
    #[test]
    fn the_codes_of_every_reason_agree_with_its_outcome() {
        for reason in Reason::examples() {
            let (info, unknown) = (reason.info(), reason.outcome() == Outcome::Unknown);
            assert!((400..600).contains(&info.http), "{info:?}");
            assert_eq!(matches!(info.http, 500 | 504), unknown, "{info:?}");
            assert_eq!(info.redis == RedisText::Prefix("UNKNOWN"), unknown, "{info:?}");
            assert!(info.grpc != GrpcCode::Unavailable || !unknown, "{info:?}");
        }
    }

    #[test]
    fn no_two_reasons_have_one_name() {
        let names: BTreeSet<_> = Reason::examples().iter().map(Reason::name).collect();
        assert_eq!(names.len(), Reason::examples().len());
    }
}
