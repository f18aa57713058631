//! L1: PURE. Synchronous and deterministic: no tokio, clock, random source, IO, or iteration over
//! a hash map. Time and randomness are arguments.

pub mod capacity;
pub mod catch_up;
pub mod clock_rate;
pub mod cluster;
pub mod digest;
pub mod eviction;
pub mod expiry;
pub mod glob;
pub mod keyspace;
pub mod log_time;
pub mod machine;
#[cfg(test)]
mod machine_model;
#[cfg(test)]
mod machine_once_tests;
#[cfg(test)]
mod machine_snapshot_tests;
#[cfg(test)]
mod machine_tests;
pub mod membership;
pub mod outgoing;
pub mod ownership;
pub mod placement;
pub mod queue_delay;
pub mod quota_policy;
#[cfg(test)]
mod recency_tests;
pub mod reconcile;
pub mod removals;
pub mod restore;
pub mod retry_memory;
pub mod ring;
pub mod session;
pub mod session_record;
pub mod sessions;
pub mod shape;
pub mod snapshot;
pub mod snapshot_record;
pub mod staging;
pub mod table;
pub mod watcher;

pub use crate::types::slot_set;
pub use raftcache_client::shared::slot;
