//! Builds the reply of a large read, outside the machine's lock and the runtime.

use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::heavy;
use raftcache_core::types::{Error, Reason};
use tokio::time::timeout_at;

use super::{Replica, StateMachine};

impl<M: StateMachine> Replica<M> {
    /// Runs `build` with `bytes` of the node's spare memory. Afterwards the reply counts against a reply budget. Slow
    /// builds take turns; the copy of a string waits for none.
    ///
    /// # Errors
    /// The deadline has passed, or the memory stays reserved by others.
    pub(crate) async fn build_reply<T: Send + 'static>(
        &self,
        bytes: usize,
        is_slow: bool,
        deadline: Instant,
        build: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let _working = self.begin_long_work();
        let built = async {
            let turn = if is_slow { Some(self.long_work().turn_to_read().await) } else { None };
            let reserved = self.inner.metrics.budgets.spare.reserve(bytes, deadline).await?;
            // The thread holds both, because it goes on if the caller leaves.
            Ok::<T, Error>(heavy::run(move || (build(), turn, reserved).0).await)
        };
        let late = |_| Reason::ReadFailed { detail: "deadline passed".to_owned() };
        timeout_at(deadline, built).await.map_err(late)?
    }
}
