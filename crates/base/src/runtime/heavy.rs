//! Runs heavy CPU work outside the runtime, whose only thread may also have to send heartbeats.
//!
//! A simulation must stay in one thread. So on a current-thread runtime the work runs in place, unless the runtime's
//! owner has called `use_threads`.

use std::cell::Cell;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::task;

thread_local!(static USES_THREADS: Cell<bool> = const { Cell::new(false) });

/// Declares that the current-thread runtime on this thread runs in real time.
pub fn use_threads() {
    USES_THREADS.set(true);
}

/// Whether `run` would run its work in place.
pub fn runs_in_place() -> bool {
    let has_workers = |runtime: Handle| runtime.runtime_flavor() != RuntimeFlavor::CurrentThread;
    !USES_THREADS.get() && !Handle::try_current().is_ok_and(has_workers)
}

/// Runs `work` on a blocking thread. It goes on if the future is dropped. A panic resumes in the caller.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if runs_in_place() {
        return work();
    }
    match task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // Only a runtime that is shutting down cancels blocking work; nobody polls us again.
            Err(_cancelled) => std::future::pending().await,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_runtime_in_real_time_uses_another_thread() {
        let thread = || std::thread::current().id();
        assert_eq!(run(thread).await, thread());
        use_threads();
        assert_ne!(run(thread).await, thread());
    }
}
