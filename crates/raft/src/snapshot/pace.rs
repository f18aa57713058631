//! Keeps apply from outrunning a snapshot walk (INV-8).
//!
//! The walk retains the entries that writes replace or evict, and writes those first. So its memory grows by about the
//! bytes applied, and shrinks by the bytes written. Above a budget, apply waits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A walk that writes nothing for this long, while apply waits for it, is stuck.
const STUCK_AFTER: Duration = Duration::from_secs(5);

/// Shared by one walk and the apply task.
#[derive(Debug)]
pub(crate) struct WalkPace {
    budget_bytes: u64,
    /// Bytes applied and not yet matched by chunks; `None` once the walk has ended. Held briefly.
    ahead_bytes: Mutex<Option<u64>>,
    advanced: Notify,
    is_abandoned: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WalkState {
    Running,
    Ended,
    /// The caller must end the walk in the machine.
    Abandoned,
}

impl WalkPace {
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let (advanced, is_abandoned) = Default::default();
        WalkPace { budget_bytes, ahead_bytes: Mutex::new(Some(0)), advanced, is_abandoned }
    }

    pub(crate) fn on_chunk(&self, bytes: u64) {
        if let Some(ahead) = self.ahead_bytes.lock().as_mut() {
            *ahead = ahead.saturating_sub(bytes);
        }
        self.advanced.notify_one();
    }

    pub(crate) fn on_end(&self) {
        *self.ahead_bytes.lock() = None;
        self.advanced.notify_one();
    }

    /// Ask under the machine's lock, before each chunk.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Acquire)
    }

    /// Waits until an entry of `bytes` may be applied.
    pub(crate) async fn admit(&self, bytes: u64) -> WalkState {
        loop {
            match self.ahead_bytes.lock().as_mut() {
                None => return WalkState::Ended,
                Some(ahead) if *ahead <= self.budget_bytes => {
                    *ahead += bytes;
                    return WalkState::Running;
                }
                Some(_) => {}
            }
            if Box::pin(tokio::time::timeout(STUCK_AFTER, self.advanced.notified())).await.is_err()
            {
                self.is_abandoned.store(true, Ordering::Release);
                return WalkState::Abandoned;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn apply_waits_above_the_budget() {
        let pace = WalkPace::new(100);
        // Chunks that were written before give no credit.
        pace.on_chunk(1_000);
        assert_eq!(pace.admit(150).now_or_never(), Some(WalkState::Running));
        let mut waiting = Box::pin(pace.admit(150));
        pace.on_chunk(40);
        assert_eq!(waiting.as_mut().now_or_never(), None);
        pace.on_chunk(10);
        assert_eq!(waiting.await, WalkState::Running);
        let (state, ()) = tokio::join!(biased; pace.admit(1), async { pace.on_end() });
        assert_eq!(state, WalkState::Ended);
    }
}
