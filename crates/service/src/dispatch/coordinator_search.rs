//! Remembers that the lowest shards have no leader, although their nodes answer. A node without their replicas learns
//! that only by asking, and would ask again for each request.

use std::time::Duration;

use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::ShardId;

/// Longer than an election: a node that skips a shard with a new leader would keep a rival coordinator busy.
const TRUSTED_AFTER: Duration = Duration::from_secs(3);
/// Requests then search again.
const TTL: Duration = Duration::from_secs(1);

/// Searches in a row that have ended at one shard.
#[derive(Clone, Copy)]
pub(crate) struct CoordinatorSearch {
    found: ShardId,
    first: Instant,
    last: Instant,
}

impl CoordinatorSearch {
    /// The leader of `found` has coordinated, after none was found for a lower shard.
    pub(crate) fn after(earlier: Option<Self>, found: ShardId, at: Instant) -> Self {
        let same = earlier.filter(|earlier| earlier.found == found && at < earlier.last + 2 * TTL);
        CoordinatorSearch { found, first: same.map_or(at, |same| same.first), last: at }
    }

    pub(crate) fn skips(self, shard: ShardId, at: Instant) -> bool {
        shard < self.found && self.first + TRUSTED_AFTER <= self.last && at < self.last + TTL
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;

    use super::*;

    #[test]
    fn only_a_lasting_outage_is_skipped_and_only_briefly() {
        let (began, mut last) = (now(), None);
        for (second, skips) in
            [(0, false), (1, false), (2, false), (3, true), (4, true), (9, false)]
        {
            let at = began + Duration::from_secs(second);
            let search = CoordinatorSearch::after(last, ShardId(1), at);
            assert_eq!(search.skips(ShardId(0), at), skips, "after {second} s");
            assert!(!search.skips(ShardId(1), at) && !search.skips(ShardId(0), at + TTL));
            last = Some(search);
        }
    }
}
