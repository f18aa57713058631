//! Access by key, as an overlay needs it: whether the shard serves a key, its entry and its history.
//!
//! No look-up here reaps or touches an entry, so a leader may call them outside apply. `store` changes entries by id.

use super::Machine;
use crate::shard::keyspace::{Entry, EntryRef, slot_position, slot_position_last};
use crate::shard::migration::ownership::SlotState;
use crate::shard::removal_handover::{RemovalHandover, hash_of_delete};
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
        self.is_noted_since(slot_of(&watch.key), since, removed, &[hash])
    }

    /// Whether a key may have been deleted after this version, or written and then removed. There are no false negatives.
    pub(super) fn removed_since_token(&self, key: &[u8], since: u64) -> bool {
        let (hash, slot) = (self.keyspace.hash_of(key), slot_of(key));
        let removed = self.removals.last(hash);
        if !self.level.has_deleted_keys() {
            return removed.max(self.ownership.acquired_version(slot)) > since;
        }
        let removed = removed
            .max(self.removed_keys.last(Database::of(key), hash))
            .max(self.removed_keys.last_delete(hash));
        self.is_noted_since(slot, since, removed, &[hash, hash_of_delete(hash)])
    }

    /// `removed` is the key's last version in this shard's tables. A handover has the key under one of `hashes`.
    fn is_noted_since(&self, slot: Slot, since: u64, removed: u64, hashes: &[u32]) -> bool {
        let acquired = self.ownership.acquired_version(slot);
        if since >= acquired {
            return removed > since;
        }
        // The slot has migrated here since. Without a handover, that part of the key's history is unknown.
        removed > acquired
            || self
                .handover_of(slot)
                .is_none_or(|known| hashes.iter().any(|hash| known.has_existed_since(*hash, since)))
    }

    fn handover_of(&self, slot: Slot) -> Option<&RemovalHandover> {
        self.removed_keys.handover(self.ownership.last_migration(slot))
    }

    /// The version of the shard that the key's slot came from, at that time.
    pub fn source_version(&self, key: &[u8]) -> Option<Version> {
        self.handover_of(slot_of(key)).map(|handover| Version(handover.source_version))
    }

    /// They change with each write, also with the delete of an absent key.
    pub(super) fn effect_digests(&self) -> [u64; 3] {
        [self.content_digest, self.removals.digest(), self.removed_keys.keys_digest()]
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
