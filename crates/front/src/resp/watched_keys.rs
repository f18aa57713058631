//! The keys that a connection watches. There may be a million, so no operation scans them all.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_core::types::Watch;

#[derive(Clone, Debug, Default)]
pub(super) struct WatchedKeys {
    watches: Vec<Watch>,
    /// Invariant: the keys of `watches`.
    known: BTreeSet<Bytes>,
    /// The keys whose `WATCH` failed, or is under way. A later one that succeeds removes them.
    failed: BTreeSet<Bytes>,
    /// There were more keys than can be watched.
    has_overflowed: bool,
    /// The memory of all keys.
    bytes: usize,
}

impl WatchedKeys {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn count(&self) -> usize {
        self.watches.len()
    }

    /// Whether no `WATCH` affects the next `EXEC`. One that has failed does.
    pub(super) fn is_empty(&self) -> bool {
        self.watches.is_empty() && self.failed.is_empty() && !self.has_overflowed
    }

    /// Returns the keys that have no version yet. They count as failed until `add`. `None` if they are too many.
    pub(super) fn begin(&mut self, keys: Vec<Bytes>, keys_max: usize) -> Option<Vec<Bytes>> {
        let (mut new, mut seen) = (Vec::new(), BTreeSet::new());
        for key in keys.iter().filter(|key| !self.known.contains(*key) && seen.insert(*key)) {
            // A copy does not keep the read buffer.
            let key = Bytes::copy_from_slice(key);
            if self.failed.insert(key.clone()) {
                self.bytes += size_of::<Watch>() + size_of::<Bytes>() + key.len();
            }
            new.push(key);
        }
        if self.known.len() + self.failed.len() > keys_max {
            self.overflow();
            return None;
        }
        Some(new)
    }

    pub(super) fn add(&mut self, watch: Watch) {
        self.failed.remove(&watch.key);
        self.known.insert(watch.key.clone());
        self.watches.push(watch);
    }

    /// Frees the keys, and makes `EXEC` abort.
    pub(super) fn overflow(&mut self) {
        *self = WatchedKeys { has_overflowed: true, ..WatchedKeys::default() };
    }

    /// `None` if a `WATCH` has failed. The client may have pipelined its transaction, so `EXEC` must abort.
    pub(super) fn into_watches(self) -> Option<Vec<Watch>> {
        (!self.has_overflowed && self.failed.is_empty()).then_some(self.watches)
    }
}
