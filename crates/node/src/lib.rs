//! L8: wires the layers together; no other module does.
//!
//! `core` builds a node from its `environment`: a transport, disks and a clock. `serve` supplies the real ones and
//! opens the front ends; simulations supply their own.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod above_quota;
pub mod checkup;
mod clock_guard;
pub mod config;
pub mod core;
mod cpu_guard;
mod cpu_meter;
pub mod dev;
mod disk_checkup;
pub mod environment;
mod feed_rings;
mod handler;
mod held_replicas;
mod host;
mod host_lost;
mod host_roles;
mod host_status;
mod last_majority;
mod leader_log;
mod leftovers;
mod local_users;
mod low_disk;
mod memory_check;
pub mod memory_guard;
mod memory_pressure;
mod memory_shares;
pub mod metrics;
mod newer_data;
mod node_control;
pub mod open_files;
mod page_cache;
mod peer_space;
mod process_load;
mod quorum_guard;
pub mod serve;
mod shard_tasks;
mod sizing;
mod spill_storage;
mod storage_guard;
pub mod store_list;
mod survivor;
pub mod telemetry;
mod tier_checkup;
mod timeline;

pub use environment::Environment;

pub use self::core::Node;
