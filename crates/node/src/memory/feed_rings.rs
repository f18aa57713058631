//! Divides the change feed's share of the memory among the rings of a node's replicas.

use crate::config::Config;
use crate::guards::memory_guard;

/// All rings together take one part in this many of the memory limit.
pub(crate) fn share(config: &Config) -> u64 {
    if config.tier.is_on() { 32 } else { 8 }
}

#[derive(Clone, Copy)]
pub(crate) struct RingBudget {
    total_bytes: usize,
    ring_bytes_max: usize,
}

impl RingBudget {
    pub(crate) fn of(config: &Config) -> Self {
        let total_bytes = match memory_guard::limit(config.memory.process_max) {
            0 => usize::MAX,
            limit => usize::try_from(limit / share(config)).unwrap_or(usize::MAX),
        };
        RingBudget { total_bytes, ring_bytes_max: config.raft.feed_ring_size }
    }

    fn ring_bytes(self, replicas: usize) -> usize {
        self.ring_bytes_max.min(self.total_bytes / replicas.max(1))
    }

    /// The ring of each replica with these `RoutingTable::local_shares`. Those without a share get
    /// only what the others leave.
    pub(super) fn divide(self, shares: &[usize]) -> Vec<usize> {
        let least = self.ring_bytes(shares.len());
        let yielding = shares.iter().filter(|shares| **shares == 0).count();
        let mut left = self.total_bytes - least * (shares.len() - yielding);
        let mut rings = vec![least; shares.len()];
        for (ring, shares) in rings.iter_mut().zip(shares).filter(|(_, shares)| **shares > 1) {
            let more = left.min(self.ring_bytes_max.saturating_mul(*shares) - least);
            *ring += more;
            left -= more;
        }
        for (ring, _) in rings.iter_mut().zip(shares).filter(|(_, shares)| **shares == 0) {
            *ring = least.min(left / yielding);
        }
        rings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gathered_slots_get_all_rings_within_the_nodes_share() {
        let gathered = [6, 0, 0, 0, 0, 0];
        let large = RingBudget { total_bytes: 1_000, ring_bytes_max: 16 };
        assert_eq!(large.divide(&gathered), [96, 16, 16, 16, 16, 16]);
        let small = RingBudget { total_bytes: 60, ring_bytes_max: 10 };
        assert_eq!(small.divide(&gathered), [60, 0, 0, 0, 0, 0]);
        assert_eq!(small.divide(&[6, 1, 0, 0, 0, 0]), [50, 10, 0, 0, 0, 0]);
        assert_eq!(small.divide(&[6, 1, 1, 1, 1, 1]), [10; 6]);
        assert_eq!(small.divide(&[6]), [60], "after a merge");
    }

    #[test]
    fn rings_shrink_as_shards_split() {
        let mut config = Config::default();
        config.cluster.shards = raftcache_controller::shard_count::AUTO;
        config.memory.process_max = 512 << 20;
        let budget = RingBudget::of(&memory_guard::fitted(&config));
        let ring_mib = [0, 1, 4, 8, 64].map(|replicas| budget.ring_bytes(replicas) >> 20);
        assert_eq!(ring_mib, [16, 16, 16, 8, 1]);
    }
}
