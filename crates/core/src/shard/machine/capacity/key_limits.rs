//! How large one key may be.
//!
//! At levels 1 and 2 a key must fit its shard's quota. At level 3 it must fit its node. A shard that evicts then raises
//! its own limit for the key, and its leader claims that quota (`cluster::machine::claims`). A shard that protects its
//! keys refuses the write unless the quota came first.

use crate::shard::keyspace::logical_bytes;
use crate::shard::machine::Machine;
use crate::types::database::client_key;
use crate::types::limits::{
    FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, SHORT_KEY_BYTES_MAX, collection_share_of,
};
use crate::types::{BUDGET_SHARES, Refusal, RequestLimits};

/// Longest value whose exact size a refusal reports.
const LENGTH_REPORTED_MAX: usize = 1 << 30;
/// Beside its largest key, a shard keeps one part in this many of the average quota for other keys.
const OTHER_KEYS_SHARE: u64 = 16;
/// And one part in this many of that key: more than eviction frees ahead of need.
const HEADROOM_SHARE: u64 = 64;

/// Largest entry under a limit at levels 1 and 2, logical bytes: a value of the smaller of `FLAT_VALUE_BYTES_MAX` and
/// 1/64 of the limit, under the longest key. Half of the limit at most, so that an insert always fits.
pub fn entry_bytes_max(limit: u64) -> u64 {
    let value_len = FLAT_VALUE_BYTES_MAX.min(usize::try_from(limit / 64).unwrap_or(usize::MAX));
    logical_bytes(SHORT_KEY_BYTES_MAX + value_len).min(limit / 2)
}

impl Machine {
    /// The limits on one request, by the log.
    #[inline]
    pub fn request_limits(&self) -> RequestLimits {
        self.eviction().sizes.request_limits().at(self.level)
    }

    /// See `SizeLimits::node_bytes`; `None` while a key must fit the quota.
    #[inline]
    fn node_bytes(&self) -> Option<u64> {
        Some(self.eviction().sizes.node_bytes).filter(|bytes| *bytes > 0)
    }

    /// Sizes the caller ids by the logged memory of one share. The quota would not do: a limit that falls forgets ids.
    #[inline]
    pub(in crate::shard::machine) fn fit_caller_ids(&mut self) {
        let of_node = self.node_bytes().map_or(u64::MAX, |bytes| bytes / BUDGET_SHARES as u64);
        let bytes = self.first_bytes_max.min(of_node).min(self.unspillable_max());
        self.retries.caller_ids.fit_to(bytes);
    }

    /// The largest quota that the shard can get.
    pub(in crate::shard::machine) fn quota_max(&self) -> u64 {
        self.eviction().sizes.quota_max(self.first_bytes_max)
    }

    /// The logical bytes of which one key may take most.
    pub(in crate::shard::machine) fn shared_bytes(&self) -> u64 {
        self.node_bytes().unwrap_or(self.first_bytes_max)
    }

    pub(in crate::shard::machine) fn too_large(
        &self,
        key: &[u8],
        value_len: usize,
    ) -> Option<Refusal> {
        let key = client_key(key);
        // A command may ask for any length.
        let bytes = logical_bytes(key.len() + value_len.min(LENGTH_REPORTED_MAX));
        let bytes_max = match value_len > FLAT_VALUE_BYTES_MAX {
            true if self.level.has_paged_strings() => self.paged_bytes_max(key.len(), value_len),
            true => return Some(Refusal::TooLarge { bytes, bytes_max: self.storable_bytes() }),
            false => self.storable_bytes(),
        };
        let too_large = key.len() > KEY_BYTES_MAX || bytes > bytes_max;
        too_large.then_some(Refusal::TooLarge { bytes, bytes_max })
    }

    /// Logical bytes of the largest entry with a paged string. Like a collection, it cannot spill to the disk tier.
    #[cold]
    fn paged_bytes_max(&self, key_len: usize, value_len: usize) -> u64 {
        let value_max = self.request_limits().value_bytes;
        // Logical sizes are rounded, so a value just above the limit may have the size of one at the limit.
        let of_request = logical_bytes(key_len + value_max) - u64::from(value_len > value_max);
        of_request.min(self.storable_bytes()).min(self.collection_bytes_max())
    }

    /// Logical bytes of the largest value that can be stored now.
    #[inline]
    pub(in crate::shard::machine) fn storable_bytes(&self) -> u64 {
        match self.node_bytes() {
            Some(bytes) => collection_share_of(bytes),
            None => self.largest_entry().min(self.bytes_beside_locks()),
        }
    }

    /// Logical bytes of the largest entry that must fit the quota. Half of the limit at most, so that an insert always fits.
    pub(in crate::shard::machine) fn largest_entry(&self) -> u64 {
        if self.level.has_large_keys() { self.bytes_max / 2 } else { self.small_entry_max() }
    }

    /// The largest entry of levels 1 and 2.
    pub(super) fn small_entry_max(&self) -> u64 {
        entry_bytes_max(self.first_bytes_max).min(self.bytes_max / 2)
    }

    /// The budget for values. Locks are never evicted, and may exceed a limit that was lowered. A part stays free
    /// for eviction ahead of need.
    fn bytes_beside_locks(&self) -> u64 {
        (self.bytes_max - self.bytes_max / 100).saturating_sub(self.keyspace.locks().1)
    }

    /// Logical bytes of the largest entry that holds a collection. The share is of the configured limit: a shard whose
    /// quota was lowered must be able to fill it, and so to ask for more.
    pub fn collection_bytes_max(&self) -> u64 {
        self.budget.shard_collection_bytes_max.unwrap_or_else(|| {
            let limit = self.node_bytes().unwrap_or(self.bytes_max).min(self.unspillable_max());
            self.collection_share().min(limit.saturating_sub(self.keyspace.locks().1))
        })
    }

    pub(in crate::shard::machine) fn collection_share(&self) -> u64 {
        collection_share_of(self.shared_bytes().min(self.unspillable_max()))
    }

    /// The quota under which the shard keeps its largest key that it may evict, logical bytes; 0 if all are small.
    pub fn largest_key_quota(&self) -> u64 {
        let largest = match self.spares_kept_keys() {
            true => self.keyspace.largest_unkept_bytes(),
            false => self.keyspace.largest_bytes(),
        };
        match largest {
            0 => 0,
            bytes => self.quota_for(bytes),
        }
    }

    /// The quota that the shard claims, logical bytes; 0 for none. Where keys are kept, it holds them and the largest
    /// cache entry, or else a write that waits for `room_bytes`. Its margin lets the quota grow ahead of them.
    pub fn claimed_quota(&self, room_bytes: u64) -> u64 {
        if !self.spares_kept_keys() {
            return self.largest_key_quota();
        }
        let kept =
            self.kept_bytes().saturating_sub(self.keyspace.locks().1) + self.reserved_bytes();
        self.quota_for(kept + room_bytes.max(self.keyspace.largest_unkept_bytes()))
    }

    fn quota_for(&self, key_bytes: u64) -> u64 {
        let others = self.keyspace.locks().1 + self.first_bytes_max / OTHER_KEYS_SHARE;
        key_bytes + key_bytes / HEADROOM_SHARE + others
    }

    /// Before a write evicts: raises the limit until it holds the largest key, which may be the one of `written_bytes`.
    pub(super) fn stretch_limit(&mut self, written_bytes: u64) {
        if self.node_bytes().is_some() && !self.charges_staged() {
            let key_bytes = self.keyspace.largest_bytes().max(written_bytes);
            self.bytes_max = self.bytes_max.max(self.quota_for(key_bytes));
        }
    }
}
