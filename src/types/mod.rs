//! L0: ids, commands (the log format), replies, errors, limits. Imports nothing of the other layers.

pub mod budgets;
pub mod clock;
pub mod commands;
pub mod deadline;
pub mod error;
pub mod ids;
pub mod limits;
pub mod log_limit;
pub mod metrics;
pub mod mutant;
pub mod once;
pub mod operation;
pub mod probe;
pub mod process;
pub mod reply;
pub mod reply_record;
pub mod room;
pub mod section;
pub mod sim_process;
pub mod slot_set;
pub mod units;
pub mod watch;
pub mod watchdog;
pub mod wire;

/// The client's helpers for tasks, with a `spawn` whose tasks a simulation can pause.
pub mod task {
    pub use raftcache_client::shared::task::*;

    pub use super::sim_process::{inherited, spawn};
}

pub use raftcache_client::shared::{backoff, claim, random};

pub use commands::{
    Append, Command, Condition, CopyKey, Delete, Expire, ExpireCondition, Expiry, Fill, FillAnswer,
    Flush, Get, GetOrFill, GetRange, Increment, IncrementFloat, Inspect, Lock, Manifest, Migrate,
    MigrationStep, OperationKind, Part, Query, RaiseVersions, Renew, Scan, Set, SetLimit, SetRange,
    Size, Transaction, TransactionStep, Unlock, Value, ValueKind, Watch,
};
pub use deadline::Deadline;
pub use error::{Error, Outcome, Reason};
pub use ids::{
    Generation, GroupId, LogKey, MigrationId, NodeId, ReplicaId, RequestId, RoutingEpoch, SLOTS,
    ShardId, Slot, Version,
};
pub use once::{Asker, Named, Once, Sent};
pub use operation::{
    Batch, ClockNews, Consistency, Freshness, ShardAnswer, ShardOp, Write, positions,
};
pub use reply::{Answer, Found, Keys, Meta, Refusal, Reply};
pub use room::Room;
pub use slot_set::SlotSet;
