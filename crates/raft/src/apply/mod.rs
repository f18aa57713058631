//! Applies committed log entries to a state machine.
//!
//! openraft hands the entries to `state_store.rs`, which applies them through the trait in `state_machine.rs`.
//! `cache_machine.rs` implements that trait for a shard, and `cluster_machine.rs` for the controller.
//!
//! Apply, snapshots and readers share the machine and its applied log id (`applied_machine.rs`) under one lock
//! (`machine_lock.rs`). A long entry holds that lock for seconds, and only a summary is readable meanwhile
//! (`summary.rs`). Large values are dropped outside the runtime (`deferred_drop.rs`).

pub(crate) mod applied_machine;
mod cache_machine;
pub mod cluster_machine;
pub(crate) mod deferred_drop;
pub mod machine_lock;
pub mod replay_progress;
pub mod state_machine;
pub(crate) mod state_store;
pub mod summary;
