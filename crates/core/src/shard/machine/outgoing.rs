//! The leader reads the slots of an outgoing migration (see `shard::migration::outgoing`). Nothing here changes
//! replicated state.

use super::Machine;
use crate::shard::eviction::Links;
use crate::shard::keyspace::{
    EntryId, EntryRef, slot_of_position, slot_position, slot_position_last,
};
use crate::shard::migration::catch_up::{FENCED_ENTRY_BYTES_MAX, FENCED_TREE_BYTES_MAX};
pub use crate::shard::migration::outgoing::MigrationLag;
use crate::shard::migration::outgoing::{FinalDelta, OutgoingMigration, PartWriter};
use crate::shard::migration::outgoing_trees::TreeDelta;
use crate::shard::removal_handover::RemovalHandover;
use crate::shard::removed_keys::handover_record;
use crate::shard::replies::popped_keys::PoppedKey;
use crate::shard::replies::unconfirmed_pops::UnconfirmedPop;
use crate::shard::unfilled::Unfilled;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::{Manifest, MigrationId, Part, Slot, SlotSet};

impl Machine {
    /// Starts tracking changes to the slots of a migration, in place of any other migration.
    pub fn follow(&mut self, migration: MigrationId, slots: SlotSet) {
        self.retries.caller_ids.follow(slots.clone());
        self.outgoing = Some(Box::new(OutgoingMigration::new(migration, slots)));
    }

    /// Stops tracking the slots of a migration.
    pub fn unfollow(&mut self, migration: MigrationId) {
        if let Some(outgoing) = self.outgoing.take_if(|outgoing| outgoing.migration == migration) {
            self.garbage.trees.extend(outgoing.trees.into_clones());
            self.retries.caller_ids.unfollow();
        }
    }

    /// `None` if the migration is not tracked.
    pub fn lag(&self, migration: MigrationId) -> Option<MigrationLag> {
        let outgoing = self.outgoing.as_ref().filter(|out| out.migration == migration)?;
        let lag = outgoing.lag(self.unsent_reply_pieces(outgoing));
        Some(MigrationLag { unread: lag.unread || self.retries.caller_ids.has_unread(), ..lag })
    }

    fn unsent_reply_pieces(&self, outgoing: &OutgoingMigration) -> usize {
        let unsent = outgoing.replies.unsent_pieces(&self.migrating_replies(&outgoing.slots));
        unsent + usize::from(self.holds_large_reply(&outgoing.slots))
    }

    /// The unsent changes of large collections; `None` if the migration is not tracked.
    pub fn tree_delta(&self, migration: MigrationId) -> Option<TreeDelta> {
        let outgoing = self.outgoing.as_ref().filter(|out| out.migration == migration)?;
        Some(outgoing.trees.delta(&self.keyspace))
    }

    /// Reads the unread positions, and after those the changed ones, the large collections, a piece of a large reply and
    /// caller ids.
    /// Returns one part, or several if the last record does not fit. `None` if the migration is not tracked.
    pub fn next_parts_lazily(
        &mut self,
        migration: MigrationId,
        number: u32,
    ) -> Option<Vec<Unfilled<Part>>> {
        let mut outgoing = self.outgoing.take_if(|out| out.migration == migration)?;
        let mut writer = PartWriter::new(number);
        if outgoing.next.is_none() {
            while !writer.is_full()
                && let Some(position) = outgoing.pop_changed()
            {
                writer.begin(position);
                self.at(position).for_each(|(entry, mark)| writer.entry(position, &entry, mark));
                writer.end(position);
            }
            self.read_trees(&mut outgoing, &mut writer);
            for piece in outgoing.replies.next_pieces(&self.migrating_replies(&outgoing.slots)) {
                writer.tree_record(&piece.to_record());
            }
            self.retries.caller_ids.read_pages();
        } else {
            self.read_unread_positions(&mut outgoing, &mut writer);
        }
        self.retries.caller_ids.take_records().iter().for_each(|record| writer.tree_record(record));
        self.outgoing = Some(outgoing);
        Some(writer.finish())
    }

    /// Reads about one page: the target inserts its elements one by one.
    fn read_trees(&mut self, outgoing: &mut OutgoingMigration, writer: &mut PartWriter) {
        let (mut bytes, was_sending) = (0, outgoing.trees.is_sending());
        while let Some(record) = outgoing.trees.next_record(&self.keyspace, &mut self.garbage.trees)
        {
            writer.tree_record(&record);
            bytes += record.len();
            // Once a collection has taken several parts, the leader looks at the lag before it begins the next.
            if bytes >= TRANSFER_PAGE_BYTES || outgoing.trees.is_sending() || was_sending {
                break;
            }
        }
    }

    /// Entries at a position, with their marks; no large collections.
    fn at(&self, position: u32) -> impl Iterator<Item = (EntryRef<'_>, u64)> {
        self.keyspace
            .places(position, position)
            .map(|(_, id)| self.marked(id))
            .filter(|(entry, _)| entry.tree().is_none())
    }

