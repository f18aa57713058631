//! A large value that arrives from another shard, before a `PutValue` stores it.

use xxhash_rust::xxh3::xxh3_64;

use super::keyspace::Entry;
use crate::collection::Large;

/// All fields but `tree` are replicated.
#[derive(Clone, Debug)]
pub struct IncomingValue {
    pub id: u64,
    /// The digest of the complete value.
    pub digest: u64,
    /// The size of the complete value.
    pub logical_bytes: u64,
    /// The number of the next page; `None` after the last.
    pub next: Option<u64>,
    /// When it is dropped, log time in milliseconds.
    pub deadline_ms: u64,
    /// Invariant: the pages so far, or the complete value. Replicas may differ in that until the last page, so nothing
    /// else may depend on it (INV-3).
    pub tree: Large,
}

impl IncomingValue {
    /// A hash of the replicated fields.
    pub fn state_digest(&self) -> u64 {
        let next = self.next.unwrap_or(0);
        let numbers = [self.id, self.digest, self.logical_bytes, next, self.deadline_ms];
        xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
    }

    /// For a snapshot: an entry with the id as its version, and the other numbers as its key. A value has its first
    /// page, so 0 stands for no next page.
    pub fn to_entry(&self, seed: u64) -> Entry {
        let key = format!("{} {} {}", self.digest, self.logical_bytes, self.next.unwrap_or(0));
        Entry::of_tree(seed, key.as_bytes(), self.tree.clone(), self.deadline_ms, self.id)
    }

    /// Reads what `to_entry` made; `None` if it is malformed.
    pub fn from_entry(entry: Entry) -> Option<Self> {
        let view = entry.view();
        let numbers = str::from_utf8(view.key()).ok()?.split(' ').map(|text| text.parse().ok());
        let numbers: Vec<u64> = numbers.collect::<Option<_>>()?;
        let [digest, logical_bytes, next] = numbers[..] else { return None };
        Some(IncomingValue {
            id: entry.version,
            digest,
            logical_bytes,
            next: (next > 0).then_some(next),
            deadline_ms: entry.deadline_ms,
            tree: entry.into_tree()?,
        })
    }
}
