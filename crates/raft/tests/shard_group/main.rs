//! Log time, expiry (INV-4) and recency without logged reads (INV-8), end to end through a shard's group of
//! three under virtual time. A run is a function of its seed, which every test prints.
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

mod expiry;
mod log_time;
mod recency;
mod resurrection;
mod ticks;
mod trimming;
