//! `Migrate`: the steps by which slots leave or join this group. See `shard::migration::ownership` for their states.

use std::sync::Arc;

use bytes::Bytes;

use crate::shard::eviction::Grade;
use crate::shard::keyspace::{Entry, EntryId, slot_position, slot_position_last};
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::{Machine, entry_bytes_max};
use crate::shard::migration::large_replies::StagedReplies;
use crate::shard::migration::ownership::SlotState;
use crate::shard::migration::staging::{
    DecodedPart, SealedStaging, StagedEntry, StagedSession, Staging,
};
use crate::shard::removal_handover::RemovedKey;
use crate::shard::replies::popped_keys::PoppedKey;
use crate::testing::probe::{Probe, reached};
use crate::types::{
    Level, Manifest, Migrate, MigrationId, MigrationStep, Origin, Part, Reply, SlotSet,
};

/// Entries that one `Drop` step removes from slots that have left.
const FREE_STEP: usize = 1024;

impl Machine {
    /// Replies `Done` if the slots are in the step's target state, also if they already were. Otherwise replies
    /// `ConditionFailed` and changes nothing.
    pub(super) fn migrate(&mut self, migrate: &Migrate) -> Reply {
        let Migrate { migration, slots, epoch, step } = migrate;
        let migration = *migration;
        self.ownership.observe_epoch(*epoch);
        let done = match step {
            MigrationStep::Begin => self.begin(migration, slots),
            MigrationStep::Stage(part) => self.stage(migration, part),
            MigrationStep::Fence => self.fence(migration, slots),
            MigrationStep::Seal(manifest) => self.seal(migration, manifest),
            MigrationStep::Own => {
                self.note_all_changed();
                self.skipping_inserts(|machine| machine.own(migration, slots))
            }
            MigrationStep::Drop => {
                self.recording_move(migration, |ownership| ownership.drop_fenced(migration));
                self.free(migration);
                self.drop_cursors();
                true
            }
            MigrationStep::Unfence => {
                self.recording_move(migration, |ownership| ownership.unfence(migration, slots));
                true
            }
            MigrationStep::Discard => {
                if self.ownership.discard(migration, slots) {
                    // It takes long to drop.
                    self.garbage.stagings.extend(self.stagings.remove(&migration));
                    self.removed_keys.take_handover(migration);
                    self.ownership.freed(migration);
                }
                true
            }
        };
        if done { Reply::Done } else { Reply::ConditionFailed { current: None } }
    }

    fn begin(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        let begun = self.ownership.begin(migration, slots);
        if begun {
            reached(Probe::SlotsStaged);
            self.stagings.entry(migration).or_default();
        }
        begun
    }

    /// Parts are accepted in order, each once, as long as they fit.
    fn stage(&mut self, migration: MigrationId, part: &Part) -> bool {
        if self.ownership.slot_state(migration) != Some(SlotState::Staged) {
            return false;
        }
        let staged: u64 = self.stagings.values().map(|staging| staging.bytes()).sum();
        let Some(staging) = self.stagings.get(&migration) else { return false };
        if part.number != staging.next_part() {
            return part.number < staging.next_part();
        }
        let Ok(mut decoded) = DecodedPart::new(&self.keyspace, self.level, staging, part) else {
            return false;
        };
        // From level 2 on, the cache may have shrunk since a value was stored.
        let entry_max =
            if self.level == Level::ONE { self.largest_entry() } else { entry_bytes_max(u64::MAX) };
        let incoming = decoded.entries().map(|entry| entry.bytes()).sum::<u64>()
            + decoded.tree_growth(staging);
        let too_large = decoded.entries().any(|entry| entry.bytes() > entry_max);
        let locks: u64 = decoded.entries().filter(|e| e.is_lock()).map(|entry| entry.bytes()).sum();
        // As much as a shard may hold: one slot can hold all of another shard's data.
        let staged_max = self.quota_max();
        if too_large || staged + incoming > staged_max || self.exceeds_lock_budget(locks) {
            return false;
        }
        if !decoded.replies.is_empty() && !self.has_room_for_reply_piece() {
            return false;
        }
        self.feed.lease.inherit(decoded.feed_lease, self.log_time_ms);
        if let Some(handover) = decoded.handover.take() {
            self.removed_keys.put_handover(migration, handover);
        }
        let staging = self.stagings.get_mut(&migration);
        staging
            .map(|staging| {
                Arc::make_mut(staging).apply_part(part, decoded, &mut self.garbage.trees)
            })
            .is_some()
    }

