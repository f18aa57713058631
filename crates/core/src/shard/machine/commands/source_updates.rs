//! `Replicate`: applies the source's effects together with their cursor (docs/adr/0025-change-feed.md).

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::collection::{Large, page_level, validate_small};
use crate::feed::{
    Cause, Content, Effect, EffectKind, FeedEvent, KeyEffect, ValueDelta, ValueType,
};
use crate::shard::eviction::{Grade, Links};
use crate::shard::follower::{SourceStep, SourceUpdate, UpdateError, key_effect, stored_bytes};
use crate::shard::keyspace::{Entry, EntryId, EntryParts, NEVER, Shape};
use crate::shard::machine::capacity::evict::Footprint;
use crate::shard::machine::{Machine, versions_from};
use crate::shard::migration::ownership::SlotState;
use crate::shard::pieces::NumberedPage;
use crate::shard::unspillable;
use crate::shard::uploads::Upload;
use crate::types::limits::UPLOAD_IDLE_MS_MAX;
use crate::types::slot::slot_of;
use crate::types::{Database, Expiry, Flush, FlushTarget, Replicate, Reply, SlotSet, ValueKind};

/// A step may store several states of one key, so uploads are named by their digest.
fn upload_key(digest: u64) -> Bytes {
    format!("{digest:016x}").into()
}

/// Upper bound for a key after an effect, if it had `before` logical bytes.
fn footprint_of(effect: &KeyEffect, before: u64) -> Footprint {
    let bytes = stored_bytes(effect, before);
    let unspillable = match &effect.content {
        Content::String(value) => {
            unspillable::of_string(&effect.key, value.data.len()).unwrap_or(bytes)
        }
        Content::Delta(delta) if effect.value_type == ValueType::String => {
            unspillable::of_string(&effect.key, delta.value_bytes as usize).unwrap_or(bytes)
        }
        _ => bytes,
    };
    Footprint { bytes, keys: u64::from(bytes > 0), unspillable }
}

impl Machine {
    pub(super) fn replicate(&mut self, replicate: &Replicate) -> Reply {
        self.apply_update_part(replicate).map_or_else(UpdateError::reply, |()| Reply::Done)
    }

    fn apply_update_part(&mut self, replicate: &Replicate) -> Result<(), UpdateError> {
        if !self.copy.push_part(replicate) {
            return Err(UpdateError::Outdated);
        }
        if replicate.is_last {
            let (update, chain) = self.copy.take_update();
            match SourceUpdate::decode(update, self.level).map_err(|_| UpdateError::Malformed)? {
                SourceUpdate::Page(page) => self.stage_source_page(&page)?,
                SourceUpdate::Step(step) => self.apply_source_step(&step)?,
            }
            self.copy.chain = chain;
        }
        Ok(())
    }

    fn stage_source_page(&mut self, numbered: &NumberedPage) -> Result<(), UpdateError> {
        let NumberedPage { digest, logical_bytes, number, ref page } = *numbered;
        if logical_bytes > self.quota_max().min(self.unspillable_max()) {
            return Err(UpdateError::Full);
        }
        let key = upload_key(digest);
        let mut tree = match self.uploads.take(&key) {
            Some(upload) if upload.next == number => upload.tree,
            other => {
                self.garbage.trees.extend(other.map(|upload| upload.tree));
                if number > 0 {
                    return Err(UpdateError::Outdated);
                }
                Large::for_page(page, self.keyspace.seed()).map_err(|_| UpdateError::Malformed)?
            }
        };
        if page_level(page) > self.level
            || tree.absorb(page).is_err()
            || tree.logical_bytes() > logical_bytes
        {
            self.garbage.add_tree(tree);
            return Err(UpdateError::Malformed);
        }
        let deadline_ms = self.log_time_ms.saturating_add(UPLOAD_IDLE_MS_MAX);
        let upload = Upload { key, tree, digest, next: number.saturating_add(1), deadline_ms };
        self.uploads.push(upload, self.memory_bytes_max(), &mut self.garbage.trees);
        Ok(())
    }

