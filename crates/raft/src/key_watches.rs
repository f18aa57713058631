//! Reports changes of the keys that blocked clients wait for. A caller that watches a key before it reads the key misses
//! no change: apply reports under the machine's write lock. The leader also reports pushes as it queues them, and
//! shows its lock commands to the waiters' queues (`locks.rs`).

mod locks;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::trace;
use raftcache_core::redis::blocking_command::pushed_elements;
use raftcache_core::redis::pops::is_pop;
use raftcache_core::shard::watcher::Watcher;
use raftcache_core::types::waiting::Awaited;
use raftcache_core::types::{SlotSet, Write};
use tokio::sync::Notify;

pub use self::locks::LockQueues;
use crate::fill_tokens::FillTokens;

/// Collects the [`KeyReports`] for a node's waiters.
#[derive(Debug)]
pub struct ChangedKeys {
    // parking_lot: taken during apply, and no other lock is taken under it.
    reports: Mutex<KeyReports>,
    pub added: Notify,
    lock_queues: Weak<dyn LockQueues>,
}

/// The events on watched keys since the last `ChangedKeys::take`.
#[derive(Debug, Default)]
pub struct KeyReports {
    /// The number of elements in newly queued pushes. Such a push may still fail.
    pub queued: BTreeMap<(Bytes, Awaited), usize>,
    /// The keys that may have changed.
    pub changed: BTreeSet<Bytes>,
}

impl ChangedKeys {
    pub fn new(lock_queues: Weak<dyn LockQueues>) -> Self {
        ChangedKeys { reports: Mutex::default(), added: Notify::new(), lock_queues }
    }

    pub fn add(&self, key: &Bytes) {
        if self.reports.lock().changed.insert(key.clone()) {
            self.added.notify_one();
        }
    }

    fn add_queued(&self, key: &Bytes, awaited: Awaited, elements: usize) {
        *self.reports.lock().queued.entry((key.clone(), awaited)).or_default() += elements;
        self.added.notify_one();
    }

    pub fn take(&self) -> KeyReports {
        std::mem::take(&mut self.reports.lock())
    }
}

/// The watches of one replica.
#[derive(Debug, Default)]
pub struct KeyWatches {
    /// Without watches, a write or a change costs one load.
    has_watches: AtomicBool,
    // parking_lot: taken during apply, never across an await.
    table: Mutex<WatchTable>,
}

#[derive(Debug, Default)]
struct WatchTable {
    last_number: u64,
    /// By the key's hash and the watch's number.
    watches: BTreeMap<(u32, u64), (Bytes, Arc<ChangedKeys>)>,
}

/// Watches a key until it is dropped.
#[derive(Debug)]
pub struct KeyWatch {
    of: Arc<KeyWatches>,
    id: (u32, u64),
}

impl KeyWatches {
    /// Adds `key` to `changed` at each change. `hash` is the machine's hash of the key.
    pub fn watch(self: &Arc<Self>, hash: u32, key: &Bytes, changed: &Arc<ChangedKeys>) -> KeyWatch {
        let mut table = self.table.lock();
        table.last_number += 1;
        let id = (hash, table.last_number);
        table.watches.insert(id, (key.clone(), Arc::clone(changed)));
        self.has_watches.store(true, Ordering::Release);
        KeyWatch { of: Arc::clone(self), id }
    }

    /// Reports the pushes among writes that the leader is about to queue. `hash_of` is the machine's hash of a key.
    #[inline]
    pub fn on_queued(&self, writes: &[Write], hash_of: impl Fn(&Bytes) -> u32) {
        if self.has_watches.load(Ordering::Relaxed) {
            self.report_pushes(writes, &hash_of);
        }
    }

    fn report_pushes(&self, writes: &[Write], hash_of: &dyn Fn(&Bytes) -> u32) {
        // A transaction that also pops may leave nothing.
        let adding = writes.iter().filter(|write| !is_pop(&write.command));
        for call in adding.flat_map(|write| write.command.calls()) {
            let Some((awaited, elements)) = pushed_elements(call) else { continue };
            // A key has a second watch during a check, and the push must count once.
            if let Some((key, changed)) = self.first_watch(&call.keys[0], hash_of) {
                changed.add_queued(&key, awaited, elements);
            }
        }
    }

    fn first_watch(
        &self,
        key: &Bytes,
        hash_of: &dyn Fn(&Bytes) -> u32,
    ) -> Option<(Bytes, Arc<ChangedKeys>)> {
        // Before the table is locked: it may take the machine's lock.
        let hash = hash_of(key);
        let table = self.table.lock();
        let mut watches = table.watches.range((hash, 0)..=(hash, u64::MAX)).map(|(_, watch)| watch);
        watches.find(|(watched, _)| watched == key).cloned()
    }

    fn report(&self, first_hash: u32, last_hash: u32) {
        let table = self.table.lock();
        for (_, (key, changed)) in table.watches.range((first_hash, 0)..=(last_hash, u64::MAX)) {
            changed.add(key);
        }
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let mut table = self.of.table.lock();
        table.watches.remove(&self.id);
        self.of.has_watches.store(!table.watches.is_empty(), Ordering::Release);
    }
}

impl Watcher for KeyWatches {
    fn changed(&self, hash: u32) {
        if self.has_watches.load(Ordering::Acquire) {
            self.report(hash, hash);
        }
    }

    fn all_changed(&self) {
        self.report(0, u32::MAX);
    }

    fn left(&self, _: &SlotSet) {
        self.all_changed();
    }
}

/// The watchers of a shard's machine.
#[derive(Debug)]
pub(crate) struct ShardWatchers(pub(crate) Arc<FillTokens>, pub(crate) Arc<KeyWatches>);

impl Watcher for ShardWatchers {
    fn changed(&self, hash: u32) {
        self.0.changed(hash);
        self.1.changed(hash);
    }

    fn dropped(&self, hash: u32) {
        self.0.dropped(hash);
        self.1.dropped(hash);
    }

    fn all_changed(&self) {
        self.0.all_changed();
        self.1.all_changed();
    }

    fn left(&self, slots: &SlotSet) {
        self.0.left(slots);
        self.1.left(slots);
    }

    fn ran(&self, operations: Range<usize>) {
        trace::lap(operations);
    }
}
