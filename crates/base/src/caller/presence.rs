//! Whether the client of a connection still waits for its replies. The service asks, and the front end answers.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;

use crate::runtime::clock::{Instant, now};
use crate::runtime::interruptions::{Interruption, Interruptions};

/// Its locks are parking_lot's: held for a copy.
#[derive(Debug)]
pub struct ClientPresence {
    opened: Instant,
    is_in_doubt: AtomicBool,
    has_left: AtomicBool,
    /// The front end has had time to look at the socket since this interruption.
    checked: Mutex<Interruption>,
    waited_until: Mutex<Instant>,
}

impl Default for ClientPresence {
    fn default() -> Self {
        let opened = now();
        ClientPresence {
            opened,
            is_in_doubt: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            checked: Mutex::default(),
            waited_until: Mutex::new(opened),
        }
    }
}

impl ClientPresence {
    /// While this is set, a Redis connection reads to the end of its input, and takes a close for giving up. gRPC and HTTP
    /// always do, and drop the request.
    #[inline]
    pub fn set_in_doubt(&self, is_in_doubt: bool) {
        self.is_in_doubt.store(is_in_doubt, Relaxed);
    }

    #[inline]
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Relaxed)
    }

    /// No write of this connection gets another attempt.
    pub fn mark_left(&self) {
        self.has_left.store(true, Relaxed);
    }

    #[inline]
    pub fn has_left(&self) -> bool {
        self.has_left.load(Relaxed)
    }

    /// The interruption for which a request that `began` then must check its client. `at` is the present time.
    #[inline]
    pub fn unchecked(
        &self,
        node: &Interruptions,
        began: Instant,
        at: Instant,
    ) -> Option<Interruption> {
        node.last(self.opened, began, at).filter(|last| !self.is_checked(*last))
    }

    pub fn is_checked(&self, interruption: Interruption) -> bool {
        interruption <= *self.checked.lock()
    }

    pub fn on_checked(&self, interruption: Interruption) {
        let mut checked = self.checked.lock();
        *checked = interruption.max(*checked);
    }

    /// The end of the last wait for room by any part of the connection's request.
    pub fn waited_until(&self) -> Instant {
        *self.waited_until.lock()
    }

    pub fn on_waited(&self) {
        *self.waited_until.lock() = now();
    }
}
