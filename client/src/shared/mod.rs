//! What nodes and the load generator have in common with the client. The server's own modules export it
//! again. Programs that use a cluster need none of it, and it may change with every version.

pub mod backoff;
pub mod claim;
pub mod clock;
pub mod codec;
#[cfg(feature = "cork")]
pub mod cork;
pub mod random;
pub mod task;
#[cfg(feature = "cork")]
pub mod yield_once;

// For `claim`, which a test compiles over the atomics of a model checker instead.
use std::sync::atomic;

pub use raftcache_common::{limits, outcome, slot};
