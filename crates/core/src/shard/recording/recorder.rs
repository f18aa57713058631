//! Turns the changes of apply into numbered effects. It exists only while the group has a lease.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};

use bytes::Bytes;

use super::effect_ring::{Attachment, EffectHeader, EffectRing};
use super::pinned_trees::PinnedTrees;
use crate::feed::{Content, Detail, Point, RecordBody};
use crate::redis::cause::Cause;
use crate::shard::keyspace::{EntryRef, slot_of_position};
use crate::types::{MigrationId, SlotSet, Version};

/// Incoming migrations whose points are remembered.
const ARRIVALS_MAX: usize = 1024;
/// The effects that one fence holds back may take one part in this many of the ring's size.
const HELD_SHARE: usize = 2;

/// The effects in fenced slots. They count only if the migration is aborted: the target has the keys as of the fence.
#[derive(Debug)]
struct HeldEffects {
    slots: SlotSet,
    effects: Vec<(EffectHeader, Bytes)>,
    bytes: usize,
}

/// The recording state of one replica.
#[derive(Debug)]
pub struct Recorder {
    pub ring: EffectRing,
    /// The point from which effects have the contents of collections.
    pub replication_floor: Option<Point>,
    /// The cause of the next changes.
    pub cause: Cause,
    /// The keys of a migration arrive. They are no effects: readers know them from the source.
    pub skips_inserts: bool,
    /// A large collection has lost its last element, and is removed next. Readers know it by this version.
    pub emptied: Option<Version>,
    /// The current group. Invariant: only grows, and depends on nothing but the log.
    point: Point,
    /// If false, each effect is a group of its own.
    is_atomic: bool,
    /// Lacks a fence that was not recorded, or that held back too much.
    fences: BTreeMap<MigrationId, HeldEffects>,
    arrivals: VecDeque<(MigrationId, Point)>,
    /// Reads share the machine, and pin collections. Nothing waits under this lock.
    pins: Mutex<PinnedTrees>,
}

impl Recorder {
    pub fn new(floor: Point, bytes_max: usize) -> Self {
        Recorder {
            ring: EffectRing::new(floor, bytes_max),
            replication_floor: None,
            cause: Cause::default(),
            skips_inserts: false,
            emptied: None,
            point: floor,
            is_atomic: false,
            fences: BTreeMap::new(),
            arrivals: VecDeque::new(),
            pins: Mutex::default(),
        }
    }

    pub fn pins(&self) -> MutexGuard<'_, PinnedTrees> {
        self.pins.lock().expect("nothing panics under this lock")
    }

    /// The first point that can be read at this detail; `None` if the detail is not recorded.
    pub fn floor(&self, detail: Detail) -> Option<Point> {
        match detail {
            Detail::Keys | Detail::Values => Some(self.ring.floor()),
            Detail::Replication | Detail::Deltas => {
                Some(self.replication_floor?.max(self.ring.floor()))
            }
        }
    }

    pub fn begin_entry(&mut self, index: u64) {
        (self.point, self.is_atomic, self.cause) =
            (Point { index, group: 0 }, false, Cause::default());
    }

    pub fn begin_group(&mut self, is_atomic: bool) {
        self.point.group += 1;
        self.is_atomic = is_atomic;
    }

    fn next_point(&mut self) -> Point {
        let point = self.point;
        self.point.group += u32::from(!self.is_atomic);
        point
    }

    /// Records a change in a served slot. `change` describes the value by its previous one.
    pub fn record_key(
        &mut self,
        header: EffectHeader,
        entry: &EntryRef<'_>,
        change: Option<Attachment>,
        log_time_ms: u64,
    ) {
        let detail =
            if self.replication_floor.is_some() { Detail::Replication } else { Detail::Values };
        let content = if !header.has_content(detail) {
            (&[][..], None)
        } else if change.is_some() {
            (&[][..], change)
        } else {
            Attachment::of(entry)
        };
        if let Some(Attachment::Content(Content::Tree { digest, .. })) = content.1 {
            self.pins().pin((entry.key(), digest), entry.tree(), log_time_ms);
        }
        let point = self.next_point();
        self.ring.push_key(point, header, entry.key(), content);
    }

    pub fn record_slots(&mut self, body: RecordBody) {
        let point = self.next_point();
        self.ring.push_slots(point, body);
    }

    pub fn fenced(&mut self, migration: MigrationId, slots: SlotSet) {
        self.fences.insert(migration, HeldEffects { slots, effects: Vec::new(), bytes: 0 });
    }

    /// Takes a change in a slot that is not served: a removal, or a lock's new deadline. Only a fenced slot keeps it.
    pub fn hold_back(&mut self, header: EffectHeader, key: &[u8]) {
        let (slot, bytes_max) =
            (slot_of_position(header.scan_position), self.ring.bytes_max() / HELD_SHARE);
        if let Some(held) = self.fences.values_mut().find(|held| held.slots.contains(slot)) {
            held.effects.push((header, Bytes::copy_from_slice(key)));
            held.bytes += size_of::<(EffectHeader, Bytes)>() + key.len();
            self.fences.retain(|_, held| held.bytes <= bytes_max);
        }
    }

    pub fn unfenced(&mut self, migration: MigrationId) {
        let Some(held) = self.fences.remove(&migration) else {
            // Effects may be missing, and the rest of this entry may be numbered differently on other replicas.
            return self.ring.raise_floor(Point::after_entry(self.point.index));
        };
        for (header, key) in held.effects {
            let point = self.next_point();
            self.ring.push_key(point, header, &key, (&[], None));
        }
    }

    pub fn moved(&mut self, migration: MigrationId, slots: SlotSet) {
        self.fences.remove(&migration);
        self.record_slots(RecordBody::Moved { migration, slots });
    }

    /// The feed of the migration's slots continues here from the current point on.
    pub fn owned(&mut self, migration: MigrationId) {
        let point = self.next_point();
        self.arrivals.push_front((migration, point));
        self.arrivals.truncate(ARRIVALS_MAX);
    }

    pub fn arrival(&self, migration: MigrationId) -> Option<Point> {
        self.arrivals.iter().find(|(arrived, _)| *arrived == migration).map(|(_, point)| *point)
    }
}
