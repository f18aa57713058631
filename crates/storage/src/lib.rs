//! L3: disk (trait, real, simulated), write-ahead logs, snapshot files.
//!
//! `wal` defines the write-ahead log. `memory_wal`, `sim_wal` and `engine_wal` implement it; `engine_wal` stores it
//! on disk through an `engine`, either `sled_wal` or `raft_engine_wal`. `disk` abstracts plain files, for
//! `snapshot_files` and `identity`. `health` tracks whether the disk is writable, and `wal_slot` reopens a failed
//! log.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod directory_level;
pub mod disk;
pub mod engine;
pub mod engine_wal;
pub mod fatal_entries;
mod flush_mark;
mod flusher;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod health;
pub mod identity;
mod log_image;
mod log_state;
pub mod memory_wal;
pub mod metrics;
mod raft_engine_directory;
mod raft_engine_files;
pub mod raft_engine_wal;
mod raft_engine_zeros;
mod reclaimer;
pub mod replicas_started;
pub mod scratch_file;
pub mod set_aside;
pub mod shortened_replicas;
#[cfg(any(test, feature = "testing"))]
pub mod sim_files;
#[cfg(any(test, feature = "testing"))]
pub mod sim_wal;
mod sled_files;
pub mod sled_wal;
pub mod snapshot_encoder;
pub mod snapshot_files;
mod snapshot_format;
mod snapshot_writer;
mod store_record;
pub mod tier;
pub mod users_file;
pub mod wal;
pub mod wal_slot;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
