//! The large collections of an outgoing migration. The leader sends each in pages, keeps the clone that it sent, and
//! from then on sends patches against that clone. Nothing here is replicated.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::collection::Large;
use crate::shard::eviction::Links;
use crate::shard::keyspace::{EntryRef, Keyspace, logical_bytes};
use crate::shard::snapshot::record::{TreeRecords, tree_removed};
use crate::types::limits::{MIGRATION_PART_BYTES, TRANSFER_PAGE_BYTES};

/// Lag of one write besides its change in size. It is more than a typical patch: elements cost the target more than
/// the bytes of a string.
const WRITE_LAG_BYTES: u64 = 512;

/// The unsent changes of one key.
#[derive(Clone, Copy, Debug)]
struct TreeLag {
    /// An estimate: only a diff shows whether a write changed one element or all.
    bytes: u64,
    /// Logical bytes of the entry after the last write.
    entry_bytes: u64,
}

/// Tracks large collections by key.
#[derive(Debug, Default)]
pub struct OutgoingTrees {
    /// Keys that the first pass has found and not begun to send.
    unsent: BTreeSet<Bytes>,
    /// The target's collections once `sending` is done.
    sent: BTreeMap<Bytes, Large>,
    changed: BTreeMap<Bytes, TreeLag>,
    /// Invariant: the sum over `changed`.
    changed_bytes: u64,
    /// The sum over all that was taken out of `changed`.
    resent_bytes: u64,
    /// The changed key that was sent last. Keys take turns, so a hot one does not hold up the others.
    last: Bytes,
    /// The records in progress, and the clone that they patch.
    sending: Option<(TreeRecords, Option<Large>)>,
    /// Whether `sending` belongs to the first pass.
    sends_first: bool,
}

/// The unsent changes of large collections at one moment. It holds clones, so it is encoded without the machine's lock.
#[derive(Debug, Default)]
pub struct TreeDelta {
    removed: Vec<Bytes>,
    changed: Vec<TreeRecords>,
}

fn find_tree<'a>(keyspace: &'a Keyspace, key: &[u8]) -> Option<(EntryRef<'a>, u64, &'a Large)> {
    let id = keyspace.find(keyspace.hash_of(key), key)?;
    let entry = keyspace.get(id);
    Some((entry, keyspace.link(id).mark, entry.tree()?))
}

impl OutgoingTrees {
    /// The first pass has reached this key.
    pub fn on_read(&mut self, key: &[u8]) {
        self.unsent.insert(Bytes::copy_from_slice(key));
    }

    /// A large collection was stored or changed at a position that was read.
    pub fn on_insert(&mut self, entry: &EntryRef<'_>) {
        let entry_bytes = entry.bytes();
        self.update(entry.key(), 0, |lag| TreeLag {
            bytes: entry_bytes
                .min(lag.bytes + WRITE_LAG_BYTES + entry_bytes.abs_diff(lag.entry_bytes)),
            entry_bytes,
        });
    }

    /// A large collection is about to be removed or changed there.
    pub fn on_remove(&mut self, entry: &EntryRef<'_>) {
        if self.sent.contains_key(entry.key()) {
            self.update(entry.key(), entry.bytes(), |lag| lag);
        } else if let Some(lag) = self.changed.remove(entry.key()) {
            // The target has never seen it.
            self.changed_bytes -= lag.bytes;
        }
    }

    fn update(&mut self, key: &[u8], entry_bytes: u64, change: impl FnOnce(TreeLag) -> TreeLag) {
        if let Some(lag) = self.changed.get_mut(key) {
            self.changed_bytes -= lag.bytes;
            *lag = change(*lag);
            self.changed_bytes += lag.bytes;
        } else if !self.unsent.contains(key) {
            let lag = change(TreeLag { bytes: logical_bytes(0), entry_bytes });
            self.changed_bytes += lag.bytes;
            self.changed.insert(Bytes::copy_from_slice(key), lag);
        }
    }

