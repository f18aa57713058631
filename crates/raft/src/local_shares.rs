//! Multiplies a replica's queues and fills while it holds the slots of several shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftcache_core::types::BUDGET_SHARES;

/// See `RoutingTable::local_shares`. Clones have the same value.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalShares(Arc<AtomicUsize>);

impl LocalShares {
    pub(crate) fn set(&self, shares: usize) {
        self.0.store(shares, Ordering::Relaxed);
    }

    /// The limit for a setting of `one_share`. An empty shard keeps one share, so that slots can return.
    #[inline]
    pub(crate) fn scale(&self, one_share: usize) -> usize {
        one_share.saturating_mul(self.0.load(Ordering::Relaxed).clamp(1, BUDGET_SHARES))
    }
}
