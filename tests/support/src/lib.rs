//! Helpers that several test binaries and the benchmarks share.
#![cfg(feature = "testing")]
#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

pub mod client;
pub mod commands;
pub mod dev;
pub mod fuzz_targets;
pub mod harness;
pub mod http_calls;
pub mod mount;
pub mod one_shard;
pub mod oracle;
pub mod ports;
pub mod process;
pub mod skip;

use std::path::PathBuf;

/// The `raftcache` program that cargo built with the running test, in a directory above it.
pub fn binary() -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut places = test.ancestors().map(|directory| directory.join("raftcache"));
    places.find(|program| program.is_file()).expect("cargo has built the server")
}

// A dependency only for its feature `testing`, which the server under test needs.
use raftcache_node as _;
