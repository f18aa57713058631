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
    tokio::task::spawn_blocking(|| {
        let output = work();
        if let Some(after) = AFTER_BLOCKING.get() {
            after();
        }
        output
    })
}

/// Returns `future`. Only a simulation tracks the node that a task belongs to.
#[cfg(not(any(test, feature = "testing")))]
pub const fn inherited<F: Future>(_name: &'static str, future: F) -> F {
    future
}
