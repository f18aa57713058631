//! The primitive changes that apply is made of. Each keeps keyspace, deadlines, eviction order, digests, the
//! snapshot walk and the change feed in step.

use std::sync::Arc;

use super::Machine;
use super::capacity::evict::Footprint;
use crate::collection::Large;
use crate::redis::cause::Cause;
use crate::shard::digest::{of_entry, of_mark};
use crate::shard::eviction::{Grade, Links};
use crate::shard::keyspace::packed::PACKED_BYTES_MAX;
use crate::shard::keyspace::{EntryId, EntryParts, EntryRef, NEVER, Shape};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{Found, Value, Version};

/// Entries that one log entry may move in memory, besides one for each hole that it made.
const COMPACT_STEP: usize = 16;

impl Machine {
    /// Finds a key that is alive; one that has expired is reaped on the way (INV-4).
    pub(super) fn find_alive(&mut self, key: &[u8]) -> Option<EntryId> {
        self.find_alive_hashed(self.keyspace.hash_of(key), key)
    }

    /// Finds a key that is alive, given its hash, and ends its idle time. An expired one is reaped on the way (INV-4),
    /// except in a follower cluster.
    #[inline]
    pub(super) fn find_alive_hashed(&mut self, hash: u32, key: &[u8]) -> Option<EntryId> {
        let id = self.keyspace.find(hash, key)?;
        if self.keyspace.get(id).is_alive(self.log_time_ms) {
            self.keyspace.mark_used(id);
            return Some(id);
        }
        if self.is_follower() {
            return None;
        }
        self.remove_expired(id);
        None
    }

    pub(super) fn touch(&mut self, hash: u32) {
        let mut touched = std::mem::take(&mut self.touched);
        self.keyspace.find_hash(hash, &mut touched);
        for id in touched.drain(..) {
            let entry = self.keyspace.get(id);
            if entry.is_alive(self.log_time_ms) && !entry.is_lock() {
                let version = entry.version;
                self.before_change(id);
                self.promote(id, version, version);
                self.touches += 1;
            }
        }
        self.touched = touched;
    }

    pub(super) fn insert(&mut self, entry: &EntryRef<'_>) -> EntryId {
        self.evict_to_fit(self.footprint(), Footprint::of(entry), None);
        if self.is_recording() {
            self.record_put(entry, None);
        }
        let id = self.keyspace.insert(entry);
        self.after_allocation(id);
        self.on_insert(entry, id);
        if !entry.is_lock() {
            let mark = of_mark(entry.version, self.order.insert(&mut self.keyspace, id, entry));
            self.order_digest = self.order_digest.wrapping_add(mark);
        }
        id
    }

    /// Returns the entry's id, which may be a new one. The ids of other entries stay.
    pub(super) fn replace(&mut self, old_id: EntryId, entry: &EntryRef<'_>) -> EntryId {
        if self.is_recording() {
            self.record_put(entry, Some(old_id));
        }
        let before = self.footprint();
        let old = self.before_removal(old_id);
        let (old_version, was_lock) = (old.version, old.is_lock());
        if let Some(tree) =
            old.tree().filter(|old| !entry.tree().is_some_and(|new| new.is_same(old))).cloned()
        {
            self.garbage.add_tree(tree);
        }
        let id = self.keyspace.replace(old_id, entry);
        if id != old_id {
            self.after_move(id);
        }
        self.on_insert(entry, id);
        if was_lock {
            // A renewed lock has the same size, and no place in the eviction order.
            return id;
        }
        self.promote(id, old_version, entry.version);
        self.evict_to_fit(before, Footprint::default(), Some(id));
        id
    }

    /// Changes a large collection in place, which counts as a use: see `Keyspace::change_tree`. The caller evicts.
    pub(super) fn change_tree(&mut self, id: EntryId, change: impl FnOnce(Large) -> (Large, u64)) {
        let (old_version, version) = self.rewrite_tree(id, change);
        self.promote(id, old_version, version);
    }

    /// Changes a large collection in place; the eviction policy does not count that as a use. The caller evicts.
    pub(super) fn change_unused_tree(
        &mut self,
        id: EntryId,
        change: impl FnOnce(Large) -> (Large, u64),
    ) {
        let (old_version, version) = self.rewrite_tree(id, change);
        let mark = self.keyspace.link(id).mark;
        let (old, new) = (of_mark(old_version, mark), of_mark(version, mark));
        self.order_digest = self.order_digest.wrapping_sub(old).wrapping_add(new);
    }

    /// Returns the versions before and after.
    #[inline]
    fn rewrite_tree(
        &mut self,
        id: EntryId,
        change: impl FnOnce(Large) -> (Large, u64),
    ) -> (u64, u64) {
        let old_version = self.before_removal(id).version;
        let base = self.patch_base(id);
        let entry = self.keyspace.change_tree(id, self.keeps_edited(), change);
        if self.is_recording() && entry.version != old_version {
            self.record_tree_change(&entry.view(), old_version, base);
        }
        self.on_insert(&entry.view(), id);
        (old_version, entry.version)
    }

