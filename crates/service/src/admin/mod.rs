//! The service's calls for operators.
//!
//! Front ends call the trait in `admin_api`, and `admin_calls` implements it. Most changes of the cluster go straight
//! to the controller. Some first check the capacity (`usage`) or a source cluster (`start_following`).
//!
//! `backups` streams the snapshot of a shard. A restore writes the entries back through the write path of clients
//! (`import`), as `raftcache import` does with its keys (`import_keys`). `shard_recovery` imports the keys of a replica
//! that was set aside. If a shard cannot apply a log entry, its replicas are given up first (`fatal_entries`).
//!
//! `top` gathers what takes the time and the memory, and `memory_census` walks the keys for it. `locks` lists and
//! breaks locks.

pub(crate) mod admin_api;
mod admin_calls;
mod backups;
mod fatal_entries;
pub(crate) mod import;
pub(crate) mod import_keys;
mod locks;
pub(crate) mod memory_census;
pub(crate) mod node_statuses;
pub(crate) mod shard_recovery;
pub(crate) mod start_following;
pub(crate) mod top;
mod usage;
