//! Ids, commands (the log format), replies, errors and limits.

pub mod batch_commit;
pub mod collection_type;
pub mod commands;
pub mod compression;
pub mod database;
pub mod deadline;
pub mod double;
pub mod error;
pub mod eviction_policy;
pub mod idempotency;
pub mod ids;
pub mod key_type;
pub mod level;
pub mod libraries;
pub mod limits;
pub mod operation;
pub mod reply;
pub mod request;
pub mod script;
pub mod section;
pub mod shard_entry;
pub mod slot_set;
pub mod validate;
pub mod waiting;
pub mod wire;

pub use collection_type::CollectionType;
pub use commands::{
    Append, Call, CallEffect, CallOrigin, Command, Condition, CopyKey, Delete, Expire,
    ExpireCondition, Expiry, FeedMode, Fill, FillAnswer, Flush, FlushTarget, FollowedSource, Get,
    GetOrFill, GetRange, Increment, IncrementFloat, Inspect, Keep, Lock, Manifest, Migrate,
    MigrationStep, OperationKind, Overdraft, Part, Query, RaiseVersions, RecordFeed, Renew,
    Replicate, RestorePiece, Scan, Script, ScriptResult, Set, SetEviction, SetLevel, SetLimit,
    SetRange, ShardRole, Size, TokenAction, Transaction, TransactionStep, Unlock, Value, ValueKind,
    Watch,
};
pub use database::{Database, KeyScope};
pub use deadline::Deadline;
pub use error::error_text::{ErrorKind, ErrorText};
pub use error::resource::{Resource, RetryRule};
pub use error::{Error, Outcome, Reason};
pub use eviction_policy::EvictionPolicy;
pub use idempotency::{CallerRequestId, Fingerprint, IdempotencyKey, Origin, Sent};
pub use ids::{
    Generation, GroupId, LogKey, MigrationId, NodeId, ReplicaId, RequestId, RoutingEpoch, SLOTS,
    ShardId, Slot, Version,
};
pub use key_type::{CollectionMeta, KeyType};
pub use level::Level;
pub use limits::budget_share::{BUDGET_SHARES, BudgetShare};
pub use limits::limit_setting::{LimitSetting, NamedLimit};
pub use limits::request_limits::RequestLimits;
pub use limits::size_limits::SizeLimits;
pub use operation::{
    Batch, ClockUpdate, Consistency, Freshness, ShardAnswer, ShardOp, Write, positions,
};
pub use raftcache_common::slot;
pub use reply::flat_reply::{FlatBuilder, FlatElement, FlatReply, FlatShape};
pub use reply::packed_resp::PackedResp;
pub use reply::postponed::Postponed;
pub use reply::resp_value::{ProtocolForms, RespValue};
pub use reply::undo::UndoCause;
pub use reply::{Answer, Found, Keys, Meta, Refusal, Reply};
pub use slot_set::SlotSet;
