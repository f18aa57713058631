//! The Raft layer (L4): replicas, their logs and snapshots, and a shard's group. Every openraft type stays in here.
//!
//! Check these points again at an update of openraft (docs/adr/0001-raft.md):
//!
//! | openraft | this crate |
//! | --- | --- |
//! | grants every pre-vote and fails every transfer by default | implements both calls |
//! | keeps a lease over a restart, but only for its present time-out | has a restart guard, also for early elections |
//! | loads committed entries ahead of apply, whatever their size | gives it placeholders (`log/deferred.rs`) |
//! | answers a heartbeat before earlier entries are flushed | waits for that flush, so that a hung disk shows |
//! | answers no caller and publishes no metrics while it writes a vote | releases the callers (`log/stall.rs`) |
//! | postpones a purge of entries that it is sending | ends appends to a silent follower if the log is nearly full |
//! | lets a leader campaign again if its transfer times out | reports that transfer as failed |
//!
//! A term has one leader (`leader_id_std`), which keeps log ids short. Frames have no field for conflict hints.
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
