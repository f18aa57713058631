//! Keeps one copy of equal buffers. Each read of a large value makes its own copy, and slow readers would hold them all.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{BudgetClass, ByteBudget, ClassBytes};

/// A buffer is found by its length and this much of each end. Of two that differ only between, one is not shared.
const HASHED_BYTES: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct SharedBuffers {
    /// By hash. parking_lot: held for a look-up, and never while a buffer is compared or dropped.
    live: Mutex<HashMap<u64, Weak<SharedBuffer>>>,
}

/// Counts against its budget once, until its last user drops it.
#[derive(Debug)]
pub(crate) struct SharedBuffer {
    pub(crate) bytes: Bytes,
    hash: u64,
    buffers: Arc<SharedBuffers>,
    _reserved: ClassBytes,
}

impl SharedBuffers {
    /// The live buffer that equals `bytes`, or else a new one, which is counted without checking the limit.
    pub(crate) fn share(
        self: &Arc<Self>,
        bytes: Bytes,
        budget: &ByteBudget,
        class: BudgetClass,
    ) -> Arc<SharedBuffer> {
        let (length, hashed) = (bytes.len(), bytes.len().min(HASHED_BYTES));
        let ends = [&bytes[..hashed], &bytes[length - hashed..]];
        let hash = ends.into_iter().fold(length as u64, |seed, end| xxh3_64_with_seed(end, seed));
        let known = self.live.lock().get(&hash).and_then(Weak::upgrade);
        if let Some(known) = known.filter(|known| known.bytes == bytes) {
            return known;
        }
        let mut reserved = ClassBytes::new(budget, class);
        reserved.resize(length);
        let buffers = Arc::clone(self);
        let buffer = Arc::new(SharedBuffer { bytes, hash, buffers, _reserved: reserved });
        self.live.lock().insert(hash, Arc::downgrade(&buffer));
        buffer
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        let mut live = self.buffers.live.lock();
        if live.get(&self.hash).is_some_and(|last| last.strong_count() == 0) {
            live.remove(&self.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_buffers_are_shared_and_the_last_user_frees_them() {
        let (buffers, budget) = (Arc::<SharedBuffers>::default(), ByteBudget::default());
        let shared = [1, 1, 2].map(|middle| {
            let mut bytes = vec![0; 10_000];
            bytes[5_000] = middle;
            buffers.share(bytes.into(), &budget, BudgetClass::NODE)
        });
        assert_eq!(shared.each_ref().map(|buffer| buffer.bytes[5_000]), [1, 1, 2]);
        assert_eq!(budget.used(), 20_000);
        drop(shared);
        assert_eq!((budget.used(), buffers.live.lock().len()), (0, 0));
    }
}
