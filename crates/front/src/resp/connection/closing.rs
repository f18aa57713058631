//! Ends a connection's waits when the connection is to close.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// Stays registered with a token, and copies its state. Asking the token takes a lock, and waiting for it takes three.
pub(super) struct Closing<'a> {
    signal: Arc<ClosingSignal>,
    _registration: Pin<Box<WaitForCancellationFuture<'a>>>,
}

struct ClosingSignal {
    is_cancelled: AtomicBool,
    task: Waker,
}

impl Wake for ClosingSignal {
    /// A token wakes its waiters only when it is cancelled.
    fn wake(self: Arc<Self>) {
        self.is_cancelled.store(true, Ordering::Release);
        self.task.wake_by_ref();
    }
}

impl<'a> Closing<'a> {
    /// Wakes `task` when the token is cancelled.
    pub(super) fn new(token: &'a CancellationToken, task: &Waker) -> Self {
        let signal =
            Arc::new(ClosingSignal { is_cancelled: AtomicBool::new(false), task: task.clone() });
        let waker = Waker::from(Arc::clone(&signal));
        let mut registration = Box::pin(token.cancelled());
        if registration.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
            signal.is_cancelled.store(true, Ordering::Release);
        }
        Closing { signal, _registration: registration }
    }

    /// Lags behind the token while another thread is inside `CancellationToken::cancel`.
    #[inline]
    pub(super) fn is_cancelled(&self) -> bool {
        self.signal.is_cancelled.load(Ordering::Acquire)
    }
}

/// Awaits `work`; `None` if it has to wait and `is_closed`. That must ask the `Closing`s of the current task.
#[inline]
pub(super) fn unless_closed<F: Future>(
    mut work: Pin<&mut F>,
    is_closed: impl Fn() -> bool,
) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |cx| match work.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if is_closed() => Poll::Ready(None),
        Poll::Pending => Poll::Pending,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cancellation_is_seen_and_wakes_the_task_whenever_it_came() {
        let task = Arc::new(ClosingSignal {
            is_cancelled: AtomicBool::new(false),
            task: Waker::noop().clone(),
        });
        let waker = Waker::from(Arc::clone(&task));
        let parent = CancellationToken::new();
        let token = parent.child_token();
        let closing = Closing::new(&token, &waker);
        assert!(!closing.is_cancelled());
        parent.cancel();
        assert!(closing.is_cancelled() && task.is_cancelled.load(Ordering::Acquire));
        assert!(Closing::new(&token, &waker).is_cancelled());
    }
}
