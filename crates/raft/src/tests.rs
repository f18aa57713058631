//! Tests that run whole Raft groups under virtual time, and their helpers.

mod beats;
pub(crate) mod cold_snapshots;
pub(crate) mod commands;
mod cross_shard;
mod expired_room;
mod fatal_entries;
pub(crate) mod fills;
pub(crate) mod groups;
pub(crate) mod large_units;
pub(crate) mod lost_quorum;
pub(crate) mod lua_scripts;
pub(crate) mod memory_budgets;
mod memory_limit;
mod opening_entry;
pub(crate) mod overload;
mod rounds_in_flight;
mod slow_snapshots;
pub(crate) mod spilled_logs;
pub(crate) mod spilling;
pub(crate) mod storage_suite;
pub(crate) mod traps;
mod watched_writes;