    /// Removes an entry for the current command.
    #[inline]
    pub(super) fn remove(&mut self, id: EntryId) {
        self.remove_for(id, None);
    }

    pub(super) fn remove_expired(&mut self, id: EntryId) {
        let entry = self.keyspace.get(id);
        if entry.expires_ms() < entry.deadline_ms {
            self.expired_fields += entry.tree().map_or(0, Large::len) as u64;
            return self.remove_for(id, Some(Cause::HEXPIRED));
        }
        self.expirations += 1;
        self.note_expired_queue(id);
        self.remove_for(id, Some(Cause::EXPIRED));
    }

    pub(super) fn remove_for(&mut self, id: EntryId, cause: Option<Cause>) {
        if self.is_recording() {
            self.record_removal(id, cause);
        }
        if !self.popped.is_empty() {
            self.popped.remove(self.keyspace.get(id).key());
        }
        let (hash, version) = self.discard(id);
        if cause.is_none() || !is_disabled(Safeguard::MarkRemovals) {
            self.changes.note(hash, self.feed.applied);
        }
        match &self.watcher {
            Some(watcher) if cause == Some(Cause::EXPIRED) || cause == Some(Cause::EVICTED) => {
                watcher.dropped(hash);
            }
            _ => self.changed(hash),
        }
        // A caller that read the key before this entry was written must not fill it.
        if !self.level.has_deleted_keys() {
            self.removals.note(hash, version);
        }
        if self.level.has_removed_keys() {
            self.removed_keys.note(hash, version);
        }
    }

    /// Removes an entry, and returns its hash and version. The caller tells the feed, the watcher, fills and watches.
    #[inline]
    pub(super) fn discard(&mut self, id: EntryId) -> (u32, u64) {
        let entry = self.before_removal(id);
        let (hash, version, is_lock) = (entry.hash(), entry.version, entry.is_lock());
        if let Some(tree) = entry.tree().cloned() {
            self.garbage.add_tree(tree);
        }
        if !is_lock {
            let mark = of_mark(version, self.order.remove(&mut self.keyspace, id));
            self.order_digest = self.order_digest.wrapping_sub(mark);
        }
        self.keyspace.remove(id);
        (hash, version)
    }

