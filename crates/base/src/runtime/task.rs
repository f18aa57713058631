//! The client's helpers for tasks, with a `spawn` whose tasks a simulation can pause.

use std::sync::OnceLock;

pub use raftcache_client::shared::task::*;
use tokio::task::JoinHandle;

#[cfg(any(test, feature = "testing"))]
pub use super::sim_process::inherited;

/// Runs on a blocking thread after each job. The program sets it for its allocator.
pub static AFTER_BLOCKING: OnceLock<fn()> = OnceLock::new();

/// Spawns `future` on the current runtime. The handle yields `None` if it panicked.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<Option<F::Output>>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    raftcache_client::shared::task::spawn(name, inherited(name, future))
}

/// Runs `work` on a blocking thread of the current runtime, and then [`AFTER_BLOCKING`].
#[expect(clippy::disallowed_methods, reason = "this is the helper")]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // Boxed, so that tokio's task code is compiled once for each output type.
    let job: Box<dyn FnOnce() -> T + Send> = Box::new(|| {
        let output = work();
        if let Some(after) = AFTER_BLOCKING.get() {
            after();
        }
        output
    });
    tokio::task::spawn_blocking(job)
}

/// Erases the type of a task's future, so that tokio's task code is compiled once for each output type. Only a
/// simulation tracks the node that a task belongs to.
#[cfg(not(any(test, feature = "testing")))]
pub fn inherited<T>(
    _name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> futures_util::future::BoxFuture<'static, T> {
    Box::pin(future)
}
