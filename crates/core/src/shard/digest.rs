//! Order-independent hashes of the replicated state (INV-3). Each is a wrapping sum of one well-mixed number per
//! element, so an insert or a removal updates it in constant time.

use super::keyspace::{EntryRef, Shape};
use crate::types::database::split_stored_key;

/// A bijection in which every bit of the input moves about half the bits of the output
/// (finalizer of SplitMix64, Steele, Lea and Flood 2014).
pub fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Folds numbers into one; their order matters.
pub fn fold(values: &[u64]) -> u64 {
    values.iter().fold(0x9e37_79b9_7f4a_7c15, |hash, value| mix(hash ^ mix(*value)))
}

/// Hashes a cache entry: database, key, value, kind, kept flag, shape, deadline and version.
pub fn of_entry(entry: &EntryRef<'_>) -> u64 {
    let of_shape = match entry.shape() {
        Shape::Plain => 0,
        Shape::Lock => 1 << 32,
        Shape::Filled => 2 << 32,
        Shape::Collection => 3 << 32,
        Shape::Tree => 4 << 32,
        Shape::Edited => 5 << 32,
    };
    let (database, key) = split_stored_key(entry.key());
    let of_key = u64::from(database.number()) << 40 | (key.len() as u64) << 8;
    let of_kind = u64::from(entry.is_kept_string) << 7 | u64::from(entry.kind.tag());
    let shape = of_shape | of_key | of_kind;
    fold(&[entry.data_hash(), shape, entry.deadline_ms, entry.version])
}

/// Hashes a cache entry's place in the eviction order. The version identifies the entry within the group.
pub fn of_mark(version: u64, mark: u64) -> u64 {
    mix(mix(version).wrapping_add(mark))
}

/// The share of some cache entries in a machine's totals and digest.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EntrySums {
    pub keys: u64,
    /// Logical bytes.
    pub bytes: u64,
    pub content_digest: u64,
    pub order_digest: u64,
}

impl EntrySums {
    pub fn add(&mut self, entry: &EntryRef<'_>, mark: u64) {
        self.keys += 1;
        self.bytes += entry.bytes();
        self.content_digest = self.content_digest.wrapping_add(of_entry(entry));
        if !entry.is_lock() {
            self.order_digest = self.order_digest.wrapping_add(of_mark(entry.version, mark));
        }
    }
}