    fn apply_source_step(&mut self, step: &SourceStep) -> Result<(), UpdateError> {
        let fed = self.fed_slots();
        let swept_early = self.check_source_step(step, &fed)?;
        let (mut diverged, mut group) = (SlotSet::empty(), None);
        for event in &step.events {
            let position =
                if let FeedEvent::Change { position, .. } = event { Some(position) } else { None };
            if std::mem::replace(&mut group, position) != position || position.is_none() {
                self.feed_group();
            }
            self.apply_source_event(event, &fed, &mut diverged);
        }
        self.version = self.version.max(versions_from(step.version_epoch));
        self.uploads.expire(u64::MAX, &mut self.garbage.trees);
        if self.copies_whole_slots() {
            self.settle_slots(step, &swept_early);
            self.copy.incomplete.insert_all(&diverged);
        }
        self.copy.cursor.merge(&step.cursor.restrict(&fed));
        if diverged.is_empty() {
            return Ok(());
        }
        self.copy.cursor.relist(&diverged);
        self.copy.fence_feeders();
        Err(UpdateError::Diverged)
    }

    /// Finds every reason for a refusal before the first change. Returns the slots whose old keys must go for the step to fit.
    fn check_source_step(&self, step: &SourceStep, fed: &SlotSet) -> Result<SlotSet, UpdateError> {
        if step.cursor.cluster_id() != self.copy.cursor.cluster_id() {
            return Err(UpdateError::Malformed);
        }
        let is_fenced = self.ownership.moves().any(|(_, state)| state == SlotState::Fenced);
        // If the step were applied to the other slots, an aborted migration would leave a gap in the fenced ones.
        if !self.ownership.owned().contains_all(&step.cursor.slots()) {
            return Err(UpdateError::Outdated);
        }
        let mut added = Footprint::default();
        for event in &step.events {
            if is_fenced && matches!(event, FeedEvent::Change { effect: Effect::Flush { .. }, .. })
            {
                return Err(UpdateError::Outdated);
            }
            let Some(effect) = key_effect(event) else { continue };
            if !fed.contains(slot_of(&effect.key)) {
                return Err(UpdateError::Outdated);
            }
            // A listing can be repeated until the source knows the wall time. A recorded change cannot.
            let can_wait = self.wall_offset_ms.is_none() || matches!(event, FeedEvent::Listed(_));
            if can_wait && self.lacks_wall_time(effect) {
                return Err(UpdateError::NoWallTime);
            }
            added = added.plus(footprint_of(effect, 0));
        }
        let staged =
            self.staged_footprint().saturating_sub(Footprint::in_memory(self.uploads.bytes(), 0));
        let (held, limit) = (self.footprint().plus(staged), self.footprint_max());
        if held.plus(added).fits(limit) {
            return Ok(SlotSet::empty());
        }
        let (added, gone) = self.net_change(&step.events);
        let freed = gone.iter().map(|id| Footprint::of(&self.keyspace.get(*id)));
        let missing =
            freed.fold(added, Footprint::saturating_sub).saturating_sub(limit.saturating_sub(held));
        if missing.fits(Footprint::default()) {
            Ok(SlotSet::empty())
        } else if self.copies_whole_slots() {
            self.slots_to_sweep_early(step, &gone, missing).ok_or(UpdateError::Full)
        } else {
            Err(UpdateError::Full)
        }
    }

    /// What the events store, and the sorted entries that they replace or remove.
    fn net_change(&self, events: &[FeedEvent]) -> (Footprint, Vec<EntryId>) {
        let mut after: BTreeMap<&[u8], Footprint> = BTreeMap::new();
        let (mut begun, mut gone) = (SlotSet::empty(), Vec::new());
        for event in events {
            if let Some(effect) = key_effect(event) {
                let found = self.keyspace.find(self.keyspace.hash_of(&effect.key), &effect.key);
                let before = found.map_or(0, |id| self.keyspace.get(id).bytes());
                let stored = after.entry(&effect.key).or_insert(Footprint::in_memory(before, 0));
                *stored = footprint_of(effect, stored.bytes);
                gone.extend(found);
            }
            match event {
                FeedEvent::Change { effect: Effect::Flush { slots, database }, .. } => {
                    let ids = slots.iter().flat_map(|slot| self.ids_of_slot(slot));
                    gone.extend(ids.filter(|id| {
                        database.is_none_or(|of| self.keyspace.get(*id).database() == of)
                    }));
                }
                FeedEvent::ListingBegan { slots } => begun.insert_all(slots),
                FeedEvent::ListingEnded { slots } => {
                    for slot in slots.iter() {
                        let tick = begun
                            .contains(slot)
                            .then_some(&u64::MAX)
                            .or(self.copy.unswept.get(&slot));
                        gone.extend(tick.into_iter().flat_map(|tick| self.unmarked(slot, *tick)));
                    }
                }
                _ => {}
            }
        }
        gone.sort_unstable();
        gone.dedup();
        (after.into_values().fold(Footprint::default(), Footprint::plus), gone)
    }

