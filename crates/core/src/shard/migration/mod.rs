//! A shard's state while slots migrate (docs/adr/0017-slot-migration.md).
//!
//! 1. The source's leader sends all entries of the slots once, and then those that have changed (`outgoing.rs`). It
//!    sends a large collection in pages, and later as patches (`outgoing_trees.rs`). Large replies go in pieces
//!    (`large_replies.rs`).
//! 2. The target keeps these entries beside its keyspace, where no request sees them (`staging.rs`).
//! 3. Once the backlog is small enough, the source fences the slots and sends the rest (`catch_up.rs`).
//! 4. After a commit, the target owns the slots and the source drops them. After an abort, the source serves them again
//!    (`ownership.rs`).
//!
//! Only ownership and the staged entries are replicated. `shard::machine::outgoing` reads the entries,
//! `shard::machine::commands::migration` applies the steps, and `raftcache_controller::migrations` drives them.

pub mod catch_up;
pub mod large_replies;
pub mod outgoing;
pub mod outgoing_trees;
pub mod ownership;
pub mod staging;
