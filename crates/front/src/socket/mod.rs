//! Client connections of every protocol: connection limits, time-outs and the accounting of unsent replies.

pub mod activity;
mod authority_mask;
mod client_handshake;
pub mod client_identity;
pub(crate) mod connection;
mod http2_input;
#[cfg(feature = "testing")]
pub(crate) mod in_memory;
mod limiter;
pub mod listen;
mod reading_meter;
pub mod timeout;
pub mod tracking;
pub mod unix_socket;
mod unread_pops;
pub(crate) mod unsent_pops;
mod whole_replies;
mod wrong_transport;

#[cfg(test)]
mod tests;
