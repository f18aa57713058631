//! The one spawn helper: a panic in a task is logged and counted. The module also tags threads with their node.
//! `raftcache dev` runs several nodes in one process, each on its own runtime, and every log line must name its node.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Once, OnceLock};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

thread_local! {
    static NODE: Cell<Option<u64>> = const { Cell::new(None) };
}
/// The node of a single-node process; also covers threads that libraries start.
static ONLY_NODE: OnceLock<u64> = OnceLock::new();

static PANICS: AtomicU64 = AtomicU64::new(0);
static HOOKED: AtomicBool = AtomicBool::new(false);

/// Pause before a task that panicked is started again: a fault that comes back at once must not
/// take a processor.
const AFTER_PANIC: Duration = Duration::from_millis(100);

/// The node that this thread works for, if it is known.
pub fn node() -> Option<u64> {
    NODE.get().or_else(|| ONLY_NODE.get().copied())
}

/// The process is this node and no other. To be called once, by `main`.
pub fn only_node(node: u64) {
    let _first = ONLY_NODE.set(node).is_ok();
}

/// Wraps `work` so that a new thread inherits this thread's node.
pub fn inherit<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let node = node();
    move || {
        NODE.set(node);
        work()
    }
}

/// A runtime whose threads all work for `node`; 0 workers: one for each processor.
///
/// # Errors
/// No thread can be started.
pub fn runtime(node: Option<u64>, workers: usize) -> io::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if workers > 0 {
        builder.worker_threads(workers);
    }
    builder.enable_all().on_thread_start(move || NODE.set(node)).build()
}

/// Panics caught in tasks of this process so far.
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// From now on every panic of the process is counted and logged where it happens, also those in
/// tasks that others spawn (the HTTP server's, openraft's).
pub fn hook_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        std::panic::set_hook(Box::new(|info| {
            PANICS.fetch_add(1, Ordering::Relaxed);
            let at = info.location().map(ToString::to_string).unwrap_or_default();
            let error = message(info.payload());
            let backtrace = std::backtrace::Backtrace::capture();
            tracing::error!(at, error, %backtrace, "panicked");
        }));
        HOOKED.store(true, Ordering::Relaxed);
    });
}

fn message(payload: &(dyn std::any::Any + Send)) -> &str {
    let owned = || payload.downcast_ref::<String>().map(String::as_str);
    payload.downcast_ref::<&str>().copied().or_else(owned).unwrap_or("no message")
}

/// Waits until a task that panicked may go on.
pub async fn after_panic() {
    tokio::time::sleep(AFTER_PANIC).await;
}

/// Runs what `make` makes, and again after each panic, until it ends by itself.
pub async fn restarted<F: Future<Output = ()>>(name: &'static str, mut make: impl FnMut() -> F) {
    while guarded(name, make()).await.is_none() {
        after_panic().await;
    }
}

/// Wraps a task's future: a panic is logged and counted, and yields `None`.
pub fn guarded<F: Future>(
    name: &'static str,
    future: F,
) -> impl Future<Output = Option<F::Output>> {
    // No `async fn`: that would hold `future` twice, and each request would copy both.
    AssertUnwindSafe(future).catch_unwind().map(move |caught| match caught {
        Ok(output) => Some(output),
        Err(panic) => {
            // The hook, where there is one, has counted it.
            if !HOOKED.load(Ordering::Relaxed) {
                PANICS.fetch_add(1, Ordering::Relaxed);
            }
            let error = message(panic.as_ref());
            tracing::error!(task = name, error, "task panicked");
            None
        }
    })
}

/// Spawns `future` on the current runtime. The handle yields `None` if it panicked.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<Option<F::Output>>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    #[expect(clippy::disallowed_methods, reason = "the one place that spawns")]
    tokio::spawn(guarded(name, future))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_is_counted_and_runs_again() {
        let before = panics();
        let mut runs = 0;
        restarted("restarted in a test", || {
            runs += 1;
            let run = runs;
            async move { assert!(run == 3, "injected") }
        })
        .await;
        assert_eq!(runs, 3);
        // Other tests of this process may panic meanwhile.
        assert!(panics() >= before + 2);
    }

    #[test]
    fn the_threads_of_a_runtime_know_their_node() {
        let runtimes = [runtime(Some(7), 1).unwrap(), runtime(Some(8), 1).unwrap()];
        for (runtime, own) in runtimes.iter().zip([7, 8]) {
            #[expect(clippy::disallowed_methods, reason = "any other thread serves")]
            let here = async { (node(), tokio::task::spawn_blocking(node).await.unwrap()) };
            let _entered = runtime.enter();
            let told = runtime.block_on(spawn("asked in a test", here)).unwrap();
            assert_eq!(told, Some((Some(own), Some(own))));
        }
        assert_eq!(node(), None, "this thread works for none");
    }
}
