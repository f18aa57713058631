//! L6: observe, drive actions, balance.

mod alarms;
mod answer;
pub mod balance;
pub mod driver;
mod empty_shards;
mod follow;
pub mod formation;
pub mod founders;
pub mod handle;
mod hello;
pub mod host;
mod leader;
mod membership;
pub mod messages;
pub mod migrations;
mod operator;
mod own_replica;
mod propose;
pub mod quotas;
mod recovery;
mod replacements;
pub mod settings;
mod shard_orders;
mod silence;
mod standing;
mod timing;
mod waiting;

pub use driver::Driver;
pub use founders::{Founders, FoundersFile, FoundersStore, MemoryFounders};
pub use handle::{Controller, ControllerSettings};
pub use host::{ControllerHost, HostError, ReplicaHost};
pub use migrations::{Migrations, MoveAlarm};
pub use quotas::Quotas;
pub use settings::Cluster;
pub use standing::Standing;

#[cfg(test)]
pub(crate) mod tests;
