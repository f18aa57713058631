//! Asks openraft for a snapshot until there is one.
//!
//! openraft drops a trigger while it builds a snapshot, and tells nobody. If that build ends at the index of the last
//! snapshot, its metrics do not change either. So one trigger and a wait may never end.

use std::time::Duration;

use openraft::Raft;
use openraft::errors::Fatal;

use crate::apply::state_machine::StateMachine;
use crate::apply::state_store::StateStore;
use crate::types::TypeConfig;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Triggers snapshots, at least one, until the last covers the applied entry at `index`. Returns that snapshot's index.
///
/// # Errors
/// The replica has stopped.
pub(crate) async fn trigger_until_covered<M: StateMachine>(
    raft: &Raft<TypeConfig, StateStore<M>>,
    index: u64,
) -> Result<u64, Fatal<TypeConfig>> {
    loop {
        raft.trigger().snapshot().await?;
        let wait = raft.wait(Some(RETRY_INTERVAL));
        let covered = wait.metrics(|m| m.snapshot.is_some_and(|id| id.index >= index), "snapshot");
        if let Some(snapshot) = covered.await.ok().and_then(|metrics| metrics.snapshot) {
            return Ok(snapshot.index);
        }
    }
}
