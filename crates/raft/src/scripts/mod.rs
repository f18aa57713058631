//! Runs the scripts of a shard's leader (docs/adr/0013-scripts.md). `raftcache_core::shard::machine::scripts` has their
//! rules.
//!
//! The batcher hands the scripts of one log entry to the group's script thread (`runner.rs`). The node supplies the
//! interpreter, the clock and `SCRIPT KILL` (`context.rs`). It grants memory to the interpreter (`granted_vm.rs`) and
//! to large overlays (`overlay_memory.rs`). If `PUBLISH` has returned a wrong count of receivers, the scripts run again
//! (`receivers.rs`). The batcher then proposes their results.

pub mod context;
mod granted_vm;
pub(crate) mod overlay_memory;
mod receivers;
pub(crate) mod runner;
