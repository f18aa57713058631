//! Which keys may have changed while a script ran. Its node learns what it read only from its reply, and the feed may
//! report a later change of such a key before that.

use xxhash_rust::xxh3::xxh3_64;

/// Keys that share a bucket cause needless invalidations.
const BUCKETS: usize = 16 * 1024;

#[derive(Default)]
pub(super) struct RecentChanges {
    /// Invariant: only grows.
    count: u64,
    /// The count at the last change of each bucket. Empty until the first `mark`.
    buckets: Vec<u64>,
}

fn bucket_of(key: &[u8]) -> usize {
    xxh3_64(key) as usize % BUCKETS
}

impl RecentChanges {
    /// The present, for `has_changed`.
    pub(super) fn mark(&mut self) -> u64 {
        self.buckets.resize(BUCKETS, 0);
        self.count
    }

    pub(super) fn record(&mut self, key: &[u8]) {
        if !self.buckets.is_empty() {
            self.count += 1;
            self.buckets[bucket_of(key)] = self.count;
        }
    }

    /// There are no false negatives.
    pub(super) fn has_changed(&self, key: &[u8], mark: u64) -> bool {
        self.buckets[bucket_of(key)] > mark
    }
}
