//! Large values that a node has built already, so that its replicas need not build them under their locks.
//!
//! Nothing here is replicated. A replica that finds no value builds an equal one from its log (INV-3).

use std::sync::{Arc, Mutex, PoisonError, Weak};

use crate::collection::{Large, Pages};
use crate::rdb::PrebuiltPayload;
use crate::testing::tiny;
use crate::types::commands::ValuePage;
use crate::types::limits::BATCH_BYTES_MAX;

/// A larger tree is sent or built ahead of the entry that stores it. Logical bytes; no rule of apply.
pub(super) fn inline_value_bytes_max() -> u64 {
    tiny::or(1 << 20, 0)
}

/// One for each node.
#[derive(Debug, Default)]
pub struct SharedValues {
    pub(super) lent: WeakList<LentValue>,
    pub(super) prebuilt: WeakList<PrebuiltPayload>,
}

/// Finds values for as long as their owners keep them. The lock is held for moments.
#[derive(Debug)]
pub(super) struct WeakList<T>(Mutex<Vec<Weak<T>>>);

impl<T> Default for WeakList<T> {
    fn default() -> Self {
        WeakList(Mutex::default())
    }
}

impl<T> WeakList<T> {
    pub(super) fn add(&self, value: &Arc<T>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(value));
    }

    pub(super) fn find(&self, is_wanted: impl Fn(&T) -> bool) -> Option<Arc<T>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        all.iter().filter_map(Weak::upgrade).find(|value| is_wanted(value))
    }
}

/// A clone of a key's tree, which the replicas of its shard keep during a transfer.
#[derive(Debug)]
pub struct LentValue {
    pub(super) id: u64,
    pub(super) seed: u64,
    pub(super) tree: Large,
    /// The pages that were not read yet, and the last one that was. Held while one page is encoded.
    unread: Mutex<Option<(Pages, ValuePage)>>,
}

impl LentValue {
    pub(super) fn new(id: u64, seed: u64, tree: Large) -> Self {
        LentValue { id, seed, tree, unread: Mutex::default() }
    }

    /// Encodes the next page, or repeats the last. `None` for any other, because another build may have cut the earlier
    /// pages differently. The first page checks the whole tree, and is `None` if its memory is damaged.
    pub fn page(&self, number: u64) -> Option<ValuePage> {
        let mut unread = self.unread.lock().unwrap_or_else(PoisonError::into_inner);
        let mut pages = match &*unread {
            Some((_, last)) if last.number == number => return Some(last.clone()),
            Some((pages, last)) if last.number + 1 == number => pages.clone(),
            // INV-3: a replica that shares the tree reads no page, so only the others would refuse a damaged one.
            None if number == 0 && self.tree.has_intact_elements() => {
                self.tree.pages(tiny::or(BATCH_BYTES_MAX, 1024))
            }
            _ => return None,
        };
        let bytes = pages.next()?;
        let (digest, logical_bytes) = (self.tree.digest(), self.tree.logical_bytes());
        let page = ValuePage { digest, logical_bytes, number, is_last: pages.is_done(), bytes };
        *unread = Some((pages, page.clone()));
        Some(page)
    }
}