    #[inline]
    fn on_insert(&mut self, entry: &EntryRef<'_>, id: EntryId) {
        self.changed(entry.hash());
        self.changes.note(entry.hash(), self.feed.applied);
        self.content_digest = self.content_digest.wrapping_add(of_entry(entry));
        self.deadlines.insert(entry, id);
        if self.level.has_removed_keys() {
            self.removed_keys.on_write(entry.database(), entry.version);
        }
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.on_insert(entry);
        }
    }

    /// Undoes `on_insert` for an entry that is about to be removed or replaced.
    #[inline]
    fn before_removal(&mut self, id: EntryId) -> EntryRef<'_> {
        self.before_change(id);
        let entry = self.keyspace.get(id);
        self.content_digest = self.content_digest.wrapping_sub(of_entry(&entry));
        self.deadlines.remove(&entry, id);
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.on_remove(&entry);
        }
        entry
    }

    /// Moves entries into holes, so that whole pages become free. One move for each new hole keeps up with any
    /// load. It changes ids and no replicated state, so it runs only between log entries.
    pub(super) fn compact(&mut self) {
        for _ in 0..COMPACT_STEP + self.keyspace.take_freed() {
            let Some(from) = self.keyspace.next_move() else { break };
            self.before_change(from);
            let to = self.keyspace.move_entry(from);
            self.after_move(to);
            let entry = self.keyspace.get(to);
            self.deadlines.remove(&entry, from);
            self.deadlines.insert(&entry, to);
        }
    }

    fn after_move(&mut self, to: EntryId) {
        self.after_allocation(to);
        self.order.moved(&mut self.keyspace, to);
    }

    /// Tells the policy that an entry was used. Its mark was digested under `old_version`.
    pub(super) fn promote(&mut self, id: EntryId, old_version: u64, version: u64) {
        let (before, after) = self.order.touch(&mut self.keyspace, id);
        let (old, new) = (of_mark(old_version, before), of_mark(version, after));
        self.order_digest = self.order_digest.wrapping_sub(old).wrapping_add(new);
    }

    pub(super) fn requeue(&mut self, id: EntryId, grade: Grade) {
        self.before_change(id);
        let version = self.keyspace.get(id).version;
        let (before, after) = self.order.requeue(&mut self.keyspace, id, grade);
        let (old, new) = (of_mark(version, before), of_mark(version, after));
        self.order_digest = self.order_digest.wrapping_sub(old).wrapping_add(new);
    }

    /// Reaps up to `step` expired entries.
    pub(super) fn reap(&mut self, step: usize) {
        if self.is_follower() {
            return;
        }
        for _ in 0..step {
            let Some(id) = self.next_to_reap() else { break };
            self.remove_expired(id);
        }
    }

    /// Extends the locks held at `before_ms` by `guessed_ms`, the log time that came from wall clocks and that no
    /// replica counted. So no wall clock releases a lock. Looks at every entry, but runs only after a majority of
    /// the replicas restarted.
    pub(super) fn extend_locks(&mut self, before_ms: u64, guessed_ms: u64) {
        if guessed_ms == 0 {
            return;
        }
        for prepared in &mut self.batches.prepared {
            prepared.guessed_ms = prepared.guessed_ms.saturating_add(guessed_ms);
        }
        for staging in self.stagings.values_mut() {
            Arc::make_mut(staging).extend_locks(before_ms, guessed_ms);
        }
        if self.keyspace.locks().0 == 0 {
            return;
        }
        let held = self.keyspace.entries().filter(|(_, e)| e.is_lock() && e.is_alive(before_ms));
        let mut held: Vec<EntryId> = held.map(|(id, _)| id).collect();
        // Ids differ between replicas, and the order of effects must not.
        held.sort_unstable_by_key(|id| self.keyspace.get(*id).key());
        self.feed_cause(Cause::EXPIRE);
        for id in held {
            let lock = self.keyspace.get(id);
            let (deadline_ms, token) = (lock.deadline_ms.saturating_add(guessed_ms), lock.version);
            let longer = self.keyspace.clone_with_deadline(id, deadline_ms, token);
            self.replace(id, &longer.view());
        }
    }

    /// A version beyond those that were set aside for the current command.
    pub(super) fn extra_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// Notifies the watcher that a key of this hash has changed.
    pub(super) fn changed(&self, hash: u32) {
        if let Some(watcher) = &self.watcher {
            watcher.changed(hash);
        }
    }

    /// Records that a command removed a key or found it already absent. Fills that began earlier are refused from
    /// now on.
    pub(super) fn note_removal(&mut self, key: &[u8], version: u64) {
        self.popped.remove(key);
        let hash = self.keyspace.hash_of(key);
        self.changed(hash);
        if self.level.has_deleted_keys() {
            self.removed_keys.note_delete(hash, version);
        } else {
            self.removals.note(hash, version);
        }
    }

    /// An entry as a reply carries it. Its time to live is by log time alone, so it is the same on every replica.
    pub(super) fn found(&self, id: EntryId) -> Found {
        let entry = self.keyspace.get(id);
        Found {
            value: Value { data: entry.value(), kind: entry.kind.plain() },
            version: Version(entry.version),
            ttl_ms: (entry.deadline_ms != NEVER).then(|| entry.deadline_ms - self.log_time_ms),
        }
    }

    /// Replaces the entry at `found`, or inserts a new one.
    pub(super) fn put(&mut self, found: Option<EntryId>, entry: &EntryRef<'_>) {
        if let Some(id) = found {
            self.replace(id, entry);
        } else {
            self.insert(entry);
        }
    }

    /// Replaces the entry at `found` with a plain entry, or inserts that. A small one needs no allocation.
    pub(super) fn put_parts(&mut self, found: Option<EntryId>, parts: EntryParts<'_>) {
        self.put_hashed(found, self.keyspace.hash_of(parts.key), parts);
    }

    /// Replaces the entry at `found` with a plain entry, or inserts that, for a caller that has the key's hash.
    #[inline]
    pub(super) fn put_hashed(&mut self, found: Option<EntryId>, hash: u32, parts: EntryParts<'_>) {
        self.put_shaped(found, hash, parts, Shape::Plain);
    }

    #[inline]
    pub(super) fn put_shaped(
        &mut self,
        found: Option<EntryId>,
        hash: u32,
        parts: EntryParts<'_>,
        shape: Shape,
    ) {
        if parts.key.len() + parts.value.len() > PACKED_BYTES_MAX {
            return self.put(found, &self.keyspace.make(parts).with_shape(shape).view());
        }
        let mut data = std::mem::take(&mut self.joined);
        data.clear();
        data.extend_from_slice(parts.key);
        data.extend_from_slice(parts.value);
        self.put(
            found,
            &EntryRef { shape, ..EntryRef::new(self.keyspace.seed(), hash, parts, &data) },
        );
        self.joined = data;
    }

    #[inline]
    pub(super) fn before_change(&mut self, id: EntryId) {
        if let Some(walk) = &mut self.walk {
            walk.before_change(id, &self.keyspace);
        }
    }

    fn after_allocation(&mut self, id: EntryId) {
        if let Some(walk) = &mut self.walk {
            walk.settle(id);
        }
    }
}