    fn fence(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        if self.holds_large_reply(slots) {
            return false;
        }
        let fenced = self.recording_move(migration, |ownership| ownership.fence(migration, slots));
        if fenced {
            reached(Probe::SlotsFenced);
            self.capture_final_delta(migration);
            if let Some(watcher) = &self.watcher {
                watcher.left(slots);
            }
        }
        fenced
    }

    /// Locks are never evicted, so the incoming ones must fit beside the local ones.
    fn exceeds_lock_budget(&self, more: u64) -> bool {
        let staged: u64 = self.stagings.values().map(|staging| staging.lock_bytes()).sum();
        let held = self.keyspace.locks().1 + staged + more;
        if self.eviction().budget.quotas_follow_slots() {
            // Incoming locks bring their quota.
            return held > self.quota_max().min(self.unspillable_max()) / 2;
        }
        let counts_memory = self.level.has_overdrafts() && staged + more > 0;
        held > if counts_memory { self.memory_bytes_max() } else { self.bytes_max } / 2
    }

    fn seal(&mut self, migration: MigrationId, manifest: &Manifest) -> bool {
        if self.exceeds_lock_budget(0) || !self.staged_pop_replies_fit(migration) {
            return false;
        }
        let Some(staging) = self.stagings.get_mut(&migration) else { return false };
        let complete = Arc::make_mut(staging).seal(manifest, self.log_time_ms);
        let sealed = complete && self.ownership.seal(migration);
        if sealed {
            reached(Probe::SlotsSealed);
            if self.level.has_script_clock() && manifest.script_time_us > 0 {
                self.script_clock.advance(manifest.script_time_us);
            }
        }
        sealed
    }

    /// Moves the staged entries into the keyspace and serves them. Linear in the keys; values are not copied.
    fn own(&mut self, migration: MigrationId, slots: &SlotSet) -> bool {
        if self.ownership.slot_state(migration) != Some(SlotState::Sealed) {
            return self.ownership.own(migration, slots, 0);
        }
        let staging = self.stagings.remove(&migration).map(Arc::unwrap_or_clone);
        if let Some(moved) = staging.as_ref().and_then(|staged| staged.cursor.as_ref()) {
            self.adopt_cursor(moved);
        }
        let clock = staging.as_ref().and_then(|staged| staged.arrival_clock(self.wall_offset_ms));
        let (clock, SealedStaging { manifest, entries, sessions, caller_ids, replies, popped }) =
            clock.zip(staging.and_then(Staging::into_sealed)).expect("what is sealed is staged");
        self.version = self.version.max(manifest.version);
        let owned = self.ownership.own(migration, slots, self.version);
        assert!(owned, "sealed slots are owned next");
        reached(Probe::SlotsCame);
        self.if_recording(|recorder| recorder.owned(migration));
        popped.unconfirmed.iter().for_each(|pop| self.popped.unconfirmed.insert(pop.clone()));
        // The slots may have been here before.
        self.popped.remove_slots(slots, None);
        for key in popped.iter() {
            self.popped.insert(PoppedKey {
                deadline_ms: clock.deadline_ms(key.deadline_ms),
                ..key.clone()
            });
        }
        self.note_arrivals(migration, &entries);
        let arriving = entries.iter().map(|staged| Footprint::of(&staged.entry.view()));
        self.make_room_for(arriving.fold(Footprint::default(), Footprint::plus));
        for StagedEntry { entry, mark } in entries {
            let deadline_ms = clock.deadline_ms(entry.deadline_ms);
            let entry = match clock.soft_ms(&entry.view()) {
                Some(soft_ms) => self.with_soft_ms(entry, soft_ms),
                None => entry,
            };
            let entry = match entry.view().tree().filter(|tree| tree.has_side()).cloned() {
                Some(tree) => {
                    let (seed, tree) =
                        (self.keyspace.seed(), tree.with_clock(|own| clock.value_clock(own)));
                    Entry::of_tree(seed, entry.view().key(), tree, entry.deadline_ms, entry.version)
                }
                None => entry,
            };
            if self.ends_on_arrival(&entry.view(), deadline_ms) {
                self.expirations += 1;
                self.popped.remove(entry.view().key());
                self.record_expired_arrival(&entry.view());
                self.garbage.trees.extend(entry.into_tree());
                continue;
            }
            let entry = entry.with_deadline(deadline_ms);
            let id = self.insert(&entry.view());
            if !self.order.is_lru()
                && !entry.view().is_lock()
                && Grade::of(mark) != Grade::default()
            {
                self.requeue(id, Grade::of(mark));
            }
        }
        if let Some(tier) = self.keyspace.tier().filter(|_| self.stagings.is_empty()) {
            // A prefetch may have assumed another wall offset.
            tier.arrival_hashes().clear();
        }
        self.merge_replies(&manifest, sessions, caller_ids, replies);
        true
    }

