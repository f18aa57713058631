//! Connections of clients, whatever protocol they speak: who may connect, how long one may be silent,
//! and how much of its replies it may leave untaken.

pub mod activity;
pub(super) mod connection;
pub mod listen;
mod places;
pub mod timeout;
pub mod visitor;
