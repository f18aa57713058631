//! The logical bytes of an entry that stay in memory beside a disk tier. `SetEviction::shard_memory` limits their sum.
//!
//! The rule depends on the contents alone, so replicas with and without a tier evict the same keys (INV-3).

use super::keyspace::{EntryRef, logical_bytes};
use super::tiered::SPILLED_BYTES_MIN;
use crate::types::database::client_key;

/// Counted in place of a value that can spill, for its handle. Part of the rules of apply.
const HANDLE_BYTES: usize = 128;
const _: () = assert!(HANDLE_BYTES < SPILLED_BYTES_MIN);

/// For a string whose value is stored in `stored_len` bytes; `None` if that is too short to spill.
pub(super) fn of_string(key: &[u8], stored_len: usize) -> Option<u64> {
    (stored_len >= SPILLED_BYTES_MIN).then(|| logical_bytes(client_key(key).len() + HANDLE_BYTES))
}

impl EntryRef<'_> {
    /// Invariant: at most `bytes`.
    #[inline]
    pub fn unspillable_bytes(&self) -> u64 {
        let bytes = self.bytes();
        if bytes < SPILLED_BYTES_MIN as u64 || !self.is_string() {
            return bytes;
        }
        of_string(self.key(), self.stored_len()).unwrap_or(bytes)
    }
}
