//! Lets an `Unlock` and the `Lock` of the waiter that it has woken share one entry, so that a handover costs one commit.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::timeout;

use super::Batcher;

/// A round trip to the waiter's node on a local network. A later `Lock` gets the next entry.
const LOCK_DELAY_MAX: Duration = Duration::from_millis(1);

/// Set while a woken waiter's `Lock` is on its way.
#[derive(Debug, Default)]
pub(crate) struct Handover(AtomicBool);

impl Handover {
    /// Call it just before the `Unlock` is queued.
    pub(crate) fn expect_lock(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Batcher {
    /// Waits briefly for one more write, if a `Lock` is expected. It never delays an entry that several callers share.
    pub(super) async fn await_handover(&mut self) {
        if self.handover.0.swap(false, Ordering::Relaxed)
            && self.backlog.len() == 1
            && let Ok(Some(next)) = timeout(LOCK_DELAY_MAX, self.rx.recv()).await
        {
            self.backlog.push_back(next);
        }
    }
}
