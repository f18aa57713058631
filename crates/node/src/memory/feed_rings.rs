//! Keeps the change feed's rings within their share of the memory while the node gains and loses replicas.

use std::sync::Arc;

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::guards::memory_guard;
use crate::host::Host;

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

    /// Runs until cancelled.
    pub(crate) async fn run(self, host: Arc<Host>, cancel: CancellationToken) {
        let follow = async {
            loop {
                let (seen, groups) = (host.registry.change(), host.registry.all());
                let bytes = self.ring_bytes(groups.len());
                join_all(groups.into_iter().map(|(_, group)| async move {
                    group.replica().machine_free().await;
                    group.resize_ring(bytes);
                }))
                .await;
                host.registry.changed(seen).await;
            }
        };
        cancel.run_until_cancelled(follow).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
