//! Code that the client shares with the server and the load generator. Applications need none of it, and it may change
//! in any version.

pub mod backoff;
pub mod byte_order_mark;
pub mod channel;
pub mod claim;
pub mod clock;
pub mod codec;
#[cfg(feature = "cork")]
pub mod cork;
pub mod error_detail;
pub mod password_file;
#[cfg(feature = "tls")]
pub mod pem;
pub mod random;
pub mod retry_rules;
pub mod sessions;
pub mod stream;
pub mod task;
pub mod traceparent;
#[cfg(feature = "cork")]
pub mod yield_once;

// For `claim`, which a test compiles over the atomics of a model checker instead.
use std::sync::atomic;

pub use raftcache_common::{limits, outcome, slot};
