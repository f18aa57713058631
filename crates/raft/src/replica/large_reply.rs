//! Builds the reply of a large read, outside the machine's lock and the runtime.

use raftcache_base::runtime::clock::Instant;
use raftcache_base::runtime::heavy;
use raftcache_core::types::{Error, Reason};
use tokio::time::timeout_at;

use super::{Replica, StateMachine};

impl<M: StateMachine> Replica<M> {
    /// Runs `build` with `bytes` of the node's spare memory. Afterwards the reply counts against a reply budget. Slow
    /// builds take turns; the copy of a string waits for none. `build` gets the most memory that it may use.
    ///
    /// # Errors
    /// The deadline has passed, or the memory stays reserved by others.
    pub(crate) async fn build_reply<T: Send + 'static>(
        &self,
        bytes: usize,
        is_slow: bool,
        deadline: Instant,
        build: impl FnOnce(usize) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let _working = self.begin_long_work();
        let built = async {
            let turn = if is_slow { Some(self.long_work().turn_to_read().await) } else { None };
            let spare = &self.inner.metrics.budgets.spare;
            let reserved = spare.reserve(bytes.min(spare.largest_bytes()), deadline).await?;
            let bytes_max = spare.largest_bytes();
            // The thread holds both, because it goes on if the caller leaves.
            Ok::<T, Error>(heavy::run(move || (build(bytes_max), turn, reserved).0).await)
        };
        let late = |_| Reason::ReadFailed { detail: "deadline passed".to_owned() };
        timeout_at(deadline, built).await.map_err(late)?
    }
}
