//! L8: wires the layers together; no other module does.
//!
//! `core` builds a node from its `environment`: a transport, disks and a clock. `serve` supplies the real ones and
//! opens the front ends; simulations supply their own.
//!
//! Internal to raftcache: any version may change any item.
#![forbid(unsafe_code)]

mod above_quota;
pub mod config;
pub mod core;
pub mod dev;
pub mod doctor;
pub mod environment;
pub mod guards;
mod handler;
mod host;
mod last_majority;
mod local_users;
mod memory;
pub mod metrics;
mod newer_data;
mod node_control;
pub mod open_files;
mod process_load;
pub mod protected_mode;
pub mod safeguards;
pub mod serve;
mod shard_tasks;
mod status_source;
pub mod store_list;
pub mod telemetry;
mod timeline;

pub use environment::Environment;

pub use self::core::Node;
