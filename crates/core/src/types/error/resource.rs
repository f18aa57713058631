//! The resources that can run out, as `Reason::ResourceExhausted` names them.
//!
//! A new resource is one row of the `resources!` table. Its text is wire format: never change one.

use std::fmt;

use crate::types::Reason;

/// What the node that routes a request does when a resource refuses it. Each resource names a rule, and so decides whether
/// a Redis client waits or gets an error (INV-10).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RetryRule {
    /// Returns the error to every caller at once (INV-8).
    Return,
    /// A queue that drains by itself. Retries the request of a Redis client after a pause. The front ends of gRPC and HTTP
    /// do so for a bounded number of calls.
    AfterPause,
    /// Retries the request of a Redis client once its reply fits the budget, and returns the error to others.
    WithReplyBudget,
    /// Retries at the same leader, which waits for the acknowledgement of earlier replies.
    AfterAcknowledgement,
    /// Returns the error for writes that add data. The leader may still accept the others. A Redis client waits while
    /// the shortage is new.
    WithoutGrowth,
}

/// Defines `Resource` from one row a resource: its text, its metric label and its retry rule.
macro_rules! resources {
    ($($(#[$doc:meta])* $variant:ident = $text:literal, $label:literal, $rule:ident;)*) => {
        /// A resource with a limit. Unlike a `LimitSetting`, it may admit the same request later.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Resource {
            $($(#[$doc])* $variant,)*
        }

        impl Resource {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The resource's name in errors and between nodes.
            pub fn text(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)*
                }
            }

            /// The label `limit` under which the service counts the resource's refusals.
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)*
                }
            }

            /// How a refusal by the resource is retried.
            pub fn retry_rule(self) -> RetryRule {
                match self {
                    $(Self::$variant => RetryRule::$rule,)*
                }
            }
        }
    };
}

resources! {
    Requests = "requests in flight", "requests", AfterPause;
    RequestBytes = "bytes in flight", "request_bytes", AfterPause;
    AdmissionDelay = "milliseconds of waiting at the front end", "admission_delay", AfterPause;
    ConnectionRequests = "requests in flight on the connection", "connection_requests", Return;
    LongCalls = "watches, pipelines and waiting calls on the connection (clients.streams_per_connection_max)", "connection_streams", Return;
    ConnectionReplyBytes = "bytes of replies not taken on the connection", "connection_reply_bytes", WithReplyBudget;
    ReplyBytes = "bytes of replies not taken", "reply_bytes", WithReplyBudget;
    AddressRate = "the address's rate", "address_rate", Return;
    UserRate = "the user's rate", "user_rate", Return;
    NodeRate = "the node's rate", "rate", Return;
    Cpu = "CPU use in percent", "cpu", Return;
    HotKey = "requests a second for a hot key", "hot_key", Return;
    Sessions = "request id sessions", "sessions", AfterPause;
    ForwardQueue = "forward queue", "forward", AfterPause;
    ForwardBytes = "bytes of the forward queue", "forward_bytes", AfterPause;
    ForwardDelay = "milliseconds of queueing on the way to another node", "forward_delay", AfterPause;
    ForwardWaiters = "callers waiting at other nodes", "forward_waiters", Return;
    ShardWrites = "writes queued at the shard", "shard_writes", AfterPause;
    ShardReads = "reads queued at the shard", "shard_reads", AfterPause;
    ShardBytes = "bytes queued at the shard", "shard_bytes", AfterPause;
    ShardDelay = "milliseconds of queueing at the shard", "shard_delay", AfterPause;
    Locks = "locks of the shard", "locks", Return;
    FillTokens = "fill tokens of the shard", "fill_tokens", Return;
    FillKeyBytes = "bytes of keys that are filled at the shard", "fill_key_bytes", Return;
    FillWaiters = "callers waiting for fills of the shard", "fill_waiters", Return;
    KeyFillWaiters = "callers waiting for the fill of the key", "key_waiters", Return;
    PopReplies = "bytes of unacknowledged replies of pops", "pop_replies", AfterAcknowledgement;
    RequestIds = "idempotency keys of the shard in ten minutes", "request_ids", Return;
    LargeReplies = "bytes of unacknowledged large replies", "large_replies", AfterAcknowledgement;
    DiskSpace = "space on the leader's disk (wal.reserve)", "disk", WithoutGrowth;
    LogWithoutSnapshot = "log of the shard (its disk takes no snapshot)", "log", WithoutGrowth;
    Tier = "memory for values (the disk tier is full, failing or slow)", "tier", WithoutGrowth;
    Memory = "memory of the process (memory.process_max)", "memory", WithoutGrowth;
    SpareMemory = "memory for large requests (memory.process_max)", "spare_memory", AfterPause;
    WaitList = "bytes of keys that blocked clients wait for", "other", Return;
    BlockedClients = "blocked clients", "other", Return;
    BlockedBytes = "bytes of blocked commands", "other", Return;
    Watchers = "watchers (feed.watchers_max)", "other", Return;
    HttpBodies = "bytes of HTTP bodies being read", "other", Return;
    StatusCallers = "callers of the cluster's status", "other", Return;
    PasswordChecks = "seconds of waiting for the check of a password", "other", Return;
    Monitors = "clients in MONITOR", "other", Return;
    PubSubCommands = "PUBSUB commands in flight", "other", Return;
    Subscriptions = "memory for subscriptions (half of resp.pubsub_size_max)", "other", Return;
    Patterns = "the length of the node's patterns", "other", Return;
    TrackedPrefixes = "memory for prefixes (a quarter of resp.pubsub_size_max)", "other", Return;
    ScriptLoads = "script loads waiting for the controller", "other", Return;
    ScriptLookups = "script look-ups waiting for the controller", "other", Return;
    LibraryChanges = "changes of libraries waiting for the controller", "other", Return;
    Backups = "backups", "other", Return;
    Recoveries = "recoveries of shards", "other", Return;
    KeyFills = "fills of the key", "other", Return;
    KeyUploads = "uploads of the key", "other", Return;
    UploadRestarts = "restarts of the collection's upload", "other", Return;
    /// No limit of this build. The reference of errors and the golden frames use it.
    GroupQueue = "group queue", "other", Return;
    /// A limit that only a newer peer knows.
    Unknown = "a limit of the serving node", "other", Return;
}

impl Resource {
    /// The resource that a peer has named.
    pub(crate) fn from_text(text: &str) -> Self {
        Self::ALL.iter().copied().find(|known| known.text() == text).unwrap_or(Self::Unknown)
    }
}

impl Reason {
    /// The retry rule of the resource that ran out; `None` for any other reason.
    pub fn retry_rule(&self) -> Option<RetryRule> {
        match self {
            Reason::ResourceExhausted { what, .. } => Some(what.retry_rule()),
            _ => None,
        }
    }

    /// Whether the leader refused because earlier replies are not acknowledged yet.
    pub fn awaits_acknowledgement(&self) -> bool {
        self.retry_rule() == Some(RetryRule::AfterAcknowledgement)
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
