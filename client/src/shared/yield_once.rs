//! Lets the tasks that are ready go first.

use std::task::{Context, Poll};

/// Yields to the tasks that are ready, once. tokio runs a task that was just woken before
/// them (its LIFO slot), so what it gathers would leave one by one. An idle runtime comes back at
/// once: a step costs a poll, not time.
#[derive(Debug, Default)]
pub struct YieldOnce {
    made: bool,
}

impl YieldOnce {
    /// `Pending` the first time, with the task woken already; then ready, until [`YieldOnce::again`].
    pub fn poll(&mut self, cx: &Context<'_>) -> Poll<()> {
        if self.made {
            return Poll::Ready(());
        }
        self.made = true;
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Makes the polls ready without a yield, until [`YieldOnce::again`].
    pub fn skip(&mut self) {
        self.made = true;
    }

    /// Resets the state, so that the next poll yields again.
    pub fn again(&mut self) {
        self.made = false;
    }
}
