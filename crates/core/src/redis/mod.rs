//! The command table: each Redis command is one [`row::Row`] and one function in its family's file. `COMMAND`,
//! dispatch, routing, `MULTI`, scripts and the generic `Call` of gRPC and HTTP all read that row.
//!
//! There are three kinds of row. A **typed** row parses its arguments into the typed commands that gRPC and HTTP share,
//! and renders their replies: a [`plan::Plan`]. A **call** row is logged as its id and arguments, and its function runs
//! at apply, on a [`call::Db`]. A **server** row needs a connection, and the Redis front end runs it.

pub mod arguments;
mod bits;
pub mod blocking_command;
pub mod call;
pub mod call_errors;
pub mod cause;
pub mod command_table;
mod counters;
mod dump;
mod elements;
pub mod error_reply;
mod expiry;
mod field_arguments;
mod field_expiry;
pub mod functions;
mod geo;
mod hashes;
mod hyperloglog;
pub mod key_calls;
mod key_positions;
mod keys;
mod lcs;
mod lists;
pub mod lowering;
pub mod parse;
mod picks;
pub mod plan;
pub mod pops;
pub mod pubsub;
mod render;
pub mod row;
mod scan;
pub mod script_reads;
pub mod scripts;
pub mod sentinel_events;
pub mod server;
mod sets;
pub(crate) mod sort;
mod sorted_sets;
mod steps;
mod stream_access;
mod stream_acks;
mod stream_arguments;
mod stream_claims;
mod stream_delivery;
mod stream_group_read;
mod stream_groups;
mod stream_info;
mod stream_lag;
mod streams;
mod strings;
pub(crate) mod swapdb;
pub mod syntax;
mod time;
mod unsupported;

pub use hyperloglog::is_same_hyperloglog;
pub(crate) use stream_group_read::delivery_growth;
pub(crate) use strings::TOO_LONG;
pub use strings::is_too_long_for_redis;

#[cfg(test)]
pub(crate) mod tests;
