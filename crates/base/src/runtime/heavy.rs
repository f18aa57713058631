//! Runs heavy CPU work outside the runtime, whose only thread may also have to send heartbeats.
//!
//! A simulation must stay in one thread. So on a current-thread runtime the work runs in place, unless the runtime's
//! owner has called `use_threads`.

use std::cell::Cell;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

use super::task;

thread_local!(static USES_THREADS: Cell<bool> = const { Cell::new(false) });

/// Used only for its blocking threads. Disk work cannot share them, because a thread may not raise its priority again.
static POOL: LazyLock<Runtime> = LazyLock::new(|| {
    let mut pool = Builder::new_current_thread();
    pool.thread_name("heavy");
    // Elsewhere, the priority belongs to the whole process.
    #[cfg(target_os = "linux")]
    pool.on_thread_start(lower_priority);
    pool.build().expect("a runtime without drivers needs no resources")
});

/// Lets small requests go first on busy cores. Beside one other busy thread, this one keeps a fifth of the core.
#[cfg(target_os = "linux")]
fn lower_priority() {
    use rustix::process::{getpid, getpriority_process, setpriority_process};
    const NICER_BY: i32 = 6;
    // Relative to the main thread, because a heavy thread may have started this one.
    let nice = getpriority_process(Some(getpid()));
    if let Err(error) = nice.and_then(|nice| setpriority_process(None, nice + NICER_BY)) {
        tracing::debug!(%error, "large requests run at the normal priority");
    }
}

/// Declares that the current-thread runtime on this thread runs in real time.
pub fn use_threads() {
    USES_THREADS.set(true);
}

/// Whether `run` would run its work in place.
pub fn runs_in_place() -> bool {
    let has_workers = |runtime: Handle| runtime.runtime_flavor() != RuntimeFlavor::CurrentThread;
    !USES_THREADS.get() && !Handle::try_current().is_ok_and(has_workers)
}

/// Runs `work` on a blocking thread (see `run`) if it `is_heavy`, and otherwise in place.
pub async fn run_if<T: Send + 'static>(
    is_heavy: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    // Boxed: light work would carry its size.
    if is_heavy { Box::pin(run(work)).await } else { work() }
}

/// Runs `work` on a blocking thread of lower priority. It goes on if the future is dropped. A panic resumes in the caller.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if runs_in_place() {
        return work();
    }
    let caller = Handle::current();
    let job = {
        let _pool = POOL.enter();
        task::spawn_blocking(move || {
            // The work may start tasks and timers.
            let _caller = caller.enter();
            work()
        })
    };
    // The pool never shuts down, so it cancels nothing.
    job.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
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

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn work_has_a_lower_priority_and_the_runtime_of_its_caller() {
        use_threads();
        let nice = || rustix::process::getpriority_process(None).unwrap();
        assert_eq!(run(nice).await, (nice() + 6).min(19));
        let spawned = run(move || Some(task::spawn("probe", async move { nice() }))).await;
        assert_eq!(spawned.unwrap().await.unwrap(), Some(nice()));
    }
}
