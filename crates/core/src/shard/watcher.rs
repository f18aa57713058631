//! Notifies the callers on this replica that wait for a key to change. Notifications change nothing in the machine
//! and are not replicated.

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use crate::types::SlotSet;

/// Called while a log entry is applied: must not block, and must not call the machine.
pub trait Watcher: Debug + Send + Sync {
    /// A key of this hash was written, or removed, or a delete found it absent.
    fn changed(&self, hash: u32);

    /// A key of this hash has expired or was evicted.
    fn dropped(&self, hash: u32) {
        self.changed(hash);
    }

    /// Every key may have changed.
    fn all_changed(&self);

    /// These slots were fenced: this replica reports no more changes to them.
    fn left(&self, slots: &SlotSet);

    /// The time since the last call was spent on these writes of an entry, or these queries of a read. The range is
    /// empty after work that all of them share.
    fn ran(&self, _operations: Range<usize>) {}
}

/// A watcher shared with the machine.
pub type SharedWatcher = Arc<dyn Watcher>;
