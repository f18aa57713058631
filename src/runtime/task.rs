//! The client's helpers for tasks, with a `spawn` whose tasks a simulation can pause.

pub use raftcache_client::shared::task::*;
use tokio::task::JoinHandle;

#[cfg(feature = "testing")]
pub use super::sim_process::inherited;

/// Spawns `future` on the current runtime. The handle yields `None` if it panicked.
pub fn spawn<F>(name: &'static str, future: F) -> JoinHandle<Option<F::Output>>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    raftcache_client::shared::task::spawn(name, inherited(name, future))
}

/// Returns `future`. Only a simulation tracks the node that a task belongs to.
#[cfg(not(feature = "testing"))]
pub const fn inherited<F: Future>(_name: &'static str, future: F) -> F {
    future
}
