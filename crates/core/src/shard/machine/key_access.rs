//! Access by key, as an overlay needs it: whether the shard serves a key, its entry and its history.
//!
//! No look-up here reaps or touches an entry, so a leader may call them outside apply. `store` changes entries by id.

use super::Machine;
use crate::shard::keyspace::{Entry, EntryRef, slot_position, slot_position_last};
use crate::shard::migration::ownership::SlotState;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::slot::slot_of;
use crate::types::{Database, Refusal, Slot, Version, Watch};

impl Machine {
    #[inline]
    pub(super) fn serves_slot(&self, slot: Slot) -> bool {
        self.ownership.owned().contains(slot) && !self.is_incomplete(slot)
    }

    pub(super) fn not_owned(&self, key: &[u8]) -> Option<Refusal> {
        let owned = self.serves_slot(slot_of(key));
        (!owned && !is_disabled(Safeguard::OwnedSlots)).then(|| self.not_owner())
    }

    /// The refusal for a slot that is owned elsewhere, is migrating, or is incomplete at a follower.
    pub(in crate::shard) fn not_owner(&self) -> Refusal {
        Refusal::NotOwner { epoch: self.ownership.epoch() }
    }

    /// Refuses a slot that is not served here: for now if its owner is about to be decided, else for good.
    pub(super) fn check_script_slot(&self, slot: Slot) -> Result<(), Refusal> {
        if self.refuses_locked(slot) {
            return Err(Refusal::SlotLocked);
        }
        if self.ownership.owned().contains(slot) {
            return if self.is_incomplete(slot) { Err(self.not_owner()) } else { Ok(()) };
        }
        let is_undecided = self.ownership.moves().any(|(migration, state)| {
            matches!(state, SlotState::Fenced | SlotState::Sealed)
                && self.ownership.moving(migration).is_some_and(|slots| slots.contains(slot))
        });
        Err(if is_undecided { self.not_owner() } else { Refusal::ForeignKey { slot: slot.0 } })
    }

    /// Refuses a listing of all owned slots while one is locked, or a follower copies it.
    pub(super) fn check_listable(&self) -> Result<(), Refusal> {
        match self.has_incomplete(self.ownership.owned()) {
            true => Err(self.not_owner()),
            false if self.prepared().is_some() => Err(Refusal::SlotLocked),
            false => Ok(()),
        }
    }

    /// The entry of a key, even if it has expired.
    pub(super) fn entry(&self, key: &[u8]) -> Option<EntryRef<'_>> {
        self.keyspace.find(self.keyspace.hash_of(key), key).map(|id| self.keyspace.get(id))
    }

    /// A key's entry, and the touch to log for reading it.
    ///
    /// # Errors
    /// The shard does not serve the key's slot.
    pub(super) fn copy_for_overlay(
        &self,
        key: &[u8],
    ) -> Result<(Option<Entry>, Option<u32>), Refusal> {
        self.check_script_slot(slot_of(key))?;
        Ok((self.entry(key).map(EntryRef::to_entry), self.wants_touch(key)))
    }

    /// Upper bound of the bytes that a step returns of this key's value.
    pub(super) fn string_bytes(&self, key: &[u8]) -> usize {
        self.entry(key).filter(|entry| !entry.is_collection()).map_or(0, |entry| entry.value_len())
    }

    /// Whether a key that was watched as absent may have existed since. There are no false negatives. Below level 5, any
    /// flush and any removal in the key's bucket cause a false positive.
    pub(super) fn changed_since_watch(&self, watch: &Watch) -> bool {
        let Some(Version(since)) = watch.since else { return false };
        let hash = self.keyspace.hash_of(&watch.key);
        let removed = match self.level.has_removed_keys() {
            true => self.removed_keys.last(Database::of(&watch.key), hash),
            false => self.removals.last(hash),
        };
        let slot = slot_of(&watch.key);
        let acquired = self.ownership.acquired_version(slot);
        if since >= acquired {
            return removed > since;
        }
        // The watch began before the slot migrated here. Without a handover, that part of the key's history is unknown.
        let handover = self.removed_keys.handover(self.ownership.last_migration(slot));
        removed > acquired || handover.is_none_or(|known| known.has_existed_since(hash, since))
    }

    /// Without the keys of slots that have left.
    pub(super) fn keys_alive_at(&self, database: Database, log_time_ms: u64) -> usize {
        let hidden = self.ownership.hidden();
        let hidden = hidden.iter().flat_map(|slot| {
            let (first, last) = (slot_position(slot), slot_position_last(slot));
            self.keyspace.walk_in(|of| of == database, first, last)
        });
        let hidden = hidden.filter(|(_, entry)| entry.is_alive(log_time_ms)).count();
        self.keyspace.totals(database).keys - self.expired_keys(database, log_time_ms) - hidden
    }

    /// Gives a key its earlier entry, or none. Only for an overlay's own machine.
    pub(super) fn reset_key(&mut self, key: &[u8], old: Option<&Entry>) {
        if let Some(id) = self.keyspace.find(self.keyspace.hash_of(key), key) {
            self.remove(id);
        }
        if let Some(old) = old {
            self.insert(&old.view());
        }
    }
}
