//! What the leader of a group reads of slots that leave it: `core::outgoing`. Nothing here changes what is replicated.

use super::Machine;
use crate::shard::eviction::Eviction;
use crate::shard::keyspace::{Entry, EntryId, slot_of_position, slot_position, slot_position_last};
pub use crate::shard::outgoing::Behind;
use crate::shard::outgoing::{Outgoing, PartWriter, Rest};
use crate::types::{Manifest, MigrationId, Part, Slot, SlotSet};

impl Machine {
    /// Follows slots that leave, from now on. Those of another migration are followed no more.
    pub fn follow(&mut self, migration: MigrationId, slots: SlotSet) {
        self.outgoing = Some(Box::new(Outgoing::new(migration, slots)));
    }

    /// Follows the slots of a migration no more.
    pub fn unfollow(&mut self, migration: MigrationId) {
        self.outgoing.take_if(|outgoing| outgoing.migration == migration);
    }

    /// How far the leader is; `None` if it does not follow the migration.
    pub fn behind(&self, migration: MigrationId) -> Option<Behind> {
        self.outgoing.as_ref().filter(|out| out.migration == migration).map(|out| out.behind())
    }

    /// Reads what was not read yet, and after that what has changed: one part, or a few where one position holds more. `None` if the
    /// migration is not followed.
    pub fn next_parts(&mut self, migration: MigrationId, number: u32) -> Option<Vec<Part>> {
        let mut outgoing = self.outgoing.take_if(|out| out.migration == migration)?;
        let mut writer = PartWriter::new(number);
        if outgoing.next.is_none() {
            while !writer.is_full()
                && let Some(position) = outgoing.pop_changed()
            {
                writer.begin(position);
                self.at(position).for_each(|(entry, mark)| writer.entry(position, entry, mark));
                writer.end(position);
            }
        } else {
            self.read_on(&mut outgoing, &mut writer);
        }
        self.outgoing = Some(outgoing);
        Some(writer.finish())
    }

    /// Entries at a position, with their marks.
    fn at(&self, position: u32) -> impl Iterator<Item = (&Entry, u64)> {
        self.keyspace.places(position, position).map(|(_, id)| self.marked(id))
    }

    fn marked(&self, id: EntryId) -> (&Entry, u64) {
        let entry = self.keyspace.get(id);
        (entry, if entry.is_lock() { 0 } else { self.order.export(id) })
    }

    /// Reads positions that were not read yet, all entries of each.
    fn read_on(&self, outgoing: &mut Outgoing, writer: &mut PartWriter) {
        let Some(first) = outgoing.next else { return };
        let slots: Vec<Slot> =
            outgoing.slots.iter().filter(|slot| *slot >= slot_of_position(first)).collect();
        writer.begin(first);
        let mut reached = None;
        for slot in slots {
            let from = first.max(slot_position(slot));
            for (position, id) in self.keyspace.places(from, slot_position_last(slot)) {
                if writer.is_full() && reached != Some(position) {
                    outgoing.next = reached.and_then(|position| position.checked_add(1));
                    writer.end(reached.unwrap_or(first));
                    return;
                }
                reached = Some(position);
                let (entry, mark) = self.marked(id);
                outgoing.read(entry);
                writer.entry(position, entry, mark);
            }
        }
        if writer.adds() {
            // What follows is said from there on.
            outgoing.next = reached.and_then(|position| position.checked_add(1));
            return;
        }
        writer.end(u32::MAX);
        outgoing.next = None;
    }

    /// Slots were fenced. If they are followed, what is left of them is put aside as it is now: what expires or is
    /// evicted here from now on was there when they were fenced.
    pub(super) fn keep_rest(&mut self, migration: MigrationId) {
        let Some(mut outgoing) = self.outgoing.take_if(|out| out.migration == migration) else {
            return;
        };
        if outgoing.next.is_none() && outgoing.rest.is_none() {
            let owned = |(entry, mark): (&Entry, u64)| (entry.clone(), mark);
            let changed = std::iter::from_fn(|| outgoing.pop_changed());
            let changed = changed.map(|at| (at, self.at(at).map(owned).collect())).collect();
            let (keys, digest) = outgoing.whole();
            let manifest = Manifest {
                parts: 0,
                keys,
                digest,
                log_time_ms: self.log_time_ms,
                version: self.version,
                ages_ms: self.retries.forgotten(),
            };
            let sessions = self.sessions_to_send(migration, &outgoing.slots);
            outgoing.rest = Some(Rest { changed, sessions, manifest });
        }
        self.outgoing = Some(outgoing);
    }

    /// What is left to be sent of slots that were fenced while they were followed.
    pub fn take_rest(&mut self, migration: MigrationId) -> Option<Rest> {
        let outgoing = self.outgoing.as_mut().filter(|out| out.migration == migration)?;
        outgoing.rest.take()
    }

    /// An entry came, or went.
    pub(super) fn noted(&mut self, entry: &Entry, comes: bool) {
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.noted(entry, comes);
        }
    }

    /// Some of these slots that belong together: as many as have about so many keys and logical bytes, one at least.
    pub fn portion(&self, among: &SlotSet, keys_max: usize, bytes_max: u64) -> SlotSet {
        let (mut portion, mut keys, mut bytes) = (SlotSet::empty(), 0, 0);
        for slot in among.iter() {
            for (_, entry) in self.keyspace.walk(slot_position(slot), slot_position_last(slot)) {
                keys += 1;
                bytes += entry.bytes();
                if (keys > keys_max || bytes > bytes_max) && !portion.is_empty() {
                    return portion;
                }
                if keys > keys_max || bytes > bytes_max {
                    // One that is larger than a portion goes alone.
                    portion.insert(slot);
                    return portion;
                }
            }
            portion.insert(slot);
        }
        portion
    }
}
