//! Scripts run once, on the leader, and the log carries their results (docs/adr/0013-scripts.md).
//!
//! 1. The leader runs the scripts of one log entry in order, on an overlay of its machine (`batch.rs`).
//!    `entry_run.rs` keeps or rolls back each one. Of a sequence it runs the first items (`prefix.rs`).
//! 2. `host.rs` runs one script and the commands that it calls. They reach the keys of one shard or of several through
//!    `keys.rs`. The script stays within the memory that its node grants (`granted_memory.rs`).
//! 3. The leader replaces each script by its writes and its reply, and logs the entry (`batch.rs`).
//! 4. Every replica applies these results, all or none (`results.rs`). Only this step changes replicated state.

pub(super) mod batch;
mod entry_run;
pub(super) mod granted_memory;
pub(super) mod host;
pub(super) mod keys;
pub(super) mod prefix;
mod results;
