//! Keeps a shard's contents within the limits in its log.
//!
//! A write is refused if it makes one key too large (`key_limits.rs`), or does not fit beside the keys that the policy
//! protects (`protected_keys.rs`, `kept_keys.rs`). Otherwise the shard evicts to make room (`evict.rs`), in the order that
//! `shard::eviction` gives. A shard may keep the keys that a move has left above its part of a limit (`overdraft.rs`).
//!
//! `raftcache_controller::quotas` describes how a shard gets its limit in bytes.

pub(super) mod evict;
mod kept_keys;
pub(super) mod key_limits;
mod overdraft;
pub(super) mod protected_keys;