    fn merge_replies(
        &mut self,
        manifest: &Manifest,
        sessions: Vec<StagedSession>,
        caller_ids: Vec<Bytes>,
        mut large: StagedReplies,
    ) {
        if self.level.has_caller_ids() {
            let has_sessions = sessions.iter().any(|(origin, ..)| *origin == Origin::Caller);
            self.retries.merge_caller_ids(manifest.ages_ms, caller_ids, has_sessions);
        }
        let next_version = || {
            self.version += 1;
            self.version
        };
        self.retries.merge(manifest.ages_ms, sessions, |version| large.take(version), next_version);
    }

    /// An arriving key may be removed here before a watch that began at the source is checked.
    fn note_arrivals(&mut self, migration: MigrationId, entries: &[StagedEntry]) {
        let Some(handover) = self.removed_keys.take_handover(migration) else { return };
        let views = entries.iter().map(|staged| staged.entry.view());
        let keys = views.map(|entry| RemovedKey { version: entry.version, hash: entry.hash() });
        self.removed_keys.put_handover(migration, handover.with(keys));
    }

    /// Where quotas follow slots, the limit grows before the routing table shows the quota, so the free room stays.
    fn make_room_for(&mut self, arriving: Footprint) {
        self.overdraw_for(arriving);
        if self.eviction().budget.quotas_follow_slots() {
            self.bytes_max = self.bytes_max.saturating_add(arriving.bytes);
        }
    }

    /// Changes when a filled entry becomes stale. For a tiered value, `pin_values` has computed the new hash.
    fn with_soft_ms(&self, entry: Entry, soft_ms: u64) -> Entry {
        let view = entry.view();
        if let (Some(tree), Some(mut refill)) = (view.tree(), view.refill()) {
            refill.soft_ms = soft_ms;
            let tree = tree.clone().with_refill(Some(refill.to_bytes()));
            let seed = self.keyspace.seed();
            return Entry::of_tree(seed, view.key(), tree, view.deadline_ms, view.version)
                .with_kept(view.is_kept_string);
        }
        let arriving = (view.version, view.data_hash(), soft_ms);
        let known = self.keyspace.tier().and_then(|tier| tier.arrival_hashes().remove(&arriving));
        let data_hash =
            known.unwrap_or_else(|| view.hash_with_soft_ms(soft_ms, self.keyspace.seed()));
        entry.with_soft_ms(soft_ms, data_hash)
    }

    /// Removes some entries of slots that have left. The slots become absent when no entry remains.
    fn free(&mut self, migration: MigrationId) {
        if self.ownership.slot_state(migration) != Some(SlotState::Dropping) {
            return;
        }
        let Some(slots) = self.ownership.moving(migration) else { return };
        let places = |slot| self.keyspace.places(slot_position(slot), slot_position_last(slot));
        let (mut ids, mut last, mut is_last) = (Vec::new(), None, true);
        for (position, id) in slots.iter().flat_map(places) {
            // The order within a position differs between replicas, so a position is removed as a whole.
            if ids.len() >= FREE_STEP && last != Some(position) {
                is_last = false;
                break;
            }
            last = Some(position);
            ids.push(id);
        }
        if is_last {
            reached(Probe::SlotsGone);
            let gone = slots.clone();
            self.ownership.freed(migration);
            self.free_replies(&gone);
            self.popped.unconfirmed.remove_slots(&gone);
        }
        let before = self.bytes();
        ids.into_iter().for_each(|id: EntryId| self.remove(id));
        if self.eviction().budget.quotas_follow_slots() {
            // INV-8: the target has this memory now, so writers must not fill it here.
            self.bytes_max = self.bytes_max.saturating_sub(before - self.bytes());
        }
    }

    /// Drops the replies and popped keys of slots that have left. The target has copies. Here they would displace those of
    /// the remaining slots, or stay in an empty shard for ever. And a reply that is forgotten here would hide the target's
    /// copy when its slot returns (INV-6).
    fn free_replies(&mut self, gone: &SlotSet) {
        let budget = self.eviction().budget;
        if self.level.has_migrating_replies()
            || budget.is_enlarged()
            || budget.quotas_follow_slots()
        {
            let mut kept = self.ownership.hidden();
            kept.insert_all(self.ownership.owned());
            self.retries.remove_slots(gone, &kept);
            self.popped.remove_slots(gone, None);
        }
    }
}

#[cfg(test)]
mod tests;
