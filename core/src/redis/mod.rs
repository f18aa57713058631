//! The command table: each Redis command is one [`row::Row`] and one function in its family's file. `COMMAND`,
//! dispatch, routing, `MULTI`, scripts and the generic `Call` of gRPC and HTTP all read that row.
//!
//! There are three kinds of row. A **typed** row parses its arguments into the typed commands that gRPC and HTTP share,
//! and renders their replies: a [`plan::Plan`]. A **call** row is logged as its id and arguments, and its function runs
//! at apply, on a [`call::Db`]. A **server** row needs a connection, and the Redis front end runs it.

mod bits;
pub mod call;
pub mod command_table;
mod counters;
pub mod error_reply;
mod expiry;
mod keys;
pub mod parse;
pub mod plan;
mod render;
pub mod row;
mod scan;
pub mod scripts;
pub mod server;
mod steps;
mod strings;
mod time;

pub(crate) use strings::TOO_LONG;

#[cfg(test)]
pub(crate) mod tests;
