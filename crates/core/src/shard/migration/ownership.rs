//! Which slots a group serves, and their states during a migration.
//!
//! Ownership is replicated state. It begins with the slots that the controller gave the group (`Genesis` of the
//! routing table) and changes only by log entries, so every replica answers alike, whatever table its node knows.
//! Each slot is in one state (docs/adr/0017-slot-migration.md):
//!
//! ```text
//! source   owned -> fenced -> dropping -> absent          after a commit
//!                          -> owned                       after an abort
//! target   absent -> staged -> sealed -> owned            after a commit
//!                                     -> discarding -> absent
//! ```
//!
//! A step acts only on slots that are in the state before it, by the same migration: all of them or none. A slot
//! remembers the highest migration that touched it, and an older one cannot begin there any more.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};

use crate::shard::digest::fold;
use crate::types::wire::{Error, get_u8, get_varint, put_varint};
use crate::types::{MigrationId, RoutingEpoch, SLOTS, Slot, SlotSet};

const WHAT: &str = "ownership of slots";

/// The state of migrating slots.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotState {
    /// The source does not serve them; an abort gives them back.
    Fenced,
    /// The target receives their entries.
    Staged,
    /// The target has all of them, and serves them if the migration is committed.
    Sealed,
    /// The source removes their entries.
    Dropping,
    /// The target discards the entries that it received.
    Discarding,
}

/// The slots of one migration.
#[derive(Clone, PartialEq, Eq, Debug)]
struct MigratingSlots {
    slots: SlotSet,
    slot_state: SlotState,
}

/// The migration history of one slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct SlotHistory {
    /// The highest migration that touched it.
    migration: MigrationId,
    /// The group's version when it acquired the slot; 0 if the slot never migrated here.
    acquired_version: u64,
}

/// The slots that a group serves, and those that migrate from or to it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ownership {
    /// Served. Invariant: none of them is in `moves`.
    owned: SlotSet,
    /// Invariant: a slot is in one of them at most.
    moves: BTreeMap<MigrationId, MigratingSlots>,
    histories: BTreeMap<Slot, SlotHistory>,
    /// The last migration begun before the group was created. Steps of migrations up to it concern an earlier
    /// generation.
    after: MigrationId,
    /// The newest routing epoch that any step carried.
    epoch: RoutingEpoch,
    /// The group's initial slots are unknown: a slot that migrates here is assumed not to be one of them.
    guessed: bool,
}

impl Ownership {
    pub fn new(owned: SlotSet) -> Self {
        Ownership { owned, ..Ownership::default() }
    }

    /// The group takes part only in migrations after this one.
    pub fn after(self, migration: MigrationId) -> Self {
        Ownership { after: migration, ..self }
    }

    /// For replaying the log of a group whose initial slots are unknown.
    pub fn guessed() -> Self {
        Ownership { guessed: true, ..Self::new(SlotSet::all()) }
    }

    /// Slots served.
    pub fn owned(&self) -> &SlotSet {
        &self.owned
    }

    /// The newest routing epoch known here. A `NotOwner` refusal carries it.
    pub fn epoch(&self) -> RoutingEpoch {
        self.epoch
    }

    /// `None` if no slot of this migration is migrating here.
    pub fn slot_state(&self, migration: MigrationId) -> Option<SlotState> {
        self.moves.get(&migration).map(|moving| moving.slot_state)
    }

