//! Whole Raft groups under virtual time, for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

pub mod kit;
pub mod spilling;
mod wire;
pub mod workload;
