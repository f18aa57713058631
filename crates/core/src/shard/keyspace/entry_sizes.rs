//! Tracks the size of a shard's largest cache entry.

use std::collections::BTreeMap;

/// Smaller entries fit the smallest quota twice, and are not tracked. Logical bytes.
pub(in crate::shard) const TRACKED_BYTES_MIN: u64 = 64 * 1024;

/// The number of entries of each size.
#[derive(Debug, Default)]
pub(in crate::shard) struct EntrySizes(BTreeMap<u64, usize>);

impl EntrySizes {
    /// Adds an entry if `sign` is 1, and subtracts it if it is -1.
    #[cold]
    pub(in crate::shard) fn count(&mut self, bytes: u64, sign: i8) {
        let count = self.0.entry(bytes).or_default();
        *count = count.strict_add_signed(sign.into());
        if *count == 0 {
            self.0.remove(&bytes);
        }
    }

    pub(in crate::shard) fn largest(&self) -> u64 {
        self.0.last_key_value().map_or(0, |(bytes, _)| *bytes)
    }
}
