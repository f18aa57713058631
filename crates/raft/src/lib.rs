//! The Raft layer (L4): replicas, their logs and snapshots, and a shard's group. Every openraft type stays in here.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod apply;
mod batcher;
pub mod beat;
pub mod controller_group;
pub mod cross_shard;
pub mod delay;
pub mod election;
mod entry_timer;
pub mod fill_tokens;
pub mod first_level;
pub mod formats;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod key_watches;
mod local_shares;
pub mod log;
mod log_clock;
pub mod long_work;
mod messages;
pub mod metrics;
mod network;
mod ordered_watch;
pub mod reads;
pub mod replica;
pub mod replication;
mod round_pacer;
pub mod runtime;
pub mod safeguards;
pub mod scripts;
pub mod settings;
pub mod shard_group;
mod snapshot;
pub mod tier;
mod types;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
