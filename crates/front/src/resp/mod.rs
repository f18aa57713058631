//! The Redis front end (RESP).
//!
//! [`connection`] reads commands, [`dispatch`] turns each into an [`action`], and [`pipeline`] executes them in
//! batches. [`server`] runs the connection, server and cluster commands. The command table, with the data commands, is
//! `raftcache_core::redis`.

mod action;
mod budget;
mod change_relay;
mod clients;
mod connection;
mod dispatch;
#[cfg(feature = "testing")]
pub mod in_memory;
mod invalidations;
mod login;
mod master_scan;
mod monitors;
mod notifications;
mod pipeline;
mod redirect;
pub mod resp_options;
pub mod resp_server;
pub mod sentinel;
mod sentinel_port;
mod server;
mod session;
mod shared;
mod statistics;
mod subscriptions;
mod tracking;
mod transaction;
mod watched_keys;
mod written_slots;

pub(crate) use self::clients::line::unlisted_client;
pub use self::clients::peers::ClientPeers;

#[cfg(test)]
pub(crate) mod tests;