    /// After a flush: the next first pass also revisits every key that the target has.
    pub fn restart(&mut self) {
        self.unsent = self.sent.keys().cloned().collect();
        self.changed.clear();
        self.changed_bytes = 0;
    }

    /// Whether the migration has met no large collection that still matters.
    pub fn is_empty(&self) -> bool {
        self.unsent.is_empty() && self.sent.is_empty() && self.changed.is_empty()
    }

    pub fn is_in_first_pass(&self) -> bool {
        !self.unsent.is_empty() || (self.sends_first && self.is_sending())
    }

    /// Whether a collection is partly sent.
    pub fn is_sending(&self) -> bool {
        self.sending.is_some()
    }

    /// The changed keys, their estimated bytes, and the estimated bytes sent again so far.
    pub fn lag(&self) -> (usize, u64, u64) {
        (self.changed.len(), self.changed_bytes, self.resent_bytes)
    }

    /// The next record to send. Clones that are no longer needed go to `garbage`.
    pub fn next_record(&mut self, keyspace: &Keyspace, garbage: &mut Vec<Large>) -> Option<Bytes> {
        while self.sending.is_none() {
            self.sends_first = !self.unsent.is_empty();
            let key = self.unsent.pop_first().or_else(|| self.pop_changed())?;
            if let Some((entry, mark, tree)) = find_tree(keyspace, &key) {
                let records = self.records(&entry, mark, tree);
                self.sending = Some((records, self.sent.insert(key, tree.clone())));
            } else if let Some(old) = self.sent.remove(&key) {
                garbage.push(old);
                return Some(tree_removed(&key));
            }
        }
        let record = self.sending.as_mut()?.0.next();
        garbage.extend(
            self.sending.take_if(|(records, _)| records.is_done()).and_then(|(_, old)| old),
        );
        record
    }

    fn pop_changed(&mut self) -> Option<Bytes> {
        let mut later = self.changed.range(self.last.clone()..).map(|(key, _)| key);
        self.last = later.find(|key| **key != self.last).or(self.changed.keys().next())?.clone();
        let (key, lag) = self.changed.remove_entry(&self.last)?;
        self.changed_bytes -= lag.bytes;
        self.resent_bytes += lag.bytes;
        Some(key)
    }

    fn records(&self, entry: &EntryRef<'_>, mark: u64, tree: &Large) -> TreeRecords {
        let pages = match self.sent.get(entry.key()) {
            Some(sent) => Large::diff(sent, tree, TRANSFER_PAGE_BYTES),
            None => tree.pages(TRANSFER_PAGE_BYTES),
        };
        TreeRecords::new(entry, mark, pages)
    }

    /// All that `next_record` would still give. Linear in the keys.
    pub fn delta(&self, keyspace: &Keyspace) -> TreeDelta {
        let mut delta = TreeDelta::default();
        delta.changed.extend(self.sending.as_ref().map(|(records, _)| records.clone()));
        for key in
            self.unsent.iter().chain(self.changed.keys().filter(|key| !self.unsent.contains(*key)))
        {
            match find_tree(keyspace, key) {
                Some((entry, mark, tree)) => delta.changed.push(self.records(&entry, mark, tree)),
                None => delta.removed.push(tree_removed(key)),
            }
        }
        delta
    }

    /// The clones, to drop them elsewhere.
    pub fn into_clones(self) -> impl Iterator<Item = Large> {
        self.sent.into_values().chain(self.sending.and_then(|(_, old)| old))
    }
}

impl TreeDelta {
    /// Encodes the records, or gives up once they exceed `bytes_max`. A page that is not its collection's last counts
    /// as a whole part: it is full of bytes, of elements or of comparisons.
    pub fn encode_within(self, bytes_max: u64) -> Option<Vec<Bytes>> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        for mut records in self.changed {
            while let Some(record) = records.next() {
                let least = if records.is_done() { 0 } else { MIGRATION_PART_BYTES };
                bytes += record.len().max(least) as u64;
                if bytes > bytes_max {
                    return None;
                }
                all.push(record);
            }
        }
        // Last: the collection that was being sent may be among them.
        all.extend(self.removed);
        Some(all)
    }
}
