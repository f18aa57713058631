//! Ends a connection's waits when the connection is to close.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Poll, Waker};

use tokio_util::sync::{CancellationToken, WaitForCancellationFuture};

/// Stays registered with a token. `CancellationToken::run_until_cancelled` registers for each wait, under three locks.
pub(in crate::resp) struct Closing<'a> {
    token: &'a CancellationToken,
    cancelled: Pin<Box<WaitForCancellationFuture<'a>>>,
    /// The waker that `cancelled` holds.
    registered: Option<Waker>,
}

impl<'a> Closing<'a> {
    pub(in crate::resp) fn new(token: &'a CancellationToken) -> Self {
        Closing { token, cancelled: Box::pin(token.cancelled()), registered: None }
    }

    /// Awaits `work`; `None` if it has to wait and the token is cancelled.
    pub(in crate::resp) async fn run<F: Future>(
        &mut self,
        mut work: Pin<&mut F>,
    ) -> Option<F::Output> {
        poll_fn(|cx| {
            if let Poll::Ready(output) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }
            if self.token.is_cancelled() {
                return Poll::Ready(None);
            }
            if self.registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                return Poll::Pending;
            }
            self.registered = Some(cx.waker().clone());
            self.cancelled.as_mut().poll(cx).map(|()| None)
        })
        .await
    }
}
