//! The Raft layer (L4): replicas, their logs and snapshots, and a shard's group. Every openraft type stays in here.

mod acknowledged;
mod append_pipeline;
mod applied_by_all;
mod applied_machine;
mod barrier;
mod batcher;
mod cache_machine;
pub mod cluster_machine;
mod cold_streams;
mod compactor;
mod deferred_drop;
pub mod delay;
mod digests;
mod entry_codec;
mod entry_timer;
pub mod fill_tokens;
pub mod first_level;
mod frame_codec;
mod freshness;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod heartbeat;
pub mod key_watches;
pub mod late_answers;
mod log_clock;
mod log_recovery;
pub mod log_spill;
mod log_state;
mod log_store;
pub mod lost_replicas;
mod message_record;
mod network;
mod ordered_watch;
pub mod quorum;
pub mod replica;
pub mod replica_tier;
pub mod residency;
pub mod runtime;
mod script_receivers;
mod script_runner;
pub mod send_rate;
pub mod settings;
pub mod shard_group;
mod snapshot_build;
mod snapshot_data;
mod snapshot_install;
mod snapshot_meta;
mod snapshot_receive;
mod snapshot_send;
mod spare;
mod spilled_run;
pub mod state_machine;
mod state_store;
pub mod stored_formats;
mod touches;
mod types;

#[cfg(test)]
pub(crate) mod tests;

pub use snapshot_build::build_allowance;