    fn marked(&self, id: EntryId) -> (EntryRef<'_>, u64) {
        (self.keyspace.get(id), self.keyspace.link(id).mark)
    }

    /// Reads positions that were not read yet, all entries of each.
    fn read_unread_positions(&self, outgoing: &mut OutgoingMigration, writer: &mut PartWriter) {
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
                outgoing.count(&entry);
                if entry.tree().is_some() {
                    outgoing.trees.on_read(entry.key());
                    writer.skip();
                } else {
                    writer.entry(position, &entry, mark);
                }
            }
        }
        if writer.adds() {
            // The next part starts at the following position.
            outgoing.next = reached.and_then(|position| position.checked_add(1));
            return;
        }
        writer.end(u32::MAX);
        outgoing.next = None;
    }

    /// Called at the fence. Captures the unsent data of tracked slots now, so that later expiry or eviction here
    /// does not change what the target gets.
    pub(super) fn capture_final_delta(&mut self, migration: MigrationId) {
        let Some(mut outgoing) = self.outgoing.take_if(|out| out.migration == migration) else {
            return;
        };
        let is_small = outgoing.changed_bytes() <= FENCED_ENTRY_BYTES_MAX
            && self.unsent_reply_pieces(&outgoing) == 0
            && !self.retries.caller_ids.has_unread();
        if is_small && outgoing.next.is_none() && outgoing.final_delta.is_none() {
            let owned = |(entry, mark): (EntryRef<'_>, u64)| (entry.to_entry(), mark);
            let changed = std::iter::from_fn(|| outgoing.pop_changed());
            let changed = changed.map(|at| (at, self.at(at).map(owned).collect())).collect();
            let (keys, digest) = outgoing.totals();
            let manifest = Manifest {
                parts: 0,
                keys,
                digest,
                log_time_ms: self.log_time_ms,
                version: self.version,
                ages_ms: self.retries.forgotten(),
                script_time_us: self.script_clock.0,
            };
            let sessions = self.sessions_to_send(migration, &outgoing.slots);
            let feed_lease = self.feed.lease.remaining(self.log_time_ms);
            let mut trees = self.retries.caller_ids.take_last_records();
            trees.retain(|_| self.level.has_caller_ids());
            let delta = FinalDelta { feed_lease, changed, trees, sessions, manifest };
            outgoing.final_delta = Some((delta, outgoing.trees.delta(&self.keyspace)));
        }
        self.outgoing = Some(outgoing);
    }

    /// Takes the unsent data of slots that were fenced while they were tracked. `None` also if large collections have
    /// changed by more than `FENCED_TREE_BYTES_MAX`, or other entries by more than `FENCED_ENTRY_BYTES_MAX`, or if a
    /// large reply is unsent: the migration must be aborted.
    pub fn take_final_delta(&mut self, migration: MigrationId) -> Option<FinalDelta> {
        let outgoing = self.outgoing.as_mut().filter(|out| out.migration == migration)?;
        let (mut delta, trees) = outgoing.final_delta.take()?;
        // Later changes concern nobody.
        let slots = std::mem::take(&mut outgoing.slots);
        let mut trees = trees.encode_within(FENCED_TREE_BYTES_MAX)?;
        trees.append(&mut delta.trees);
        trees.extend(self.cursor_to_send(migration));
        trees.extend(self.popped.of_slots(&slots).map(PoppedKey::to_record));
        if !is_disabled(Safeguard::UnconfirmedPopsMove) {
            trees.extend(self.popped.unconfirmed.of_slots(&slots).map(UnconfirmedPop::to_record));
        }
        if self.level.has_removal_handovers() {
            trees.push(handover_record(migration, &self.removal_handover(&slots)));
        }
        Some(FinalDelta { trees, ..delta })
    }

    pub(super) fn removal_handover(&self, slots: &SlotSet) -> RemovalHandover {
        let acquired = slots.iter().map(|slot| self.ownership.acquired_version(slot));
        let floor = acquired.fold(self.removals.latest(), u64::max);
        self.removed_keys.to_hand_over(floor, self.version)
    }

    /// The logical bytes in these slots; `None` if they have more than `keys_max` keys. Linear in the keys.
    pub fn bytes_in(&self, slots: &SlotSet, keys_max: usize) -> Option<u64> {
        let walk = |slot| self.keyspace.walk(slot_position(slot), slot_position_last(slot));
        let mut entries = slots.iter().flat_map(walk);
        let bytes: u64 = entries.by_ref().take(keys_max).map(|(_, entry)| entry.bytes()).sum();
        entries.next().is_none().then_some(bytes)
    }

    /// The first slots of `among` that together hold about `keys_max` keys and `bytes_max` logical bytes; at least
    /// one.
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
                    // A slot that exceeds the limits migrates alone.
                    portion.insert(slot);
                    return portion;
                }
            }
            portion.insert(slot);
        }
        portion
    }
}
