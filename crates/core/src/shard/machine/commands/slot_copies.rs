//! How a follower replaces the keys of a slot with a new listing (docs/adr/0025-change-feed.md).
//!
//! The sweep removes the keys whose eviction tick predates the listing, so marks need no memory. Reads promote no keys
//! meanwhile. Ticks do not migrate, so a moved slot starts its sweep again. A sweep is one entry, linear in its keys.

use crate::feed::{Cause, FeedEvent};
use crate::shard::eviction::{Links, tick_of};
use crate::shard::follower::{SourceStep, key_effect};
use crate::shard::keyspace::{EntryId, slot_position, slot_position_last};
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::slot::slot_of;
use crate::types::{Slot, SlotSet};

impl Machine {
    /// Whether a follower refuses reads of the slot, because it holds only a part of one state, or parts of two.
    #[inline]
    pub(in crate::shard::machine) fn is_incomplete(&self, slot: Slot) -> bool {
        self.is_follower() && self.copy.incomplete.contains(slot)
    }

    pub(in crate::shard::machine) fn has_incomplete(&self, slots: &SlotSet) -> bool {
        self.is_follower() && self.copy.incomplete.intersects(slots)
    }

    /// At level 2, a follower serves every slot, and sweeps only at the end of a listing.
    pub(super) fn copies_whole_slots(&self) -> bool {
        self.level.has_whole_slot_copies() && !is_disabled(Safeguard::WholeSlots)
    }

    /// Slots whose old keys free `missing`; `None` if all together do not. `gone` is sorted, and counts as freed already.
    /// Slots that the step completes, or that are not served anyway, come first.
    pub(super) fn slots_to_sweep_early(
        &self,
        step: &SourceStep,
        gone: &[EntryId],
        mut missing: Footprint,
    ) -> Option<SlotSet> {
        let (mut ticks, mut preferred) = (self.copy.unswept.clone(), step.cursor.listed_slots());
        let mut fed = self.fed_slots();
        preferred.insert_all(&self.copy.incomplete);
        for event in &step.events {
            match event {
                FeedEvent::ListingBegan { slots } => {
                    ticks.extend(slots.iter().map(|slot| (slot, u64::MAX)))
                }
                FeedEvent::Listed(effect) => preferred.insert(slot_of(&effect.key)),
                FeedEvent::Halted { slots, .. } => fed.remove_all(slots),
                _ => {}
            }
        }
        let mut candidates =
            Vec::from_iter(ticks.into_iter().filter(|(slot, _)| fed.contains(*slot)));
        candidates.sort_by_key(|(slot, _)| !preferred.contains(*slot));
        let mut chosen = SlotSet::empty();
        for (slot, tick) in candidates {
            for id in self.unmarked(slot, tick).filter(|id| gone.binary_search(id).is_err()) {
                missing = missing.saturating_sub(Footprint::of(&self.keyspace.get(id)));
                chosen.insert(slot);
            }
            if missing.fits(Footprint::default()) {
                return Some(chosen);
            }
        }
        None
    }

    /// Sweeps the slots that a step has completed and those in `early`, and notes which are incomplete now. Call it after
    /// the step's events, and before its cursor is merged.
    pub(super) fn settle_slots(&mut self, step: &SourceStep, early: &SlotSet) {
        let mut listed = self.copy.cursor.listed_slots();
        for event in &step.events {
            if let FeedEvent::ListingBegan { slots } = event {
                listed.remove_all(slots);
            } else if let Some(slot) = key_effect(event).map(|effect| slot_of(&effect.key))
                && !listed.contains(slot)
            {
                self.copy.incomplete.insert(slot);
            }
        }
        let complete = step.cursor.listed_slots().intersection(&self.fed_slots());
        let unswept = self.copy.unswept.keys().copied();
        for slot in
            Vec::from_iter(unswept.filter(|slot| complete.contains(*slot) || early.contains(*slot)))
        {
            self.sweep(slot);
        }
        self.copy.incomplete.insert_all(early);
        self.copy.incomplete.remove_all(&complete);
    }

    pub(super) fn ids_of_slot(&self, slot: Slot) -> impl Iterator<Item = EntryId> {
        self.keyspace.places(slot_position(slot), slot_position_last(slot)).map(|(_, id)| id)
    }

    pub(super) fn unmarked(&self, slot: Slot, tick: u64) -> impl Iterator<Item = EntryId> {
        self.ids_of_slot(slot).filter(move |id| tick_of(self.keyspace.link(*id).mark) <= tick)
    }

    /// Removes the keys that the source has not sent since the slot's listing began.
    pub(super) fn sweep(&mut self, slot: Slot) {
        let Some(tick) = self.copy.unswept.remove(&slot) else { return };
        let mut ids = Vec::from_iter(self.unmarked(slot, tick));
        // Watchers see the same order on every replica.
        ids.sort_unstable_by_key(|id| self.keyspace.link(*id).mark);
        for id in ids {
            self.feed_group();
            self.feed_cause(Cause::DEL);
            self.remove(id);
        }
        self.removals.note_all(self.version);
    }
}
