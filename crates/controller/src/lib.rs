//! L6: the controller on a node. It forms or joins the cluster, follows the routing table, and makes the local
//! replicas, leaderships, slots and quotas match it.
//!
//! `handle` holds the state of [`Controller`], and other files add its methods. Imports and calls point one way:
//! `membership` (the task) -> the loops and the operator's commands -> `propose` -> `leader`, `formation::hello` ->
//! `handle`.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod alarms;
mod answer;
mod auto_value;
mod configured_features;
mod follow_calls;
pub mod formation;
pub mod handle;
pub mod host;
mod leader;
pub mod leaders;
mod library_calls;
mod membership;
pub mod messages;
pub mod migrations;
mod operator;
mod propose;
pub mod quotas;
mod recovery;
pub mod replicas;
pub mod safeguards;
mod script_calls;
pub mod settings;
pub mod shard_count;
mod shard_reconciler;
pub mod splits;
mod table_sync;
mod timing;
mod upgrade;
mod users;

pub use formation::founders::{Founders, FoundersFile, FoundersStore, MemoryFounders};
pub use formation::join_state::JoinState;
pub use handle::{Controller, ControllerSettings};
pub use host::{ControllerHost, HostError, ReplicaHost};
pub use migrations::{Migrations, MoveAlarm, MoveProgress};
pub use quotas::Quotas;
pub use recovery::Remains;
pub use replicas::driver::Driver;
pub use settings::Cluster;
pub use shard_reconciler::ShardSetting;
pub use users::changes::NO_USERS;

#[cfg(test)]
pub(crate) mod tests;
