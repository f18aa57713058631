//! Commands on a whole group: its limit, its level and its versions. Also the data that waits to be dropped.

use std::sync::Arc;

use crate::collection::Large;
use crate::shard::eviction::EvictionHistory;
use crate::shard::expiry::Deadlines;
use crate::shard::keyspace::{EntryRef, Keyspace};
use crate::shard::machine::Machine;
use crate::shard::migration::staging::Staging;
use crate::types::{RaiseVersions, Reply, SetLevel, SetLimit};

/// A smaller collection is freed faster than another thread is woken. Logical bytes.
const TREE_DROPPED_LATER_BYTES: u64 = 256 * 1024;

/// Data that is no longer needed and takes long to drop.
#[derive(Debug, Default)]
pub struct Garbage {
    pub(super) sources: Vec<Keyspace>,
    pub(super) deadlines: Vec<Deadlines>,
    pub(in crate::shard) trees: Vec<Large>,
    pub(in crate::shard::machine) histories: Vec<EvictionHistory>,
    pub(super) stagings: Vec<Arc<Staging>>,
}

impl Garbage {
    pub(in crate::shard) fn add_tree(&mut self, tree: Large) {
        if tree.logical_bytes() >= TREE_DROPPED_LATER_BYTES {
            self.trees.push(tree);
        }
    }

    /// Takes back the tree of an entry that has only changed its key. A clone here would wake a thread that has nothing to
    /// free, and make the next write copy its path.
    pub(super) fn spare_tree_of(&mut self, entry: &EntryRef<'_>) {
        if let Some(live) = entry.tree() {
            self.trees.retain(|tree| !tree.is_same(live));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
            && self.deadlines.is_empty()
            && self.trees.is_empty()
            && self.histories.is_empty()
            && self.stagings.is_empty()
    }
}

impl Machine {
    /// Evicts down to a smaller limit at once, in linear time. The limit does not shrink during an incoming
    /// migration: its locks were checked against the limit when the slots were sealed.
    pub(super) fn set_limit(&mut self, limit: &SetLimit) -> Reply {
        let least = if self.stagings.is_empty() { 0 } else { self.bytes_max };
        // An older excess may be of any size, so it is left to `evict_excess`.
        let excess =
            if self.has_excess() { self.bytes().saturating_sub(self.bytes_max) } else { 0 };
        self.bytes_max = limit.bytes_max.max(least);
        // Locks and protected keys stay: no more are accepted until they fit.
        while self.keyspace.bytes() > self.bytes_max.saturating_add(excess) && self.evict_one(None)
        {
        }
        Reply::Done
    }

    /// A level never goes down, so a repeat changes nothing.
    pub(super) fn set_level(&mut self, set: &SetLevel) -> Reply {
        if set.level.has_removed_keys() && !self.level.has_removed_keys() {
            self.removed_keys.begin_at(self.version);
        }
        if set.level.has_caller_ids() && !self.level.has_caller_ids() {
            self.retries.begin_caller_ids(self.callers_horizon_ms());
        }
        self.level = self.level.max(set.level);
        Reply::Done
    }

    /// A version is never assigned twice, so a lower one changes nothing.
    pub(super) fn raise_versions(&mut self, raise: &RaiseVersions) -> Reply {
        self.version = self.version.max(raise.above.0);
        Reply::Done
    }

    /// Ends the walk, finished or not.
    pub fn snapshot_end(&mut self) {
        if let Some(walk) = self.walk.take() {
            self.garbage.sources.extend(walk.into_source());
        }
    }

    /// Takes the data that is left to drop. Call it after each apply, and drop the result off the write path.
    pub fn take_garbage(&mut self) -> Garbage {
        std::mem::take(&mut self.garbage)
    }
}