    fn apply_source_event(&mut self, event: &FeedEvent, fed: &SlotSet, diverged: &mut SlotSet) {
        match event {
            FeedEvent::Change { effect: Effect::Key(effect), .. } | FeedEvent::Listed(effect) => {
                if self.copy_key(effect, matches!(event, FeedEvent::Listed(_))).is_none() {
                    diverged.insert(slot_of(&effect.key));
                }
            }
            FeedEvent::Change { effect: Effect::Flush { slots, database }, .. } => {
                let target = database.map_or(FlushTarget::All, FlushTarget::Database);
                let reply =
                    self.flush(&Flush { slots: slots.intersection(fed), target }, self.version);
                assert_eq!(reply, Reply::Done, "the slots are served, and none is fenced");
            }
            FeedEvent::ListingBegan { slots } => {
                for slot in slots.intersection(fed).iter() {
                    if self.ids_of_slot(slot).next().is_some() {
                        self.copy.unswept.insert(slot, self.order.tick());
                    }
                }
            }
            FeedEvent::ListingEnded { slots } => {
                slots.intersection(fed).iter().for_each(|slot| self.sweep(slot))
            }
            FeedEvent::Halted { slots, .. } => {
                self.copy.halted.insert_all(&slots.intersection(fed))
            }
            // A listing follows.
            FeedEvent::Resync { .. } => {}
        }
    }

    /// In this shard's log time; `None` if either side does not know the wall time.
    fn copied_deadline(&self, effect: &KeyEffect) -> Option<u64> {
        match effect.deadline.is_never() {
            true => Some(NEVER),
            false => self.deadline(Expiry::AtMs(effect.deadline.wall_ms()?), NEVER).ok(),
        }
    }

    /// This shard's log time less the source's; `None` as for `copied_deadline`.
    fn lead_over_source_ms(&self, effect: &KeyEffect) -> Option<i64> {
        Some(effect.deadline.wall_offset_ms()?.saturating_sub(self.wall_offset_ms?))
    }

    /// Whether the effect brings a `ValueClock`, which is in the source's log time. An empty patch brings none.
    fn brings_clock(&self, content: &Content) -> bool {
        match content {
            Content::Tree { digest, .. } => {
                self.uploads.get(&upload_key(*digest)).is_some_and(|upload| upload.tree.has_side())
            }
            _ => self.level.has_side_trees() && content.patches_side(),
        }
    }

    fn lacks_wall_time(&self, effect: &KeyEffect) -> bool {
        (effect.content != Content::None && self.copied_deadline(effect).is_none())
            || (self.brings_clock(&effect.content) && self.lead_over_source_ms(effect).is_none())
    }

    /// Stores or removes a key, also one that is due. `None` if it does not have the source's state afterwards.
    fn copy_key(&mut self, effect: &KeyEffect, is_listed: bool) -> Option<()> {
        let (key, version) = (&effect.key[..], effect.version.0);
        let (hash, slot) = (self.keyspace.hash_of(key), slot_of(key));
        let found = self.keyspace.find(hash, key).inspect(|id| self.keyspace.mark_used(*id));
        self.version = self.version.max(version);
        self.feed_cause(effect.cause);
        if effect.content == Content::None {
            if effect.kind == EffectKind::Set {
                // A lock has taken the key's place.
                self.feed_cause(Cause::DEL);
            }
            found.into_iter().for_each(|id| self.remove(id));
            self.note_removal(key, self.version);
            return Some(());
        }
        if self.level.has_removed_keys()
            && found.is_none_or(|id| !self.keyspace.get(id).is_alive(self.log_time_ms))
        {
            // A watch has a version of this shard, which may be above those of the source.
            self.removed_keys.on_write(Database::of(key), self.version);
            self.removed_keys.note(hash, self.version);
        }
        let deadline_ms = self.copied_deadline(effect)?;
        let old = found.map(|id| self.keyspace.get(id));
        if old.is_some_and(|old| old.is_lock())
            || self.deadlines.find(deadline_ms, slot, version).is_some_and(|id| Some(id) != found)
        {
            return None;
        }
        let is_kept = self.keeps_marked(effect.is_kept);
        let parts = |value, kind| EntryParts { key, value, kind, deadline_ms, version, is_kept };
        let is_same = old.is_some_and(|old| {
            (old.version, old.deadline_ms, old.is_kept_string) == (version, deadline_ms, is_kept)
                && !self.may_miss_reaping(&old)
        });
        match &effect.content {
            _ if is_listed && is_same => {}
            Content::String(value) => self.put_hashed(found, hash, parts(&value.data, value.kind)),
            Content::Small(packed) => {
                let parts = EntryParts { is_kept: false, ..parts(packed, ValueKind::Bytes) };
                self.put_shaped(found, hash, parts, Shape::Collection);
            }
            Content::Delta(delta) => {
                let entry = self.edited_entry(effect, delta, found, deadline_ms)?;
                self.put(found, &entry.with_kept(is_kept).view());
            }
            content => {
                let mut tree = self.copied_tree(content, old.and_then(|old| old.tree()))?;
                if self.brings_clock(content) {
                    let lead_ms = self.lead_over_source_ms(effect)?;
                    tree = tree.with_clock(|clock| clock.delayed(lead_ms));
                    // A slot move or a clock correction at the source delays the clock, and sends no effect.
                    if let Some(old) = old.and_then(|old| old.tree()) {
                        tree = tree.keeping_expired(old, self.log_time_ms);
                    }
                }
                let entry = Entry::of_tree(self.keyspace.seed(), key, tree, deadline_ms, version);
                self.put(found, &entry.with_kept(is_kept).view());
            }
        }
        if found.is_some() && self.copy.unswept.contains_key(&slot) {
            // Not every policy gives an overwritten key a new tick.
            let id = self.keyspace.find(hash, key)?;
            self.requeue(id, Grade::of(self.keyspace.link(id).mark));
        }
        Some(())
    }

