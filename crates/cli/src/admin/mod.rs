//! The commands that change a cluster's nodes, shards and settings, or acknowledge its alarms.
//!
//! Each file has the command of its name: `node.rs` has `raftcache node`. A command that waits for its change uses
//! `session.rs`, which submits the change and polls until it is complete. If a node fails meanwhile, polling continues
//! at another one.

pub mod alarm;
pub mod controller;
pub mod eviction;
pub mod follow;
pub mod node;
pub mod rebalance;
pub mod replicas;
mod session;
pub mod shard;
pub mod shard_recovery;
mod survivor_comparison;
pub mod upgrade;
