//! Time-outs that reuse their timers.
//!
//! tokio locks the runtime's one timer wheel to add a timer, and again to remove it. Moving a timer to a later time takes
//! no lock. The deadlines of requests mostly ascend, so a timer stays in the wheel and serves the next request.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};

use super::clock::Instant;
use super::striped::Striped;

/// Idle timers of one stripe.
const IDLE_MAX: usize = 128;

/// The deadline passed first.
#[derive(Debug, PartialEq, Eq)]
pub struct TimedOut;

/// The timers of one queue's callers, who must all run on one runtime.
#[derive(Debug, Default)]
pub struct Timers {
    /// An idle timer that expires wakes its last task in vain. parking_lot: held for a push or a pop.
    idle: Striped<Mutex<Vec<Pin<Box<Sleep>>>>>,
}

impl Timers {
    /// Awaits `future` until `deadline`, as `tokio::time::timeout_at` does, but reuses timers.
    pub fn timeout_at<F: Future + Unpin>(
        &self,
        deadline: Instant,
        mut future: F,
    ) -> impl Future<Output = Result<F::Output, TimedOut>> {
        let mut timer = None;
        poll_fn(move |cx| {
            if let Poll::Ready(output) = Pin::new(&mut future).poll(cx) {
                if let Some(timer) = timer.take() {
                    self.release(timer);
                }
                return Poll::Ready(Ok(output));
            }
            ready!(timer.get_or_insert_with(|| self.take(deadline)).as_mut().poll(cx));
            Poll::Ready(Err(TimedOut))
        })
    }

    /// A timer that wakes `waker` at `deadline`, with no task that polls it. A task that has used up its budget with tokio
    /// makes that early. Pass the timer to `release` afterwards.
    pub fn wake_at(&self, deadline: Instant, waker: &Waker) -> Pin<Box<Sleep>> {
        let mut timer = self.take(deadline);
        if timer.as_mut().poll(&mut Context::from_waker(waker)).is_ready() {
            waker.wake_by_ref();
        }
        timer
    }

    fn take(&self, deadline: Instant) -> Pin<Box<Sleep>> {
        let idle = self.idle.own().lock().pop();
        let Some(mut timer) = idle else { return Box::pin(sleep_until(deadline)) };
        timer.as_mut().reset(deadline);
        timer
    }

    /// Keeps `timer` for another deadline. It may still wake its last waker.
    pub fn release(&self, timer: Pin<Box<Sleep>>) {
        let mut idle = self.idle.own().lock();
        if idle.len() < IDLE_MAX {
            idle.push(timer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;
    use crate::runtime::clock::now;

    #[tokio::test(start_paused = true)]
    async fn a_reused_timer_expires_at_its_new_deadline() {
        let (timers, seconds) = (Timers::default(), Duration::from_secs);
        // Earlier than its old deadline, later, and after that has passed.
        for (idle_s, timeout_s) in [(0, 2), (0, 9), (7, 3)] {
            let answered = timers.timeout_at(now() + seconds(5), Box::pin(sleep(seconds(1))));
            assert_eq!(answered.await, Ok(()));
            assert_eq!(timers.idle.own().lock().len(), 1);
            sleep(seconds(idle_s)).await;
            let deadline = now() + seconds(timeout_s);
            assert_eq!(timers.timeout_at(deadline, pending::<()>()).await, Err(TimedOut));
            assert_eq!(now(), deadline);
        }
    }
}
