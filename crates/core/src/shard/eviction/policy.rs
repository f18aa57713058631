//! The trait that each eviction policy implements.

use super::ghosts::Ghosts;
use super::queues::{Grade, RankedQueues};
use crate::shard::keyspace::{EntryId, EntryRef};

/// Replicated state of a policy beside the marks. It starts empty when the policy changes.
#[derive(Debug, Default)]
pub struct EvictionHistory {
    /// Keys evicted from rank 0, and from higher ranks.
    pub(super) ghosts: [Ghosts; 2],
    /// ARC's target for the number of entries of rank 0.
    pub(super) target: u64,
}

/// An entry as a policy sees it.
#[derive(Clone, Copy)]
pub(super) struct Resident<'a> {
    /// Differs between replicas, so it decides nothing.
    pub(super) id: EntryId,
    pub(super) entry: EntryRef<'a>,
    pub(super) grade: Grade,
    /// Ticks since it joined its queue. No two entries have the same age.
    pub(super) age: u64,
}

/// The effect of a read or an overwrite.
pub(super) enum Reuse {
    /// The entry becomes the newest of this grade.
    Requeue(Grade),
    /// The entry keeps its place and counts one use more.
    Count,
}

/// An eviction policy. The defaults are those of LRU.
///
/// Each method does bounded work, and accepts any grade: entries keep the grades of earlier policies.
pub(super) trait Eviction {
    /// The grade of a new entry.
    fn admit(&self, _: &RankedQueues, _: &mut EvictionHistory, _: &EntryRef<'_>) -> Grade {
        Grade::default()
    }

    fn reuse(&self, _: &RankedQueues, _: &Resident<'_>) -> Reuse {
        Reuse::Requeue(Grade::default())
    }

    /// Whether a read of the entry is worth a logged touch.
    fn wants_touch(&self, queues: &RankedQueues, resident: &Resident<'_>) -> bool {
        has_aged(queues, resident.age)
    }

    /// Whether the nearest deadline goes before all queues.
    fn follows_deadlines(&self) -> bool {
        false
    }

    /// Scores the oldest entry of a queue. The highest score among all queues marks the victim. Age breaks ties.
    fn score(&self, _: &RankedQueues, _: &EvictionHistory, _: &Resident<'_>) -> i128 {
        0
    }

    /// The grade with which a victim is queued again, if it shall stay.
    fn second_chance(&self, _: &RankedQueues, _: &Resident<'_>) -> Option<Grade> {
        None
    }

    /// The entry is about to be evicted.
    fn on_evict(&self, _: &RankedQueues, _: &mut EvictionHistory, _: &Resident<'_>) {}
}

/// A younger entry is far from the cold end, so its promotion can wait.
#[inline]
pub(super) fn has_aged(queues: &RankedQueues, age: u64) -> bool {
    age > queues.len / 4
}
