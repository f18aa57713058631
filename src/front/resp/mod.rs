//! The Redis front end (RESP).
//!
//! [`connection`] reads commands, [`dispatch`] turns each into an [`action`], and [`pipeline`] executes them in
//! batches. [`commands`] holds the data commands, and [`server`] the connection, server and cluster commands.
//! [`command_table`] lists them all.

mod action;
mod budget;
mod clients;
pub mod command_table;
pub mod commands;
mod connection;
mod dispatch;
pub mod error_reply;
mod parts;
mod pause;
mod pending;
mod pipeline;
pub mod plan;
pub mod procedure;
mod rate;
mod redirect;
mod reply_sink;
pub mod resp_options;
pub mod resp_server;
mod server;
mod session;
mod shared;
mod transaction;
mod usage;
mod wire;

#[cfg(test)]
pub(crate) mod tests;
