//! The leader's view of an outgoing migration: which positions were read, which have changed since, and what
//! remains to be sent at the fence.
//!
//! Nothing here is replicated: a new leader begins a migration of its own. Every part carries the full contents of
//! some positions. So it does not matter how often a key changes before it is sent, and the backlog never exceeds
//! the number of keys. Large collections are tracked by key instead (`outgoing_trees`).
//!
//! The fence saves the unsent entries, because frozen slots would keep a full shard from evicting.

use std::collections::BTreeMap;
use std::mem::take;

use bytes::{Bytes, BytesMut};

use super::large_replies::SentReplies;
use super::outgoing_trees::{OutgoingTrees, TreeDelta};
use super::staging::StagedSession;
use crate::shard::digest::of_entry;
use crate::shard::keyspace::{Entry, EntryRef, logical_bytes, position_of, slot_of_position};
use crate::shard::recording::recording_lease::FeedLease;
use crate::shard::snapshot::record::{put_entry, put_session_record};
use crate::shard::unfilled::{Unfilled, ValueHoles};
use crate::types::limits::{MIGRATION_PART_BYTES, MIGRATION_POSITIONS_MAX};
use crate::types::{Manifest, MigrationId, Part, SlotSet};

/// Most cache entries in one part: they are read under the machine's lock.
const PART_KEYS_MAX: usize = 4096;

/// Tracks the slots of one outgoing migration.
#[derive(Debug)]
pub struct OutgoingMigration {
    pub migration: MigrationId,
    pub slots: SlotSet,
    /// The first position that was not read yet; `None` once all were.
    pub next: Option<u32>,
    /// Positions that changed since they were read, with the logical bytes of the largest entry put there since.
    changed: BTreeMap<u32, u64>,
    /// Invariant: the sum over `changed`.
    changed_bytes: u64,
    /// The sum over all that was taken out of `changed`.
    resent_bytes: u64,
    /// Invariant: the count, and the wrapping sum of `of_entry`, of the current entries at positions that were
    /// read.
    totals: (u64, u64),
    pub trees: OutgoingTrees,
    pub replies: SentReplies,
    /// Set when the slots are fenced.
    pub final_delta: Option<(FinalDelta, TreeDelta)>,
}

/// How much of an outgoing migration the leader has yet to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MigrationLag {
    /// Not all entries were sent once yet.
    pub unread: bool,
    /// The slots have large collections, so `changed_bytes` is an estimate.
    pub has_trees: bool,
    /// One of them is partly sent.
    pub sends_tree: bool,
    /// Positions and large collections that changed since they were read.
    pub changed: usize,
    /// Their logical bytes.
    pub changed_bytes: u64,
    /// Logical bytes that were sent again because they had changed. Only grows.
    pub resent_bytes: u64,
    /// Unsent pieces of large replies. Below level 6 none is sent, and this is 1 while a reply delays the fence.
    pub reply_pieces: usize,
}

/// The data to send after the fence.
#[derive(Debug)]
pub struct FinalDelta {
    /// Positions that had changed, with their entries and the entries' marks.
    pub changed: Vec<(u32, Vec<(Entry, u64)>)>,
    /// The records of large collections, of caller ids, of a follower's cursor, and of popped and removed keys.
    pub trees: Vec<Bytes>,
    /// The remembered replies for the slots.
    pub sessions: Vec<StagedSession>,
    /// The source's remaining lease: the target must record for the readers that follow the slots.
    pub feed_lease: FeedLease,
    /// The source's totals; `parts` is not set yet.
    pub manifest: Manifest,
}

impl OutgoingMigration {
    pub fn new(migration: MigrationId, slots: SlotSet) -> Self {
        let (next, changed, changed_bytes, resent_bytes) = (Some(0), BTreeMap::new(), 0, 0);
        OutgoingMigration {
            migration,
            slots,
            next,
            changed,
            changed_bytes,
            resent_bytes,
            totals: (0, 0),
            trees: OutgoingTrees::default(),
            replies: SentReplies::default(),
            final_delta: None,
        }
    }

    pub fn lag(&self, reply_pieces: usize) -> MigrationLag {
        let (trees, changed_bytes, resent_bytes) = self.trees.lag();
        MigrationLag {
            unread: self.next.is_some() || self.trees.is_in_first_pass(),
            has_trees: !self.trees.is_empty(),
            sends_tree: self.trees.is_sending(),
            changed: self.changed.len() + trees,
            changed_bytes: self.changed_bytes + changed_bytes,
            resent_bytes: self.resent_bytes + resent_bytes,
            reply_pieces,
        }
    }

    /// Logical bytes of the changed positions, without large collections.
    pub fn changed_bytes(&self) -> u64 {
        self.changed_bytes
    }

    /// Takes the first changed position, to send it again.
    pub fn pop_changed(&mut self) -> Option<u32> {
        let (position, bytes) = self.changed.pop_first()?;
        self.changed_bytes -= bytes;
        self.resent_bytes += bytes;
        Some(position)
    }

    /// After a flush: all positions are read again from the beginning.
    pub fn restart(&mut self) {
        if self.final_delta.is_none() {
            (self.next, self.totals, self.changed_bytes) = (Some(0), (0, 0), 0);
            self.changed.clear();
            self.trees.restart();
        }
    }

    /// An entry was added to the keyspace.
    pub fn on_insert(&mut self, entry: &EntryRef<'_>) {
        let Some(position) = self.tracked_position(entry) else { return };
        match entry.tree() {
            Some(_) => self.trees.on_insert(entry),
            None => self.mark_changed(position, entry.bytes()),
        }
        self.count(entry);
    }

