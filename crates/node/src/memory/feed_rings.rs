//! Keeps the change feed's rings within their share of the memory while the node gains and loses replicas.
//! A replica that has gathered the slots of others also gets their rings, queues, fills and log memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_controller::Controller;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::GroupId;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::guards::memory_guard;
use crate::host::Host;

/// For this long, readers can still take an emptied shard's last changes from its whole ring.
const DRAIN_TIME: Duration = Duration::from_secs(60);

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
    fn divide(self, shares: &[usize]) -> Vec<usize> {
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

    /// Runs until cancelled.
    pub(crate) async fn run(
        self,
        host: Arc<Host>,
        controller: Controller,
        cancel: CancellationToken,
    ) {
        let mut tables = controller.table();
        let follow = async {
            // When the ring of each empty shard gives up its share.
            let mut drained_at = BTreeMap::<GroupId, Instant>::new();
            loop {
                let (seen, groups) = (host.registry.change(), host.registry.all());
                let shares_in = |table: &RoutingTable| {
                    Vec::from_iter(
                        groups
                            .iter()
                            .map(|(id, _)| id.shard().map_or(1, |shard| table.local_shares(shard))),
                    )
                };
                let shares = shares_in(&tables.borrow());
                let (at, before) = (now(), std::mem::take(&mut drained_at));
                let mut ring_shares = shares.clone();
                for ((id, _), shares) in
                    groups.iter().zip(&mut ring_shares).filter(|(_, shares)| **shares == 0)
                {
                    let until = before.get(id).copied().unwrap_or(at + DRAIN_TIME);
                    drained_at.insert(*id, until);
                    *shares = usize::from(at < until);
                }
                let next = drained_at.values().copied().filter(|until| at < *until).min();
                let sizes = shares.iter().copied().zip(self.divide(&ring_shares));
                let mut resizes = Vec::new();
                for ((_, group), (shares, bytes)) in groups.iter().zip(sizes) {
                    group.set_shares(shares);
                    resizes.push(async move {
                        group.replica().machine_free().await;
                        group.resize_ring(bytes);
                    });
                }
                join_all(resizes).await;
                let changed =
                    async { tables.wait_for(|table| shares_in(table) != shares).await.is_ok() };
                tokio::select! {
                    biased;
                    () = host.registry.changed(seen) => {}
                    true = changed => {}
                    () = sleep_until(next.unwrap_or(at)), if next.is_some() => {}
                }
            }
        };
        cancel.run_until_cancelled(follow).await;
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
