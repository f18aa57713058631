//! Polls the future of a large request on a blocking thread.
//!
//! Parsing, planning, checking and rendering a million steps each take tens of milliseconds, and the runtime's thread has
//! heartbeats to send. So the whole future moves, and the code of the request is the same for every size.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use futures_util::future::{BoxFuture, FutureExt as _};
use raftcache_base::runtime::{heavy, task};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

thread_local! {
    /// Whether the next poll of the current `movable` future is heavy. `None` outside of one.
    static IS_HEAVY: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Runs `future`, which may call `enter` and `leave`.
pub(crate) fn movable<F>(future: F) -> impl Future<Output = F::Output> + Send + 'static
where
    F: Future + Unpin + Send + 'static,
    F::Output: Send + 'static,
{
    let mut here = Some(future);
    let mut away: Option<BoxFuture<'static, Result<F::Output, F>>> = None;
    poll_fn(move |cx| {
        loop {
            if let Some(moved) = &mut away {
                match ready!(moved.poll_unpin(cx)) {
                    Ok(output) => return Poll::Ready(output),
                    Err(future) => (here, away) = (Some(future), None),
                }
            }
            let (polled, is_heavy) = poll_as(false, here.as_mut().expect("it is not away"), cx);
            if polled.is_ready() || !is_heavy {
                return polled;
            }
            away = here.take().map(|future| poll_away(future, cx.waker().clone()).boxed());
        }
    })
}

/// Continues on a blocking thread, until `leave`. Does nothing outside a `movable` future.
pub(crate) fn enter() -> impl Future<Output = ()> {
    poll_fn(|cx| {
        if IS_HEAVY.get() != Some(false) {
            return Poll::Ready(());
        }
        enter_at_next_poll();
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

pub(crate) fn enter_at_next_poll() {
    IS_HEAVY.set(IS_HEAVY.get().map(|_| true));
}

/// Returns to the runtime at the next poll.
#[inline]
pub(crate) fn leave() {
    IS_HEAVY.set(IS_HEAVY.get().map(|_| false));
}

/// Polls once. Also returns whether the next poll is heavy.
#[inline]
fn poll_as<F: Future + Unpin>(
    is_heavy: bool,
    future: &mut F,
    cx: &mut Context<'_>,
) -> (Poll<F::Output>, bool) {
    IS_HEAVY.set(Some(is_heavy));
    let polled = future.poll_unpin(cx);
    (polled, IS_HEAVY.take() == Some(true))
}

struct HeavyWaker {
    woken: Notify,
    /// The future may keep this waker after it has returned to its task.
    task: Waker,
}

impl Wake for HeavyWaker {
    fn wake(self: Arc<Self>) {
        self.woken.notify_one();
        self.task.wake_by_ref();
    }
}

/// Returns the output, or the future once it leaves.
///
/// A waker that the future stored before it moved wakes only this task, so every wake-up of this task is passed on. Another
/// task awaits the polls: here, the end of each would count as a wake-up.
async fn poll_away<F>(future: F, waker: Waker) -> Result<F::Output, F>
where
    F: Future + Unpin + Send + 'static,
    F::Output: Send + 'static,
{
    let signal = Arc::new(HeavyWaker { woken: Notify::new(), task: waker });
    let polls = poll_when_woken(future, Arc::clone(&signal));
    let mut polls = AbortOnDropHandle::new(task::spawn("large request", polls));
    let ended = poll_fn(|cx| {
        signal.woken.notify_one();
        polls.poll_unpin(cx)
    });
    if let Ok(result) = ended.await {
        return result.expect("a large request does not panic");
    }
    // Only a runtime that is shutting down cancels the task.
    std::future::pending().await
}

/// No thread is held between polls.
async fn poll_when_woken<F>(mut future: F, signal: Arc<HeavyWaker>) -> Result<F::Output, F>
where
    F: Future + Unpin + Send + 'static,
    F::Output: Send + 'static,
{
    loop {
        let waker = Waker::from(Arc::clone(&signal));
        let poll = move || (poll_as(true, &mut future, &mut Context::from_waker(&waker)), future);
        future = match heavy::run(poll).await {
            ((Poll::Ready(output), _), _) => return Ok(output),
            ((Poll::Pending, false), future) => return Err(future),
            ((Poll::Pending, true), future) => future,
        };
        signal.woken.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftcache_base::runtime::clock::now;
    use tokio::task::yield_now;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test]
    async fn a_future_is_off_the_runtime_between_enter_and_leave() {
        heavy::use_threads();
        let home = std::thread::current().id();
        let is_home = move || std::thread::current().id() == home;
        enter().await;
        let request = async move {
            assert!(is_home());
            enter().await;
            assert!(!is_home());
            yield_now().await;
            assert!(!is_home());
            leave();
            yield_now().await;
            assert!(is_home());
        };
        movable(Box::pin(request)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_waker_from_before_the_move_takes_effect_at_once_and_nothing_else_polls() {
        const WAIT: Duration = Duration::from_millis(1_010);
        let request = async {
            let (start, mut timer, mut polls) = (now(), Box::pin(sleep(WAIT)), 0);
            poll_fn(|cx| Poll::Ready(timer.poll_unpin(cx).is_pending())).await;
            enter().await;
            let elapsed = poll_fn(|_| {
                polls += 1;
                if timer.is_elapsed() { Poll::Ready(now() - start) } else { Poll::Pending }
            });
            (elapsed.await, polls)
        };
        let (elapsed, polls) = timeout(2 * WAIT, movable(Box::pin(request))).await.unwrap();
        assert!(
            elapsed < WAIT + Duration::from_millis(5) && polls < 6,
            "{elapsed:?}, {polls} polls"
        );
    }
}
