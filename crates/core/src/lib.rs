//! The deterministic part of raftcache: its state machines and its formats.
//!
//! Nothing here does IO, waits, reads a clock, draws a random number or iterates over a hash map. Time and
//! randomness are arguments, so replicas that apply the same log reach the same state (INV-3).
//!
//! Imports point downward only (`tests/tidy/src/code.rs` checks it).
//!
//! ```text
//! codec                  log records, forwarded operations, the Redis protocol: bytes <-> types
//! shard, cluster, time   a shard's state machine; the controller's state machine; log time
//! feed                   the change feed: effects, cursors and their reader
//! acl                    a user's rights, in the rules of Redis
//! redis                  the command table: a row and a function for each Redis command
//! rdb                    values in the format of Redis's `DUMP`
//! bloom                  Bloom filters, as records of a collection
//! collection             hashes, lists, sets, sorted sets and streams, small and large
//! testing                probes and switches for known bugs; empty without the feature `testing`
//! types                  ids, commands (the log format), replies, errors, limits
//! text                   decimal numbers, glob patterns, sizes and durations
//! ```
//!
//! Internal to raftcache: any version may change any item. Programs use `raftcache-client`.
#![forbid(unsafe_code)]

pub mod acl;
pub mod bloom;
pub mod cluster;
pub mod codec;
pub mod collection;
pub mod feed;
pub mod rdb;
pub mod redis;
pub mod shard;
pub mod testing;
pub mod text;
pub mod time;
pub mod types;