    /// An entry was removed from the keyspace.
    pub fn on_remove(&mut self, entry: &EntryRef<'_>) {
        let Some(position) = self.tracked_position(entry) else { return };
        match entry.tree() {
            Some(_) => self.trees.on_remove(entry),
            None => self.mark_changed(position, logical_bytes(0)),
        }
        let (keys, digest) = self.totals;
        self.totals = (keys - 1, digest.wrapping_sub(of_entry(entry)));
    }

    /// `None` if a change of the entry does not concern the target: its position is unread or of another slot, or the
    /// slots are fenced.
    fn tracked_position(&self, entry: &EntryRef<'_>) -> Option<u32> {
        let position = position_of(entry);
        let is_read = self.next.is_none_or(|next| position < next);
        (self.final_delta.is_none() && is_read && self.slots.contains(slot_of_position(position)))
            .then_some(position)
    }

    /// Queues a position to be sent again.
    fn mark_changed(&mut self, position: u32, bytes: u64) {
        let largest = self.changed.entry(position).or_default();
        self.changed_bytes += bytes.saturating_sub(*largest);
        *largest = bytes.max(*largest);
    }

    /// Adds an entry to the totals: it was read for the first time, or inserted at a position that was read.
    pub fn count(&mut self, entry: &EntryRef<'_>) {
        let (keys, digest) = self.totals;
        self.totals = (keys + 1, digest.wrapping_add(of_entry(entry)));
    }

    /// The count of the entries at positions that were read, and the sum of their digests.
    pub fn totals(&self) -> (u64, u64) {
        self.totals
    }
}

/// Encodes entries and sessions into the parts of a migration.
#[derive(Debug, Default)]
pub struct PartWriter {
    parts: Vec<Unfilled<Part>>,
    /// Number of the current part.
    next: u32,
    positions: Vec<(u32, u32)>,
    adds: bool,
    records: BytesMut,
    holes: ValueHoles,
    keys: usize,
    /// First of the positions that are being written.
    first: Option<u32>,
}

impl PartWriter {
    /// The first part has this number.
    pub fn new(number: u32) -> Self {
        PartWriter { next: number, ..PartWriter::default() }
    }

    /// Whether the current part takes no more positions.
    pub fn is_full(&self) -> bool {
        self.adds
            || self.records.len() >= MIGRATION_PART_BYTES
            || self.keys >= PART_KEYS_MAX
            || self.positions.len() >= MIGRATION_POSITIONS_MAX
    }

    /// Begins a range of positions.
    pub fn begin(&mut self, first: u32) {
        self.first = Some(first);
    }

    /// Appends an entry. If one position is larger than a part, a further part adds to it.
    pub fn entry(&mut self, position: u32, entry: &EntryRef<'_>, mark: u64) {
        if self.records.len() >= MIGRATION_PART_BYTES {
            self.end(position);
            self.cut();
            self.adds = true;
            self.positions.push((position, position));
        }
        self.keys += 1;
        put_entry(&mut self.records, &mut self.holes, entry, mark);
    }

    /// Counts an entry of the range that is sent later, so that reading a part takes bounded time.
    pub fn skip(&mut self) {
        self.keys += 1;
    }

    /// Appends a record that is no entry, between ranges. A large record gets a part of its own.
    pub fn tree_record(&mut self, record: &[u8]) {
        if !self.is_empty() && self.records.len() + record.len() > MIGRATION_PART_BYTES {
            self.cut();
        }
        self.records.extend_from_slice(record);
    }

    fn is_empty(&self) -> bool {
        self.positions.is_empty() && self.records.is_empty()
    }

    /// Ends the range: the positions up to `last` hold the entries written, and no others.
    pub fn end(&mut self, last: u32) {
        self.positions.extend(self.first.take().map(|first| (first, last)));
    }

    /// Whether the part only adds to a position.
    pub fn adds(&self) -> bool {
        self.adds
    }

    fn session(&mut self, (origin, id, session): &StagedSession) {
        put_session_record(&mut self.records, *origin, *id, session);
    }

    fn cut(&mut self) {
        let (number, positions, adds) =
            (self.next, take(&mut self.positions), take(&mut self.adds));
        let part =
            move |records: BytesMut| Part { number, positions, adds, records: records.freeze() };
        self.parts.push(take(&mut self.holes).in_buffer(self.records.split(), part));
        (self.next, self.keys) = (self.next + 1, 0);
    }

    pub fn finish(mut self) -> Vec<Unfilled<Part>> {
        if !self.is_empty() {
            self.cut();
        }
        self.parts
    }
}

impl FinalDelta {
    /// Encodes the last parts, numbered from `number`, with the manifest that the target must match. Blocks on cold values.
    pub fn into_parts(self, number: u32) -> (Vec<Part>, Manifest) {
        let (parts, manifest) = self.into_parts_lazily(number);
        (parts.into_iter().map(Unfilled::fill_blocking).collect(), manifest)
    }

    /// Encodes the last parts, numbered from `number`, and returns them with the manifest that the target must
    /// match.
    pub fn into_parts_lazily(self, number: u32) -> (Vec<Unfilled<Part>>, Manifest) {
        let mut writer = PartWriter::new(number);
        for (position, entries) in &self.changed {
            if writer.is_full() {
                writer.cut();
            }
            writer.begin(*position);
            entries.iter().for_each(|(entry, mark)| writer.entry(*position, &entry.view(), *mark));
            writer.end(*position);
        }
        self.trees
            .iter()
            .chain(&self.feed_lease.to_record())
            .for_each(|record| writer.tree_record(record));
        for session in &self.sessions {
            if writer.is_full() {
                writer.cut();
            }
            writer.session(session);
        }
        let parts = writer.finish();
        let manifest = Manifest { parts: number + parts.len() as u32, ..self.manifest };
        (parts, manifest)
    }
}
