//! The commands that examine a running cluster.
//!
//! `status.rs` shows the state of the cluster and the readiness of nodes. `slowlog.rs`, `hot_keys.rs` and `breakers.rs`
//! list slow requests, hot keys and circuit breakers. `check.rs` has the nodes verify their memory, and `log_level.rs`
//! shows or changes their log filters. `top.rs` shows what takes the time and the memory.

pub mod breakers;
pub mod check;
pub mod hot_keys;
pub mod log_level;
pub mod slowlog;
pub mod status;
pub mod top;
