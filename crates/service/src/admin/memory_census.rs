//! Finds the largest keys and prefixes. It visits every key, because a sample would miss the one that matters.
//!
//! A walk locks the machine for one short step at a time, and reads no value. Its memory does not grow with the keys.
//! Writes go on meanwhile, so a key that is rewritten during the walk may be missed or counted twice.
//!
//! With more than 1,024 prefixes in a shard, the sum of a prefix can be too low by 0.6 % of that shard's data.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::AddAssign;

use raftcache_base::metrics::heaviest::{Heaviest, Weight, ranked};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::shard::keyspace::{EntryId, EntryRef};
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::database::split_stored_key;
use raftcache_core::types::{KeyType, ShardId};
use raftcache_raft::replica::Replica;
use serde::{Deserialize, Serialize};
use tokio::time::timeout_at;

/// The most rows of a list of `raftcache top`.
pub const TOP_ROWS_MAX: usize = 100;
/// Slab ids in one step: a tenth of a millisecond or so.
const STEP_IDS: EntryId = 512;
/// Bytes that are kept of a key.
const KEY_BYTES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 128;
const PREFIX_LEVELS_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyBytes {
    pub keys: u64,
    /// Logical bytes.
    pub bytes: u64,
}

impl AddAssign for KeyBytes {
    fn add_assign(&mut self, more: KeyBytes) {
        self.keys = self.keys.saturating_add(more.keys);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

impl Weight for KeyBytes {
    fn weight(&self) -> u64 {
        self.bytes
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LargeKey {
    pub database: u8,
    /// The first bytes of the key, which has `key_bytes`.
    pub start: Vec<u8>,
    pub key_bytes: usize,
    pub key_type: String,
    pub shard: ShardId,
    pub bytes: u64,
}

/// The keys of some shards. The largest rows come first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MemoryReport {
    /// The shards that were walked to their end.
    pub shards: BTreeSet<ShardId>,
    pub total: KeyBytes,
    pub keys: Vec<LargeKey>,
    /// By database and prefix. A key counts for each of its prefixes.
    pub prefixes: Vec<((u8, Vec<u8>), KeyBytes)>,
}

impl MemoryReport {
    pub(super) fn add(&mut self, other: MemoryReport) {
        self.shards.extend(other.shards);
        self.total += other.total;
        self.keys.extend(other.keys);
        self.keys.sort_by_key(|key| Reverse(key.bytes));
        self.keys.truncate(TOP_ROWS_MAX);
        self.prefixes = ranked(self.prefixes.drain(..).chain(other.prefixes));
        // The order may change as further shards are added.
        self.prefixes.truncate(10 * TOP_ROWS_MAX);
    }

    /// Drops each prefix that says no more than a longer one.
    pub(super) fn drop_redundant_prefixes(&mut self) {
        let all = self.prefixes.clone();
        self.prefixes.retain(|((database, prefix), sum)| {
            let mut alike = all.iter().filter(|((of, _), part)| of == database && part == sum);
            prefix.is_empty()
                || !alike.any(|((_, other), _)| other != prefix && other.starts_with(prefix))
        });
    }
}

/// The lengths of a key's prefixes; only 0 if it has no separator. They end before the first segment that looks like an id,
/// so `app:cart:17:items` has `app:` and `app:cart:`.
fn prefix_lengths(key: &[u8]) -> impl Iterator<Item = usize> {
    let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
    let other = || key.iter().copied().find(|byte| b"/._".contains(byte));
    let separator = if key.contains(&b':') { b':' } else { other().unwrap_or(b':') };
    let segments = key.split_inclusive(move |byte| *byte == separator);
    let is_id =
        |segment: &[u8]| segment.iter().filter(|byte| byte.is_ascii_digit()).nth(1).is_some();
    let ends = segments.take(PREFIX_LEVELS_MAX).scan(0, move |end, segment| {
        let is_first = *end == 0;
        *end += segment.len();
        (segment.ends_with(&[separator]) && (is_first || !is_id(segment))).then_some(*end)
    });
    ends.chain((!key.contains(&separator)).then_some(0))
}

/// The state of one shard's walk.
#[derive(Default)]
struct Tally {
    total: KeyBytes,
    /// Largest first. Invariant: at most `TOP_ROWS_MAX`.
    keys: Vec<LargeKey>,
    /// By the database's number, followed by the prefix.
    prefixes: Heaviest<Vec<u8>, KeyBytes>,
    /// Kept for its capacity.
    name: Vec<u8>,
}

impl Tally {
    fn add(&mut self, shard: ShardId, entry: EntryRef<'_>) {
        let (database, key) = split_stored_key(entry.key());
        let (database, bytes) = (database.number(), entry.bytes());
        self.total += KeyBytes { keys: 1, bytes };
        for length in prefix_lengths(key) {
            self.name.clear();
            self.name.push(database);
            self.name.extend_from_slice(&key[..length]);
            self.prefixes.add(&self.name, KeyBytes { keys: 1, bytes });
        }
        if self.keys.get(TOP_ROWS_MAX - 1).is_some_and(|last| last.bytes >= bytes) {
            return;
        }
        let (start, key_bytes) = (key[..key.len().min(KEY_BYTES_MAX)].to_vec(), key.len());
        // The key may have moved to a later slab id since an earlier step.
        self.keys.retain(|other| {
            key_bytes > KEY_BYTES_MAX
                || (other.database, other.key_bytes, &other.start) != (database, key_bytes, &start)
        });
        let key_type = KeyType(entry.collection().map(|of| of.collection_type())).name().to_owned();
        let at = self.keys.partition_point(|other| other.bytes >= bytes);
        self.keys.insert(at, LargeKey { database, start, key_bytes, key_type, shard, bytes });
        self.keys.truncate(TOP_ROWS_MAX);
    }
}

/// Visits every key of a replica. After `deadline` it reports what it has found, without naming the shard as walked.
pub(super) async fn walk(
    shard: ShardId,
    replica: &Replica<Machine>,
    deadline: Instant,
) -> MemoryReport {
    let (mut tally, mut next) = (Tally::default(), Some(0));
    while let Some(first) = next.filter(|_| now() < deadline) {
        let step = replica.try_with_machine(|machine| {
            let end = machine.places().min(EntryId::saturating_add(first, STEP_IDS));
            machine.served_entries(first..end).for_each(|entry| tally.add(shard, entry));
            (end < machine.places()).then_some(end)
        });
        match step {
            Some(end) => next = end,
            None if timeout_at(deadline, replica.machine_free()).await.is_err() => break,
            None => {}
        }
        tokio::task::yield_now().await;
    }
    let prefixes = tally.prefixes.iter().map(|(name, sum)| ((name[0], name[1..].to_vec()), sum));
    let prefixes = prefixes.collect();
    let shards = BTreeSet::from_iter(next.is_none().then_some(shard));
    MemoryReport { shards, total: tally.total, keys: tally.keys, prefixes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end_before_an_id() {
        for (key, expected) in [
            ("app:cart:17:items", &["app:", "app:cart:"][..]),
            (":1:views.cache:a:b", &[":", ":1:", ":1:views.cache:"]),
            ("2027:jobs", &["2027:"]),
            ("sess_9f3e_x", &["sess_"]),
            ("a.b/c", &["a."]),
            ("plain", &[""]),
            ("", &[""]),
        ] {
            let found = Vec::from_iter(prefix_lengths(key.as_bytes()).map(|length| &key[..length]));
            assert_eq!(found, expected, "{key}");
        }
    }
}
