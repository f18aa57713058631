//! Wakes a caller when its operation is due. tokio's timer rounds up to a millisecond, which is more
//! than the latencies that are measured. A sleeping thread is about 0.1 ms late.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use raftcache_client::shared::clock::{Instant, now};

/// How soon an idle thread notices that its timer was dropped.
const IDLE: Duration = Duration::from_secs(1);

/// Who waits for which moment. A std lock: the thread takes it, and nobody holds it while waiting.
type Waiting = Mutex<BTreeMap<Instant, Waker>>;

/// One thread for all callers. It follows the real clock, not tokio's paused one.
#[derive(Debug)]
pub struct Timer {
    waiting: Arc<Waiting>,
    thread: Thread,
}

impl Timer {
    /// Starts the thread, which ends after the timer is dropped.
    ///
    /// # Errors
    /// No thread can be started.
    pub fn start() -> std::io::Result<Timer> {
        let waiting = Arc::new(Waiting::default());
        let weak = Arc::downgrade(&waiting);
        let handle = thread::Builder::new().name("pace".to_owned()).spawn(move || run(&weak))?;
        Ok(Timer { waiting, thread: handle.thread().clone() })
    }

    /// Waits until `due`; the wait may be broken off and repeated. Only one task may wait for a moment:
    /// [`crate::shared::Pace`] gives out each moment once.
    pub async fn sleep_until(&self, due: Instant) {
        std::future::poll_fn(|cx| {
            if now() >= due {
                return Poll::Ready(());
            }
            let mut waiting = lock(&self.waiting);
            let earliest = waiting.keys().next().is_none_or(|first| due < *first);
            waiting.insert(due, cx.waker().clone());
            drop(waiting);
            if earliest {
                self.thread.unpark();
            }
            Poll::Pending
        })
        .await;
    }
}

fn lock(waiting: &Waiting) -> MutexGuard<'_, BTreeMap<Instant, Waker>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(waiting: &Weak<Waiting>) {
    let mut due: Vec<Waker> = Vec::new();
    while let Some(waiting) = waiting.upgrade() {
        let at = now();
        let mut guard = lock(&waiting);
        while let Some(first) = guard.first_entry().filter(|first| *first.key() <= at) {
            due.push(first.remove());
        }
        let next = guard.keys().next().copied().unwrap_or(at + IDLE);
        drop(guard);
        due.drain(..).for_each(Waker::wake);
        thread::park_timeout(next.saturating_duration_since(now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_short_wait_ends_within_a_millisecond_and_never_early() {
        let timer = Timer::start().unwrap();
        let short = async {
            // The best of many, because a busy machine delays any single one.
            let mut best = Duration::MAX;
            for _ in 0..200 {
                let due = now() + Duration::from_micros(100);
                timer.sleep_until(due).await;
                best = best.min(now().checked_duration_since(due).expect("not early"));
            }
            best
        };
        tokio::select! { biased;
            () = timer.sleep_until(now() + Duration::from_secs(60)) => panic!("the long wait ended first"),
            late = short => assert!(late < Duration::from_micros(700), "{late:?}"),
        }
    }
}
