//! The overlay of a held shard, on any replica that has applied the held index.

use bytes::Bytes;
use raftcache_core::shard::machine::{
    HeldOverlay, Machine, OverlayAnswer, OverlayRequest, ShardSource,
};
use raftcache_core::shard::tiered::TieredValue;

use super::Held;
use crate::replica::Replica;

/// If the hold lapses, the replica may change under the overlay. The shard then accepts no `Prepare`.
pub struct LocalOverlay {
    source: ReplicaSource,
    overlay: Box<HeldOverlay>,
}

struct ReplicaSource(Replica<Machine>);

impl ShardSource for ReplicaSource {
    fn with_machine<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        self.0.with_machine(read)
    }

    fn load_value(&self, value: &TieredValue) -> Option<Bytes> {
        self.0.tier().load_blocking(value)
    }
}

impl LocalOverlay {
    pub(crate) fn new(replica: Replica<Machine>, held: &Held) -> Self {
        let overlay = Box::new(HeldOverlay::new(held.stamp_ms, held.clock));
        LocalOverlay { source: ReplicaSource(replica), overlay }
    }

    /// May block on the disk tier. After `None` the replica no longer shows the held state, and the overlay is useless.
    pub fn ask(&mut self, request: OverlayRequest) -> Option<OverlayAnswer> {
        let replica = &self.source.0;
        if replica.is_busy() {
            return None;
        }
        let index = replica.applied_index();
        let answer = self.overlay.answer(&self.source, request);
        let is_valid = replica.check_running().is_ok() && replica.check_not_vacated(index).is_ok();
        is_valid.then_some(answer)
    }
}
