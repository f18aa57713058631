//! The log index at which each key last changed, or a later one. Not replicated.
//!
//! Versions would not do: an eviction has none, a prepared batch has old ones, and a migrated key keeps its own.

use super::Machine;
use crate::types::commands::LastChange;

const BUCKETS: usize = 4 * 1024;

#[derive(Clone, Copy, Debug, Default)]
struct ChangeBucket {
    /// The key that changed last, and when. So one hot key does not disturb the readers of its neighbours.
    hash: u32,
    index: u64,
    /// The last change of any other key.
    others_index: u64,
}

#[derive(Debug, Default)]
pub(super) struct ChangeIndexes {
    /// Empty unless the machine serves reads.
    buckets: Vec<ChangeBucket>,
    /// Every key may have changed at this index.
    floor: u64,
}

impl ChangeIndexes {
    #[inline]
    pub(super) fn note(&mut self, hash: u32, index: u64) {
        let Some(bucket) = self.buckets.get_mut(hash as usize % BUCKETS) else { return };
        if bucket.hash != hash {
            (bucket.hash, bucket.others_index) = (hash, bucket.index);
        }
        bucket.index = index;
    }

    fn last(&self, hash: u32) -> u64 {
        let Some(bucket) = self.buckets.get(hash as usize % BUCKETS) else { return u64::MAX };
        self.floor.max(if bucket.hash == hash { bucket.index } else { bucket.others_index })
    }
}

impl Machine {
    pub(super) fn track_changes(&mut self) {
        self.changes.buckets = vec![ChangeBucket::default(); BUCKETS];
        self.note_all_changed();
    }

    /// Counts the current log entry as a change of every key. Call it once a restored machine knows its index.
    pub fn note_all_changed(&mut self) {
        self.changes.floor = self.feed.applied;
    }

    /// `u64::MAX` if it is unknown. That is no `NotOwner`: no retry would find one owner for slots that have parted.
    pub(super) fn last_change(&self, query: &LastChange) -> u64 {
        if query.hash_seed != self.keyspace.seed()
            || !query.slots().all(|slot| self.serves_slot(slot))
        {
            return u64::MAX;
        }
        let last = query.hashes().map(|hash| self.changes.last(hash)).max().unwrap_or(0);
        if self.has_unreaped(query) { last.max(self.feed.applied) } else { last }
    }

    /// Whether a key or a field of it has expired at an unknown index.
    fn has_unreaped(&self, query: &LastChange) -> bool {
        let mut ids = Vec::new();
        self.deadlines.first().is_some_and(|first_ms| first_ms <= self.log_time_ms)
            && query.hashes().any(|hash| {
                self.keyspace.find_hash(hash, &mut ids);
                ids.iter().map(|id| self.keyspace.get(*id)).any(|entry| {
                    !entry.is_alive(self.log_time_ms) || entry.has_expired_field(self.log_time_ms)
                })
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::machine::tests::{apply, at, config, delete, put, set};
    use crate::testing::mutant::{Safeguard, disable};
    use crate::types::slot::slot_of;
    use crate::types::{Condition, Expiry};

    fn tracked() -> Machine {
        let mut machine = Machine::new(config(1 << 20));
        machine.track_changes();
        apply(&mut machine, &at(0, vec![put("a", "1"), put("b", "1")]));
        machine
    }

    fn last(machine: &Machine, key: &str) -> u64 {
        let keys = [(machine.keyspace.hash_of(key.as_bytes()), slot_of(key.as_bytes()))];
        machine.last_change(&LastChange::new("a".into(), machine.hash_seed(), keys.into_iter()))
    }

    #[test]
    fn writes_deletes_and_expiries_are_changes_of_their_keys() {
        let machine = &mut tracked();
        apply(machine, &at(0, vec![delete("b", Condition::Always)]));
        assert_eq!(["a", "b", "c"].map(|key| last(machine, key)), [1, 2, 0]);
        let expiring = |n: u32| set(&n.to_string(), "v", Expiry::AfterMs(5), Condition::Always);
        apply(machine, &at(0, (0..1_000).map(expiring).collect()));
        apply(machine, &at(9, Vec::new()));
        assert!((2..1_000).contains(&machine.keys()), "only some are reaped");
        assert!((0..1_000).all(|n| last(machine, &n.to_string()) == 4));
    }

    #[test]
    fn a_neighbour_hides_no_change() {
        let (changes, neighbour) = (&mut tracked().changes, 7 + BUCKETS as u32);
        for (hash, index) in [(7, 3), (neighbour, 4), (neighbour, 5)] {
            changes.note(hash, index);
        }
        assert_eq!([changes.last(7), changes.last(neighbour)], [3, 5]);
    }

    #[test]
    fn without_mark_removals_an_eviction_is_no_change() {
        let evicted_at = || {
            let machine = &mut tracked();
            let large = |n: u32| put(&n.to_string(), &"v".repeat(16_000));
            apply(machine, &at(0, (0..70).map(large).collect()));
            assert!(machine.entry(b"a").is_none());
            last(machine, "a")
        };
        assert_eq!(evicted_at(), 2);
        let _off = disable(Safeguard::MarkRemovals);
        assert_eq!(evicted_at(), 1);
    }
}
