//! Asks openraft to purge a log, and keeps followers from holding that up while the log is nearly full.
//!
//! openraft postpones a purge while it sends one of those entries, or backs off to send it again. With a silent follower
//! that takes over a second, and a leader with a full log would take no write meanwhile.

use std::time::Duration;

use openraft::Raft;
use openraft::errors::Fatal;

use crate::apply::state_machine::StateMachine;
use crate::apply::state_store::StateStore;
use crate::network::NetworkContext;
use crate::types::TypeConfig;

/// Time between two attempts to release a postponed purge.
const RELEASE_INTERVAL: Duration = Duration::from_millis(25);

pub(super) struct Purger<'a, M: StateMachine> {
    raft: &'a Raft<TypeConfig, StateStore<M>>,
    context: &'a NetworkContext,
    /// The highest index that openraft was asked to purge.
    requested: u64,
    is_urgent: bool,
}

impl<'a, M: StateMachine> Purger<'a, M> {
    pub(super) fn new(
        raft: &'a Raft<TypeConfig, StateStore<M>>,
        context: &'a NetworkContext,
    ) -> Self {
        Purger { raft, context, requested: 0, is_urgent: false }
    }

    /// Purges up to `index`, except for the entries that a follower needs after its snapshot.
    pub(super) async fn purge(&mut self, index: u64) -> Result<(), Fatal<TypeConfig>> {
        let index = index.min(self.context.purge_limit().unwrap_or(index));
        self.requested = self.requested.max(index);
        self.raft.trigger().purge_log(index).await
    }

    /// A purge is urgent if writes would soon wait for it. The log is then kept for no follower.
    pub(super) fn set_urgent(&mut self, is_urgent: bool) {
        self.is_urgent = is_urgent;
        if is_urgent {
            self.context.cut_off_followers();
        }
    }

    /// Awaits `work`, and runs `release` meanwhile.
    pub(super) async fn release_during<T>(
        &self,
        work: impl Future<Output = Result<T, Fatal<TypeConfig>>>,
    ) -> Result<T, Fatal<TypeConfig>> {
        tokio::select! {
            biased;
            result = work => result,
            stopped = self.release() => Err(stopped),
        }
    }

    /// Releases an urgent purge from silent followers. Returns only if openraft has stopped.
    pub(super) async fn release(&self) -> Fatal<TypeConfig> {
        while self.is_urgent && self.context.log.purged_index() < self.requested {
            let silent = self.context.end_silent_streams(self.requested);
            // Without ids, openraft would reset the back-off of all followers.
            if !silent.is_empty()
                && let Err(stopped) = self.raft.trigger().reset_backoff(silent).await
            {
                return stopped;
            }
            tokio::time::sleep(RELEASE_INTERVAL).await;
        }
        std::future::pending().await
    }
}
