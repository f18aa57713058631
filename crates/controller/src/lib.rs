//! L6: the controller on a node. It forms or joins the cluster, follows the routing table, and makes the local
//! replicas, leaderships, slots and quotas match it.
//!
//! `handle` holds the state of [`Controller`], and other files add its methods. Imports and calls point one way:
//! `membership` (the task) -> the loops and the operator's commands -> `propose` -> `leader`, `hello` -> `handle`.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod alarms;
mod answer;
pub mod auto_split;
pub mod balance;
pub mod driver;
mod empty_shards;
mod eviction_changes;
mod follow_calls;
pub mod formation;
pub mod founders;
pub mod handle;
mod hello;
pub mod host;
mod join_state;
mod leader;
mod leader_gathering;
pub mod leader_load;
mod library_calls;
mod membership;
mod memory_reports;
pub mod messages;
pub mod migrations;
mod operator;
mod own_replica;
mod propose;
pub mod quotas;
mod recovery;
mod replacements;
mod script_calls;
pub mod settings;
pub mod shard_count;
mod shard_orders;
mod shard_reconciler;
mod silence;
mod split_overflow;
mod split_policy;
mod stalled_shrinks;
mod table_sync;
mod timing;
mod upgrade;
mod user_changes;
mod user_exchange;
mod waiting;

pub use driver::Driver;
pub use founders::{Founders, FoundersFile, FoundersStore, MemoryFounders};
pub use handle::{Controller, ControllerSettings};
pub use host::{ControllerHost, HostError, ReplicaHost};
pub use join_state::JoinState;
pub use migrations::{Migrations, MoveAlarm};
pub use quotas::Quotas;
pub use settings::Cluster;
pub use shard_reconciler::ShardSetting;
pub use user_changes::NO_USERS;

#[cfg(test)]
pub(crate) mod tests;
