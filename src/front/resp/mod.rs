//! The protocol of Redis.
//!
//! A connection ([`connection`]) reads commands, [`dispatch`] decides about each, and [`pipeline`] works
//! on those that came together. [`commands`] translate data commands, by family; those of the connection,
//! the server and the cluster are under [`server`]. [`table`] lists all.

mod budget;
mod clients;
pub mod command_table;
pub mod commands;
mod connection;
mod dispatch;
pub mod fault;
mod outlet;
mod parts;
mod pause;
mod pending;
mod pipeline;
pub mod plan;
pub mod procedure;
mod rate;
mod redirect;
pub mod resp_options;
pub mod resp_server;
mod server;
mod session;
mod shared;
mod transaction;
mod turn;
mod usage;
mod wire;

#[cfg(test)]
pub(crate) mod tests;
