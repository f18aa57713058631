//! The Raft layer (L4): replicas, their logs and snapshots, and a shard's group. Every openraft type stays in here.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod acknowledged;
mod append_pipeline;
mod applied_by_all;
mod applied_machine;
mod barrier;
mod batcher;
mod cache_machine;
pub mod cluster_machine;
pub mod controller_group;
pub mod cross_shard;
mod deferred_drop;
pub mod delay;
mod digests;
mod entry_timer;
pub mod fill_tokens;
pub mod first_level;
mod frame_codec;
mod freshness;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod granted_vm;
pub mod heartbeat;
pub mod key_watches;
pub mod late_answers;
pub mod log;
mod log_clock;
pub mod long_work;
pub mod lost_replicas;
pub mod machine_lock;
mod message_record;
mod messages;
pub mod metrics;
mod network;
mod ordered_watch;
mod overlay_memory;
pub mod promises;
pub mod quorum;
pub mod replica;
pub mod runtime;
pub mod script_context;
mod script_receivers;
mod script_runner;
pub mod send_rate;
pub mod settings;
pub mod shard_group;
mod snapshot;
mod spare;
pub mod state_machine;
mod state_store;
pub mod stored_formats;
pub mod summary;
mod suspicion;
pub mod tier;
mod touches;
mod types;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
