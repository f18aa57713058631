//! Client connections of every protocol: connection limits, time-outs and the accounting of unsent replies.

pub mod activity;
pub(super) mod connection;
mod limiter;
pub mod listen;
pub mod timeout;
pub mod tracking;
