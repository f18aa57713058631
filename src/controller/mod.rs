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
pub mod host;
mod membership;
pub mod messages;
pub mod migrations;
mod operator;
mod own_replica;
pub mod quotas;
mod recovery;
mod replacements;
pub mod settings;
mod shard_orders;
mod silence;
mod standing;
mod waiting;

pub use driver::Driver;
pub use founders::{Founders, FoundersFile, FoundersStore, MemoryFounders};
pub use handle::{Controller, ControllerSettings, Standing};
pub use host::{ControllerHost, HostError, ReplicaHost};
pub use migrations::{Migrations, MoveAlarm};
pub use quotas::Quotas;
pub use settings::Cluster;

#[cfg(test)]
pub(crate) mod tests;
