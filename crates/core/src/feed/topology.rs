//! The part of the routing table that a reader needs.

use crate::types::{Generation, ShardId, Slot};

/// Tells a reader which shard to ask. An outdated table only delays the reader.
pub trait Topology {
    fn owner(&self, slot: Slot) -> Option<ShardId>;
    /// `None` if there is no such shard.
    fn generation(&self, shard: ShardId) -> Option<Generation>;
    fn shards(&self) -> Vec<ShardId>;
}
