//! Settles the race for a queued request between the task that sends it and the caller that gives up.
//!
//! Its tests are in the workspace's `tests/simulation/interleavings.rs`.

use std::sync::Arc;

use super::atomic::{AtomicU8, Ordering};

/// Exactly one of the two wins: a caller that gave up first knows that nothing was sent, and that nothing
/// will be (INV-5). Both hold a clone.
#[derive(Clone, Debug, Default)]
pub struct Claim(Arc<AtomicU8>);

const QUEUED: u8 = 0;
const SENT: u8 = 1;
const GIVEN_UP: u8 = 2;

impl Claim {
    /// True if the request may be sent, now or again.
    pub fn send(&self) -> bool {
        match self.0.compare_exchange(QUEUED, SENT, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(state) => state == SENT,
        }
    }

    /// True if the request was sent.
    pub fn is_sent(&self) -> bool {
        self.0.load(Ordering::Acquire) == SENT
    }

    /// True if the request was not sent and will not be; false also for whoever comes second.
    pub fn give_up(&self) -> bool {
        self.0.compare_exchange(QUEUED, GIVEN_UP, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }
}
