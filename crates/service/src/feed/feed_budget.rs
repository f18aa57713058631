//! Bounds the memory of the records that wait for their watches (INV-8).

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use raftcache_core::feed::{Effect, FeedRead, FeedRecord, KeyEffect, RecordBody};
use raftcache_core::types::SlotSet;

/// One holder's share of `feed.buffers_size_max`, released on drop.
pub(super) struct FeedBudget {
    /// Invariant: the sum of `held` over all holders.
    used: Arc<AtomicUsize>,
    bytes_max: usize,
    held: usize,
}

impl FeedBudget {
    pub(super) fn new(used: Arc<AtomicUsize>, bytes_max: usize) -> Self {
        FeedBudget { used, bytes_max, held: 0 }
    }

    pub(super) fn new_holder(&self) -> Self {
        FeedBudget::new(Arc::clone(&self.used), self.bytes_max)
    }

    pub(super) fn held(&self) -> usize {
        self.held
    }

    pub(super) fn try_reserve(&mut self, bytes: usize) -> bool {
        let fits = self.used.fetch_add(bytes, Relaxed) + bytes <= self.bytes_max;
        self.held += bytes;
        if !fits {
            self.release(bytes);
        }
        fits
    }

    pub(super) fn release(&mut self, bytes: usize) {
        self.held -= bytes;
        self.used.fetch_sub(bytes, Relaxed);
    }
}

impl Drop for FeedBudget {
    fn drop(&mut self) {
        self.release(self.held);
    }
}

pub(super) fn record_bytes(record: &FeedRecord) -> usize {
    match &record.body {
        RecordBody::Effect(Effect::Key(effect)) => effect_bytes(effect),
        _ => size_of::<FeedRecord>() + SlotSet::ENCODED_BYTES,
    }
}

pub(super) fn read_bytes(read: &FeedRead) -> usize {
    let listed = read.head.iter().flat_map(|head| &head.page).flat_map(|page| &page.keys);
    read.records.iter().map(record_bytes).chain(listed.map(effect_bytes)).sum()
}

fn effect_bytes(effect: &KeyEffect) -> usize {
    size_of::<FeedRecord>() + effect.key.len() + effect.content.inline_bytes()
}
