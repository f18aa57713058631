//! The memory of a node for the overlays of scripts that exceed an ordinary entry (docs/adr/0051-request-memory.md).
//!
//! The shards share half of a request's limit, and one of them at a time may have the whole limit besides. So scripts
//! that grow together cannot all fail. No script waits here, because its shard would wait with it.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shared half, in parts.
const SHARES: usize = 1024;

#[derive(Debug)]
pub(crate) struct NodeOverlayMemory {
    shares: Arc<Semaphore>,
    whole: Arc<Semaphore>,
}

impl Default for NodeOverlayMemory {
    fn default() -> Self {
        let [shares, whole] = [SHARES, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        NodeOverlayMemory { shares, whole }
    }
}

/// What the scripts of one shard hold, until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct OverlayReservation {
    shares: Vec<OwnedSemaphorePermit>,
    whole: Option<OwnedSemaphorePermit>,
}

impl OverlayReservation {
    /// Grows to `bytes` of a limit of `bytes_max`. False if other shards have that memory.
    pub(crate) fn grow(
        &mut self,
        node: &NodeOverlayMemory,
        bytes: usize,
        bytes_max: usize,
    ) -> bool {
        if self.whole.is_some() {
            return true;
        }
        let held: usize = self.shares.iter().map(OwnedSemaphorePermit::num_permits).sum();
        let missing = (2 * SHARES * bytes).div_ceil(bytes_max).saturating_sub(held);
        if let Ok(more) = Arc::clone(&node.shares).try_acquire_many_owned(missing as u32) {
            self.shares.extend((missing > 0).then_some(more));
            return true;
        }
        self.whole = Arc::clone(&node.whole).try_acquire_owned().ok();
        if self.whole.is_some() {
            self.shares.clear();
        }
        self.whole.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_overlays_run_together_beside_one_at_the_limit() {
        let node = NodeOverlayMemory::default();
        let [mut a, mut b, mut c, mut d] = <[OverlayReservation; 4]>::default();
        assert!(a.grow(&node, 16, 64) && b.grow(&node, 8, 64) && b.grow(&node, 16, 64));
        assert!(a.grow(&node, 64, 64), "it takes the whole limit, and frees its shares");
        assert!(c.grow(&node, 16, 64));
        assert!(!d.grow(&node, 8, 64) && !b.grow(&node, 32, 64));
        drop(a);
        assert!(b.grow(&node, 64, 64) && d.grow(&node, 16, 64));
    }
}
