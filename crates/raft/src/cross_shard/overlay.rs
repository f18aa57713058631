//! The overlay of a held shard, on any replica that has applied the held index.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::runtime::clock::now;
use raftcache_core::shard::machine::{
    HeldOverlay, Machine, OverlayAnswer, OverlayRequest, ShardSource,
};
use raftcache_core::shard::tiered::TieredValue;
use raftcache_core::types::batch_commit::CommitId;

use super::Held;
use super::link::BatchLink;
use crate::replica::Replica;
use crate::scripts::overlay_memory::BatchShare;

/// If the hold lapses, the replica may change under the overlay. The shard then accepts no `Prepare`.
pub struct LocalOverlay {
    /// Dropped before the source, which has reserved its memory.
    overlay: Box<HeldOverlay>,
    source: ReplicaSource,
    /// Set at a follower.
    pub(crate) follower_link: Option<Arc<BatchLink>>,
}

struct ReplicaSource {
    replica: Replica<Machine>,
    has_read_idle_time: AtomicBool,
    /// parking_lot: only the overlay's current thread takes it.
    memory: Mutex<BatchShare>,
}

impl ShardSource for ReplicaSource {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.replica.with_machine(read)
    }

    fn on_idle_time(&self) {
        self.has_read_idle_time.store(true, Ordering::Relaxed);
    }

    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        self.replica.tier().load_blocking(value)
    }

    fn reserve_memory(&self, bytes: usize, bytes_max: usize) -> bool {
        self.memory.lock().grow(self.replica.long_work().overlays(), bytes, bytes_max)
    }
}

impl LocalOverlay {
    pub(crate) fn new(replica: Replica<Machine>, batch: CommitId, held: &Held) -> Self {
        let overlay = Box::new(HeldOverlay::new(held.stamp_ms, held.clock));
        let memory = Mutex::new(BatchShare::new(batch));
        let source = ReplicaSource { replica, has_read_idle_time: AtomicBool::new(false), memory };
        LocalOverlay { overlay, source, follower_link: None }
    }

    /// May block on the disk tier. After `None` the replica no longer shows the held state, and the overlay is useless.
    pub fn ask(&mut self, request: OverlayRequest) -> Option<OverlayAnswer> {
        let replica = &self.source.replica;
        if replica.is_busy() {
            return None;
        }
        let index = replica.applied_index();
        let answer = self.overlay.answer(&self.source, request);
        if let Some(link) = &self.follower_link
            && self.source.has_read_idle_time.load(Ordering::Relaxed)
        {
            // The request's retry gets the leader's overlay.
            *link.needed_leader_at.lock() = Some(now());
            return None;
        }
        let is_valid = replica.check_running().is_ok() && replica.check_not_vacated(index).is_ok();
        is_valid.then_some(answer)
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::Generation;

    use super::*;
    use crate::scripts::overlay_memory::OverlayReservation;
    use crate::testing::kit::{Cluster, Options};

    /// INV-8.
    #[tokio::test(start_paused = true)]
    async fn an_overlay_holds_memory_of_its_node_until_it_is_dropped() {
        let cluster = Cluster::with(Options::default()).await;
        let (_, leader) = cluster.leader(&[]).await;
        let (replica, clock) = (leader.replica(), Default::default());
        let held = Held {
            generation: Generation(0),
            term: 1,
            index: 1,
            stamp_ms: 0,
            clock,
            early_commits: 0,
        };
        let [first, same_batch, other_batch] = [1, 1, 2].map(|counter| {
            LocalOverlay::new(replica.clone(), CommitId { seed: 1, counter }, &held)
        });
        let reserves = |overlay: &LocalOverlay| overlay.source.reserve_memory(48, 64);
        assert!(reserves(&first) && reserves(&same_batch) && !reserves(&other_batch));
        let (node, mut script) = (replica.long_work().overlays(), OverlayReservation::default());
        assert!(!script.grow(node, 48, 64));
        drop((first, same_batch));
        assert!(script.grow(node, 48, 64) && !reserves(&other_batch));
        drop(script);
        assert!(reserves(&other_batch));
    }
}
