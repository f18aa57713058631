//! Client connections of every protocol: connection limits, time-outs and the accounting of unsent replies.

pub mod activity;
pub(super) mod connection;
pub mod listen;
mod places;
pub mod timeout;
pub mod visitor;
