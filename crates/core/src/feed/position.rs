//! Positions in the feed of one shard.

use crate::types::{Generation, ShardId};

/// The number of an atomic group of effects. It is the same on every replica.
///
/// A reader's position is the point of the first group that is still unread.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Point {
    /// The log index.
    pub index: u64,
    /// Counts the groups of that log entry, from 0.
    pub group: u32,
}

impl Point {
    /// The point that follows all groups of this log entry.
    pub fn after_entry(index: u64) -> Self {
        Point { index: index.saturating_add(1), group: 0 }
    }
}

/// A point in one generation of one shard. Points of different shards or generations have no order in time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct FeedPosition {
    pub shard: ShardId,
    pub generation: Generation,
    pub point: Point,
}

impl FeedPosition {
    /// Whether both are in the same log, and this one is not the earlier.
    pub fn has_reached(&self, other: &FeedPosition) -> bool {
        (self.shard, self.generation) == (other.shard, other.generation)
            && self.point >= other.point
    }
}
