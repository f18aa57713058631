//! Confirms what an overlay has shown, in the place of a log entry (docs/adr/0014-transactions.md).

use std::sync::Arc;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::Machine;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{Error, IdempotencyKey, Origin};

use super::barrier::Barrier;
use crate::replica::Replica;
use crate::safeguards::RaftSafeguards as _;

/// Whether a request that has written nothing may be answered without a remembered reply (INV-6). A node's first attempt
/// may: if its reply arrives, no other attempt is sent, and otherwise the next one runs anew. A retry may not, because a
/// late first attempt could still write. Without `may_repeat`, the request has published, or has missed its deadline, so
/// that a retry comes for this reply.
pub fn may_forget_reply(id: Option<IdempotencyKey>, may_repeat: bool) -> bool {
    id.is_none_or(|key| {
        may_repeat
            && key.origin == Origin::Node
            && key.age_ms_max.is_none()
            && !key.id.needs_confirmation()
    })
}

/// An overlay has read the applied state of this leader, with no entry in flight.
#[derive(Clone)]
pub(crate) struct TermCheck {
    pub(crate) replica: Replica<Machine>,
    pub(crate) barrier: Arc<Barrier>,
    pub(crate) term: u64,
}

impl TermCheck {
    /// Proves that the state was the group's latest: a majority confirms the term after the overlay has read it (INV-1).
    ///
    /// # Errors
    /// They are all `Rejected`.
    pub(crate) async fn pass(&self, deadline: Instant) -> Result<(), Error> {
        if !is_disabled(Safeguard::OverlayReadsConfirmed) {
            self.barrier.pass(deadline).await?;
        }
        self.replica.check_running()?;
        match self.replica.leader_term() == Some(self.term) {
            true => Ok(()),
            false => Err(self.replica.not_leader()),
        }
    }
}
