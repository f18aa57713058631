//! The Redis front end (RESP).
//!
//! [`connection`] reads commands, [`dispatch`] turns each into an [`action`], and [`pipeline`] executes them in
//! batches. [`server`] runs the connection, server and cluster commands. The command table, with the data commands, is
//! `raftcache_core::redis`.

mod action;
mod budget;
mod change_relay;
mod client_filter;
mod clients;
mod closing;
mod connection;
mod dispatch;
mod input_buffer;
mod invalidations;
mod login;
mod monitors;
mod notifications;
mod parts;
mod pause;
mod pipeline;
mod procedure;
mod push_feed;
mod rate;
mod redirect;
mod reply_sink;
mod reset_probe;
pub mod resp_options;
pub mod resp_server;
pub mod sentinel;
mod server;
mod session;
mod shared;
mod statistics;
mod subscriptions;
mod tracking;
mod transaction;
mod usage;
mod watched_keys;
mod wire;

#[cfg(test)]
pub(crate) mod tests;
