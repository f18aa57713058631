//! The command table: each Redis command is one [`row::Row`] and one function in its family's file. `COMMAND`,
//! dispatch, routing, `MULTI`, scripts and the generic `Call` of gRPC and HTTP all read that row.
//!
//! There are three kinds of row. A **typed** row parses its arguments into the typed commands that gRPC and HTTP share,
//! and renders their replies: a [`plan::Plan`]. A **call** row is logged as its id and arguments, and its function runs
//! at apply, on a [`call::Db`]. A **server** row needs a connection, and the Redis front end runs it.

pub mod arguments;
pub mod blocking_command;
mod bloom;
pub mod call;
pub mod cause;
pub mod command_table;
mod elements;
pub mod error_reply;
mod geo;
mod hashes;
mod hyperloglog;
mod json;
mod key_positions;
pub(crate) mod keys;
mod lists;
pub mod locks;
pub mod modules;
pub mod parse;
mod picks;
pub mod plan;
pub mod pops;
pub mod pubsub;
pub mod row;
pub mod scripts;
pub mod sentinel_commands;
pub mod sentinel_events;
pub mod server;
mod sets;
mod sorted_sets;
mod streams;
mod strings;
pub mod syntax;
mod time;
mod unsupported;

pub use hyperloglog::is_same_hyperloglog;
pub(crate) use keys::dump::RESTORE_ID;
pub(crate) use streams::group_read::delivery_growth;
pub(crate) use strings::TOO_LONG;
pub use strings::is_too_long_for_redis;

#[cfg(test)]
pub(crate) mod tests;