    /// The migrations that this group takes part in, and their states.
    pub fn moves(&self) -> impl Iterator<Item = (MigrationId, SlotState)> + '_ {
        self.moves.iter().map(|(migration, moving)| (*migration, moving.slot_state))
    }

    /// Whether a migration is between its fence or seal and its end.
    pub fn is_handing_over(&self) -> bool {
        self.moves().any(|(_, slot_state)| slot_state != SlotState::Staged)
    }

    /// The slots of a migration in progress.
    pub fn moving(&self, migration: MigrationId) -> Option<&SlotSet> {
        self.moves.get(&migration).map(|moving| &moving.slots)
    }

    /// Slots whose entries are in the keyspace but are not served.
    pub fn hidden(&self) -> SlotSet {
        let mut hidden = SlotSet::empty();
        let held = |moving: &&MigratingSlots| {
            matches!(moving.slot_state, SlotState::Fenced | SlotState::Dropping)
        };
        self.moves.values().filter(held).for_each(|moving| hidden.insert_all(&moving.slots));
        hidden
    }

    /// Slots whose entries are all in the keyspace: those served, and those fenced.
    pub fn held(&self) -> SlotSet {
        let mut held = self.owned.clone();
        let fenced = self.moves.values().filter(|moving| moving.slot_state == SlotState::Fenced);
        fenced.for_each(|moving| held.insert_all(&moving.slots));
        held
    }

    /// The highest migration that has touched each slot here, for the slots that any has.
    pub fn last_migrations(&self) -> impl Iterator<Item = (Slot, MigrationId)> + '_ {
        self.histories.iter().map(|(slot, history)| (*slot, history.migration))
    }

    /// The highest migration that has touched this slot here.
    pub fn last_migration(&self, slot: Slot) -> MigrationId {
        self.histories.get(&slot).copied().unwrap_or_default().migration
    }

    /// The group's version when it acquired this slot. The earlier history of the slot's keys is unknown here.
    pub fn acquired_version(&self, slot: Slot) -> u64 {
        if self.histories.is_empty() {
            0
        } else {
            self.histories.get(&slot).map_or(0, |history| history.acquired_version)
        }
    }

    /// Records the routing epoch that a step carried.
    pub fn observe_epoch(&mut self, epoch: RoutingEpoch) {
        self.epoch = self.epoch.max(epoch);
    }

    /// Whether the migration began after the group was created, and neither it nor a later one touched these slots.
    fn is_new(&self, migration: MigrationId, slots: &SlotSet) -> bool {
        migration > self.after
            && self
                .histories
                .iter()
                .all(|(slot, history)| history.migration < migration || !slots.contains(*slot))
    }

    fn record_migration(&mut self, migration: MigrationId, slots: &SlotSet) {
        for slot in slots.iter() {
            let history = self.histories.entry(slot).or_default();
            history.migration = history.migration.max(migration);
        }
    }

    /// The target begins to stage the slots. False if it has one of them, or a later migration was here.
    pub fn begin(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        if let Some(moving) = self.moves.get(&migration) {
            return moving.slot_state == SlotState::Staged && moving.slots == *slots;
        }
        if self.guessed && self.is_new(migration, slots) {
            self.owned.remove_all(slots);
        }
        let taken =
            self.owned.intersects(slots) || self.moves.values().any(|m| m.slots.intersects(slots));
        if slots.is_empty() || taken || !self.is_new(migration, slots) {
            return false;
        }
        self.record_migration(migration, slots);
        self.moves.insert(
            migration,
            MigratingSlots { slots: slots.clone(), slot_state: SlotState::Staged },
        );
        true
    }

    /// The source stops serving the slots. False if it does not own all of them, or a later migration was here.
    pub fn fence(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        if let Some(moving) = self.moves.get(&migration) {
            return moving.slot_state == SlotState::Fenced && moving.slots == *slots;
        }
        if slots.is_empty() || !self.owned.contains_all(slots) || !self.is_new(migration, slots) {
            return false;
        }
        self.record_migration(migration, slots);
        self.owned.remove_all(slots);
        self.moves.insert(
            migration,
            MigratingSlots { slots: slots.clone(), slot_state: SlotState::Fenced },
        );
        true
    }

    /// The target has received all entries.
    pub fn seal(&mut self, migration: MigrationId) -> bool {
        self.transition(migration, SlotState::Staged, SlotState::Sealed)
    }

    /// The target serves the slots; `version` is above all imported ones. False unless they are sealed, or served.
    pub fn own(&mut self, migration: MigrationId, slots: &SlotSet, version: u64) -> bool {
        if self.slot_state(migration) != Some(SlotState::Sealed) {
            return self.owned.contains_all(slots);
        }
        let Some(moving) = self.moves.remove(&migration) else { return false };
        self.owned.insert_all(&moving.slots);
        for slot in moving.slots.iter() {
            self.histories.entry(slot).or_default().acquired_version = version;
        }
        true
    }

    /// The source begins to remove the slots' entries.
    pub fn drop_fenced(&mut self, migration: MigrationId) -> bool {
        self.transition(migration, SlotState::Fenced, SlotState::Dropping)
    }

    /// The source serves the slots again. If they are not fenced, this migration can no longer fence them.
    pub fn unfence(&mut self, migration: MigrationId, slots: &SlotSet) {
        self.record_migration(migration, slots);
        if self.slot_state(migration) == Some(SlotState::Fenced)
            && let Some(moving) = self.moves.remove(&migration)
        {
            self.owned.insert_all(&moving.slots);
        }
    }

    /// The target discards the staged slots. If they are not staged, this migration can no longer stage them.
    pub fn discard(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        self.record_migration(migration, slots);
        self.transition(migration, SlotState::Staged, SlotState::Discarding)
            || self.transition(migration, SlotState::Sealed, SlotState::Discarding)
    }

    /// All entries of the dropped or discarded slots are gone.
    pub fn freed(&mut self, migration: MigrationId) {
        if let Some(SlotState::Dropping | SlotState::Discarding) = self.slot_state(migration) {
            self.moves.remove(&migration);
        }
    }

    /// True if the slots are in state `to` afterwards.
    fn transition(&mut self, migration: MigrationId, from: SlotState, to: SlotState) -> bool {
        let Some(moving) = self.moves.get_mut(&migration) else { return false };
        if moving.slot_state == from {
            moving.slot_state = to;
        }
        moving.slot_state == to
    }

    pub fn digest(&self) -> u64 {
        let mut out = BytesMut::new();
        self.encode(&mut out);
        fold(&[xxhash_rust::xxh3::xxh3_64(&out)])
    }

    /// Slot histories are written in runs of slots that share one.
    pub fn encode(&self, out: &mut BytesMut) {
        self.owned.encode(out);
        put_varint(out, self.epoch.0);
        put_varint(out, self.after.0);
        put_varint(out, self.moves.len() as u64);
        for (migration, moving) in &self.moves {
            put_varint(out, migration.0);
            moving.slots.encode(out);
            out.put_u8(match moving.slot_state {
                SlotState::Fenced => 1,
                SlotState::Staged => 2,
                SlotState::Sealed => 3,
                SlotState::Dropping => 4,
                SlotState::Discarding => 5,
            });
        }
        let mut runs: Vec<(Slot, Slot, SlotHistory)> = Vec::new();
        for (slot, history) in &self.histories {
            match runs.last_mut() {
                Some((_, last, same)) if last.0 + 1 == slot.0 && same == history => *last = *slot,
                _ => runs.push((*slot, *slot, *history)),
            }
        }
        put_varint(out, runs.len() as u64);
        for (first, last, history) in runs {
            let numbers =
                [first.0.into(), last.0.into(), history.migration.0, history.acquired_version];
            numbers.into_iter().for_each(|number| put_varint(out, number));
        }
    }

    /// Reads what `encode` wrote.
    ///
    /// # Errors
    /// If the bytes are malformed, or a slot is in two states.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let malformed = || Error::Malformed { what: WHAT };
        let owned = SlotSet::decode(input)?;
        let epoch = RoutingEpoch(get_varint(input, WHAT)?);
        let after = MigrationId(get_varint(input, WHAT)?);
        let mut ownership = Ownership { owned, epoch, after, ..Ownership::default() };
        let mut seen = ownership.owned.clone();
        for _ in 0..get_varint(input, WHAT)? {
            let migration = MigrationId(get_varint(input, WHAT)?);
            let slots = SlotSet::decode(input)?;
            let slot_state = match get_u8(input, WHAT)? {
                1 => SlotState::Fenced,
                2 => SlotState::Staged,
                3 => SlotState::Sealed,
                4 => SlotState::Dropping,
                5 => SlotState::Discarding,
                tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
            };
            if seen.intersects(&slots) {
                return Err(malformed());
            }
            seen.insert_all(&slots);
            ownership.moves.insert(migration, MigratingSlots { slots, slot_state });
        }
        for _ in 0..get_varint(input, WHAT)? {
            let (first, last) = (get_varint(input, WHAT)?, get_varint(input, WHAT)?);
            let migration = MigrationId(get_varint(input, WHAT)?);
            let history = SlotHistory { migration, acquired_version: get_varint(input, WHAT)? };
            if last >= u64::from(SLOTS) {
                return Err(malformed());
            }
            let slots = (first..=last).map(|slot| Slot(slot as u16));
            ownership.histories.extend(slots.map(|slot| (slot, history)));
        }
        Ok(ownership)
    }
}

#[cfg(test)]
mod tests;
