//! The primitive changes that apply is made of. Each keeps keyspace, deadlines, eviction order, digests and the
//! snapshot walk in step.

use std::sync::Arc;

use super::Machine;
use crate::shard::digest::{of_entry, of_mark};
use crate::shard::eviction::Eviction;
use crate::shard::keyspace::{Entry, EntryId, NEVER};
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::{Found, Value, Version};

/// Entries evicted by one insert beyond those it needs, on the way down to 99.5 % of the limit.
const EVICT_AHEAD_MAX: usize = 16;

impl Machine {
    /// Finds a key that is alive; one that has expired is reaped on the way (INV-4).
    pub(super) fn find_alive(&mut self, key: &[u8]) -> Option<EntryId> {
        let id = self.keyspace.find(self.keyspace.hash_of(key), key)?;
        if self.keyspace.get(id).is_alive(self.log_time_ms) {
            return Some(id);
        }
        self.expirations += 1;
        self.remove(id);
        None
    }

    pub(super) fn touch(&mut self, hash: u32) {
        let mut touched = std::mem::take(&mut self.touched);
        self.keyspace.find_hash(hash, &mut touched);
        for id in touched.drain(..) {
            let entry = self.keyspace.get(id);
            if entry.is_alive(self.log_time_ms) && !entry.is_lock() {
                self.before_change(id);
                self.promote(id, self.keyspace.get(id).version);
                self.touches += 1;
            }
        }
        self.touched = touched;
    }

    pub(super) fn insert(&mut self, entry: Entry) {
        self.evict_to_fit(entry.bytes());
        self.before_change(self.keyspace.next_id());
        self.changed(entry.hash());
        self.on_insert(&entry);
        let (version, is_lock) = (entry.version, entry.is_lock());
        self.content_digest = self.content_digest.wrapping_add(of_entry(&entry));
        let id = self.keyspace.insert(entry);
        self.deadlines.insert(self.keyspace.get(id), id);
        if !is_lock {
            let mark = of_mark(version, self.order.insert(id));
            self.order_digest = self.order_digest.wrapping_add(mark);
        }
        assert!(
            self.keyspace.bytes() <= self.bytes_max || self.evicts_later,
            "eviction keeps the limit"
        );
    }

    pub(super) fn replace(&mut self, id: EntryId, entry: Entry) {
        self.before_change(id);
        self.changed(entry.hash());
        self.on_insert(&entry);
        self.content_digest = self.content_digest.wrapping_add(of_entry(&entry));
        let old = self.keyspace.replace(id, entry);
        self.on_remove(&old);
        self.content_digest = self.content_digest.wrapping_sub(of_entry(&old));
        self.deadlines.remove(&old);
        self.deadlines.insert(self.keyspace.get(id), id);
        if old.is_lock() {
            // A renewed lock has the same size, and no place in the eviction order.
            return;
        }
        self.promote(id, old.version);
        // The entry itself is the most recent and smaller than the limit: it is not a victim.
        self.evict_to_fit(0);
        assert!(
            self.keyspace.bytes() <= self.bytes_max || self.evicts_later,
            "eviction keeps the limit"
        );
    }

    pub(super) fn remove(&mut self, id: EntryId) {
        self.before_change(id);
        let entry = self.keyspace.remove(id);
        self.on_remove(&entry);
        self.content_digest = self.content_digest.wrapping_sub(of_entry(&entry));
        if !entry.is_lock() {
            let mark = of_mark(entry.version, self.order.remove(id));
            self.order_digest = self.order_digest.wrapping_sub(mark);
        }
        self.changed(entry.hash());
        // A caller that read the key before this entry was written must not fill it.
        self.removals.note(entry.hash(), entry.version);
        self.deadlines.remove(&entry);
    }

    /// Moves an entry to the warm end. Its mark was digested under `old_version`.
    pub(super) fn promote(&mut self, id: EntryId, old_version: u64) {
        let (before, after) = self.order.touch(id);
        let old = of_mark(old_version, before);
        let new = of_mark(self.keyspace.get(id).version, after);
        self.order_digest = self.order_digest.wrapping_sub(old).wrapping_add(new);
    }

