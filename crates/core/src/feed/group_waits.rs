//! Keeps an atomic group together when one of its slots has just migrated.
//!
//! A transaction in the target can write an old slot and a new one while the reader still follows the new one in the
//! source. The reader then stops before that group until the slot arrives. The slot may instead be past the group,
//! because it started or resynced later. A confirmed read that finds it served by its current shard proves that.

use std::collections::BTreeMap;

use super::cursor::{Cursor, Track};
use super::position::FeedPosition;
use crate::types::{ShardId, SlotSet};

#[derive(Clone, Debug)]
struct GroupWait {
    group: FeedPosition,
    /// The slots of the group that are not known to be past it.
    slots: SlotSet,
    /// The number of the reader's last request before the wait.
    since: u64,
}

impl GroupWait {
    /// The tracks that may still lead to the group.
    fn awaited<'a>(&self, cursor: &'a Cursor) -> impl Iterator<Item = (&'a Track, &'a SlotSet)> {
        cursor.tracks().filter(|(track, slots)| {
            track.resync.is_none()
                && !track.position.has_reached(&self.group)
                && slots.intersects(&self.slots)
        })
    }

    /// Whether reading the group's shard cannot advance any slot.
    fn blocks(&self, cursor: &Cursor) -> bool {
        cursor.first_unread(self.group.shard, self.group.generation) == Some(self.group)
            && self.awaited(cursor).next().is_some()
    }
}

/// For each shard, the group before which the reader has stopped.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupWaits(BTreeMap<ShardId, GroupWait>);

impl GroupWaits {
    /// Whether the group must wait for some of its `absent` slots. `requests` counts the reader's requests.
    pub fn must_wait(
        &mut self,
        cursor: &Cursor,
        group: FeedPosition,
        absent: SlotSet,
        requests: u64,
    ) -> bool {
        let known = self.0.remove(&group.shard).filter(|wait| wait.group == group);
        let wait = known.unwrap_or(GroupWait { group, slots: absent, since: requests });
        let waits = wait.awaited(cursor).next().is_some();
        if waits {
            self.0.insert(group.shard, wait);
        }
        waits
    }

    pub fn blocks(&self, cursor: &Cursor, shard: ShardId) -> bool {
        self.0.get(&shard).is_some_and(|wait| wait.blocks(cursor))
    }

    /// Whether a group waits for a slot that the reader follows in this shard.
    pub fn awaits(&self, cursor: &Cursor, shard: ShardId) -> bool {
        let blocking = self.0.values().filter(|wait| wait.blocks(cursor));
        blocking
            .flat_map(|wait| wait.awaited(cursor))
            .any(|(track, _)| track.position.shard == shard)
    }

    /// The confirmed request with this number has brought these slots up to date.
    pub fn on_confirmed(&mut self, request: u64, slots: &SlotSet) {
        let earlier = self.0.values_mut().filter(|wait| wait.since < request);
        earlier.for_each(|wait| wait.slots.remove_all(slots));
    }

    /// The slots for which shards wait in a cycle, as after simultaneous migrations in opposite directions.
    pub fn deadlocked(&self, cursor: &Cursor) -> Option<SlotSet> {
        let mut stuck: Vec<&GroupWait> =
            self.0.values().filter(|wait| wait.blocks(cursor)).collect();
        loop {
            let is_stuck = |(track, _): (&Track, &SlotSet)| {
                track.is_reading()
                    && stuck.iter().any(|wait| track.position.has_reached(&wait.group))
            };
            match stuck.iter().position(|wait| !wait.awaited(cursor).any(is_stuck)) {
                Some(free) => stuck.swap_remove(free),
                None => return stuck.first().map(|wait| wait.slots.clone()),
            };
        }
    }
}
