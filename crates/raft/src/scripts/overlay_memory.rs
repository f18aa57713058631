//! The memory of a node for the overlays of requests that exceed an ordinary entry (docs/adr/0021-request-memory.md).
//!
//! The shards' scripts and the cross-shard batches share half of a request's limit, and one of them at a time may have the
//! whole limit besides. So requests that grow together cannot all fail. None waits here, because its shard would wait
//! with it.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raftcache_core::types::batch_commit::CommitId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The shared half, in parts.
const SHARES: usize = 1024;

#[derive(Debug)]
pub(crate) struct NodeOverlayMemory {
    shares: Arc<Semaphore>,
    whole: Arc<Semaphore>,
    /// parking_lot: held for a look-up.
    batches: Mutex<BTreeMap<CommitId, Weak<Mutex<BatchReservation>>>>,
}

impl NodeOverlayMemory {
    fn of_batch(&self, batch: CommitId) -> Arc<Mutex<BatchReservation>> {
        let mut batches = self.batches.lock();
        batches.retain(|_, reservation| reservation.strong_count() > 0);
        let reservation = batches.get(&batch).and_then(Weak::upgrade).unwrap_or_default();
        batches.insert(batch, Arc::downgrade(&reservation));
        reservation
    }
}

impl Default for NodeOverlayMemory {
    fn default() -> Self {
        let [shares, whole] = [SHARES, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        NodeOverlayMemory { shares, whole, batches: Mutex::default() }
    }
}

/// What the scripts of one shard hold, until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct OverlayReservation {
    shares: Vec<OwnedSemaphorePermit>,
    whole: Option<OwnedSemaphorePermit>,
}

impl OverlayReservation {
    /// Grows to `bytes` of a limit of `bytes_max`. False if other requests have that memory.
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

/// What the overlays of one batch hold together. Apart, they could refuse each other at every attempt.
#[derive(Debug, Default)]
struct BatchReservation {
    /// The sum of its `BatchShare`s.
    bytes: usize,
    reservation: OverlayReservation,
}

/// One overlay's part of the memory of its batch. The node gets that back with the batch's last share.
#[derive(Debug)]
pub(crate) struct BatchShare {
    batch: CommitId,
    bytes: usize,
    /// Absent while the overlay is ordinary. parking_lot: nothing waits under it.
    total: Option<Arc<Mutex<BatchReservation>>>,
}

impl BatchShare {
    pub(crate) fn new(batch: CommitId) -> Self {
        BatchShare { batch, bytes: 0, total: None }
    }

    /// Grows to `bytes`. The overlays of a request share its limit of `bytes_max`. False if other requests have that memory.
    pub(crate) fn grow(
        &mut self,
        node: &NodeOverlayMemory,
        bytes: usize,
        bytes_max: usize,
    ) -> bool {
        let mut total = self.total.get_or_insert_with(|| node.of_batch(self.batch)).lock();
        let more = bytes.saturating_sub(self.bytes);
        let needed = bytes_max.min(total.bytes + more);
        let has_grown = total.reservation.grow(node, needed, bytes_max);
        if has_grown {
            total.bytes += more;
            self.bytes += more;
        }
        has_grown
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

    #[test]
    fn the_overlays_of_a_batch_never_refuse_each_other() {
        let node = NodeOverlayMemory::default();
        let share = |counter| BatchShare::new(CommitId { seed: 1, counter });
        let mut overlays = [1; 3].map(share);
        assert!(overlays.iter_mut().all(|overlay| overlay.grow(&node, 48, 64)));
        let (mut script, mut other_batch) = (OverlayReservation::default(), share(2));
        assert!(!script.grow(&node, 48, 64) && !other_batch.grow(&node, 48, 64), "INV-8");
        drop(overlays);
        assert!(script.grow(&node, 48, 64) && other_batch.grow(&node, 32, 64));
        assert!(!share(2).grow(&node, 8, 64), "its overlays add up");
    }
}