    /// Reaps up to `step` expired entries.
    pub(super) fn reap(&mut self, step: usize) {
        for _ in 0..step {
            let Some(id) = self.deadlines.first_due(self.log_time_ms) else { break };
            self.expirations += 1;
            self.remove(id);
        }
    }

    /// Extends the locks held at `before_ms` by `guessed_ms`, the log time that came from wall clocks and that no
    /// replica counted. So no wall clock releases a lock. Looks at every entry, but runs only after a majority of
    /// the replicas restarted.
    pub(super) fn extend_locks(&mut self, before_ms: u64, guessed_ms: u64) {
        if guessed_ms == 0 {
            return;
        }
        for staging in self.stagings.values_mut() {
            Arc::make_mut(staging).extend_locks(before_ms, guessed_ms);
        }
        if self.keyspace.locks().0 == 0 {
            return;
        }
        for id in 0..self.keyspace.ids_end() {
            let held = self.keyspace.peek(id).filter(|entry| entry.is_lock());
            let Some(lock) = held.filter(|lock| lock.is_alive(before_ms)) else { continue };
            let (deadline_ms, token) = (lock.deadline_ms.saturating_add(guessed_ms), lock.version);
            let longer = self.keyspace.clone_with_deadline(id, deadline_ms, token);
            self.replace(id, longer);
        }
    }

    /// If `added` bytes do not fit, evicts until they do, and then a bounded number of entries more, down to 99.5 %
    /// of the limit.
    pub(super) fn evict_to_fit(&mut self, added: u64) {
        if self.keyspace.bytes() + added <= self.bytes_max || self.evicts_later {
            return;
        }
        let target = self.bytes_max - self.bytes_max / 200;
        let mut ahead = 0;
        while self.keyspace.bytes() + added > target && ahead < EVICT_AHEAD_MAX {
            ahead += usize::from(self.keyspace.bytes() + added <= self.bytes_max);
            if !self.evict_one() {
                break;
            }
        }
    }

    /// Runs `change` without eviction, and evicts afterwards: no key vanishes under a call or a script.
    pub(super) fn evicting_after<T>(&mut self, change: impl FnOnce(&mut Self) -> T) -> T {
        let outer =
            std::mem::replace(&mut self.evicts_later, !is_disabled(Safeguard::EvictAfterScripts));
        let result = change(self);
        self.evicts_later = outer;
        self.evict_to_fit(0);
        result
    }

    /// A version beyond those that were set aside for the current command.
    pub(super) fn extra_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    /// Frees one entry: an expired one if there is any, else the policy's victim. False if only locks are held.
    pub(super) fn evict_one(&mut self) -> bool {
        if let Some(id) = self.deadlines.first_due(self.log_time_ms) {
            self.expirations += 1;
            self.remove(id);
            return true;
        }
        let Some(id) = self.order.victim() else { return false };
        self.evictions += 1;
        self.remove(id);
        true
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
        let hash = self.keyspace.hash_of(key);
        self.changed(hash);
        self.removals.note(hash, version);
    }

    /// An entry as a reply carries it. Its time to live is by log time alone, so it is the same on every replica.
    pub(super) fn found(&self, id: EntryId) -> Found {
        let entry = self.keyspace.get(id);
        Found {
            value: Value { data: entry.value(), kind: entry.kind },
            version: Version(entry.version),
            ttl_ms: (entry.deadline_ms != NEVER).then(|| entry.deadline_ms - self.log_time_ms),
        }
    }

    /// Replaces the entry at `found`, or inserts a new one.
    pub(super) fn put(&mut self, found: Option<EntryId>, entry: Entry) {
        match found {
            Some(id) => self.replace(id, entry),
            None => self.insert(entry),
        }
    }

    pub(super) fn before_change(&mut self, id: EntryId) {
        if let Some(walk) = &mut self.walk {
            walk.before_change(id, self.keyspace.peek(id), &self.order);
        }
    }
}
