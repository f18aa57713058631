//! The recording side of the change feed (docs/adr/0025-change-feed.md).
//!
//! Only the lease is replicated. It makes all replicas record the same entries, each into a ring of its own.

pub mod effect_ring;
pub mod pinned_trees;
pub mod recorder;
pub mod recording_lease;
pub mod value_changes;
