//! Reports changes of the keys that blocked clients wait for. A caller that watches a key before it reads the key misses
//! no change: apply reports under the machine's write lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::shard::watcher::Watcher;
use raftcache_core::types::SlotSet;
use tokio::sync::Notify;

use crate::fill_tokens::FillTokens;

/// The watched keys that may have changed since they were last taken.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    // parking_lot: taken during apply, and no other lock is taken under it.
    keys: Mutex<BTreeSet<Bytes>>,
    pub added: Notify,
}

impl ChangedKeys {
    pub fn add(&self, key: &Bytes) {
        if self.keys.lock().insert(key.clone()) {
            self.added.notify_one();
        }
    }

    pub fn take(&self) -> BTreeSet<Bytes> {
        std::mem::take(&mut self.keys.lock())
    }
}

/// The watches of one replica.
#[derive(Debug, Default)]
pub struct KeyWatches {
    /// Without watches, a change costs one load.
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

    fn all_changed(&self) {
        self.0.all_changed();
        self.1.all_changed();
    }

    fn left(&self, slots: &SlotSet) {
        self.0.left(slots);
        self.1.left(slots);
    }
}