    /// The entry after a delta; `None` if that is malformed, or was made for another value.
    fn edited_entry(
        &self,
        effect: &KeyEffect,
        delta: &ValueDelta,
        found: Option<EntryId>,
        deadline_ms: u64,
    ) -> Option<Entry> {
        let (version, kind) = (effect.version.0, delta.kind);
        let shape =
            if effect.value_type == ValueType::String { Shape::Plain } else { Shape::Collection };
        let value = match delta.base {
            None => delta.apply(&[])?,
            Some(base) => {
                let old = self.keyspace.get(found?);
                let old_shape = if old.is_edited() { Shape::Plain } else { old.shape() };
                if (old.version, old_shape) != (base.0, shape) {
                    return None;
                }
                if delta.keeps_value() {
                    return Some(self.keyspace.clone_with_deadline(found?, deadline_ms, version));
                }
                let length = delta.value_bytes as usize;
                if shape == Shape::Plain
                    && !kind.is_compressed()
                    && length >= old.value_len()
                    && self.edits_chunks(length)
                    && !self.needs_pages(length)
                    && let Some(overwrites) = delta.overwrites()
                {
                    let parts = EntryParts::not_kept(&effect.key, &[], kind, deadline_ms, version);
                    return Some(self.edited_string(found, parts, |string| {
                        overwrites.iter().for_each(|(at, bytes)| string.write(*at, bytes));
                        string.grow(length);
                    }));
                }
                delta.apply(&old.value_bytes())?
            }
        };
        let is_valid = match shape {
            Shape::Plain => !kind.is_compressed(),
            _ => {
                kind == ValueKind::Bytes
                    && validate_small(&value).is_ok_and(|of| of.level() <= self.level)
            }
        };
        let parts = EntryParts::not_kept(&effect.key, &value, kind, deadline_ms, version);
        is_valid.then(|| self.keyspace.make(parts).with_shape(shape))
    }

    /// The large collection of an effect; `None` if its upload is gone, or its patch was made for another value.
    fn copied_tree(&self, content: &Content, old: Option<&Large>) -> Option<Large> {
        let tree = match content {
            Content::Tree { digest, logical_bytes } => {
                let tree = &self.uploads.get(&upload_key(*digest))?.tree;
                (tree.digest() == *digest && tree.logical_bytes() <= *logical_bytes)
                    .then(|| tree.clone())
            }
            Content::Patch(pages) if pages.iter().any(|page| page_level(page) > self.level) => None,
            Content::Patch(pages) => {
                let new = || Large::for_page(pages.first()?, self.keyspace.seed()).ok();
                let mut tree = old.cloned().or_else(new)?;
                let is_complete = pages.iter().try_fold(true, |_, page| tree.absorb(page)).ok()?;
                is_complete.then_some(tree)
            }
            Content::None | Content::String(_) | Content::Small(_) | Content::Delta(_) => None,
        };
        // A `Refill` is in the source's log time.
        tree.filter(|tree| tree.view().is_storable()).map(|tree| tree.with_refill(None))
    }
}
