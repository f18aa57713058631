//! L3: disk (trait, real, simulated), write-ahead logs, snapshot files.
//!
//! `wal` has the write-ahead log, which an `engine` stores on disk. `disk` abstracts plain files, for `snapshot` and
//! `identity`. `health` tracks whether the disk is writable.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

pub mod directory_level;
pub mod disk;
pub mod engine;
pub mod fatal_entries;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod health;
pub mod identity;
mod key_codec;
pub mod metrics;
mod page_cache;
pub mod replicas_started;
pub mod scratch_file;
pub mod set_aside;
pub mod shortened_replicas;
#[cfg(any(test, feature = "testing"))]
pub mod sim_files;
pub mod snapshot;
pub mod table_file;
pub mod tier;
pub mod users_file;
pub mod wal;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
