//! The leader's view of an outgoing migration: which positions were read, which have changed since, and what
//! remains to be sent at the fence.
//!
//! Nothing here is replicated: a new leader begins a migration of its own. Every part carries the full contents of
//! some positions. So it does not matter how often a key changes before it is sent, and the backlog never exceeds
//! the number of keys.

use std::collections::BTreeMap;

use bytes::BytesMut;

use super::digest::of_entry;
use super::keyspace::{Entry, EntryRef, logical_bytes, position_of, slot_of_position};
use super::snapshot_record::{put_entry, put_session_record};
use super::staging::StagedSession;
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
    /// Set when the slots are fenced.
    pub final_delta: Option<FinalDelta>,
}

/// How much of an outgoing migration the leader has yet to send.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MigrationLag {
    /// Not all positions were read yet.
    pub unread: bool,
    /// Positions that changed since they were read.
    pub changed: usize,
    /// Their logical bytes.
    pub changed_bytes: u64,
    /// Logical bytes that were sent again because they had changed. Only grows.
    pub resent_bytes: u64,
}

/// The data to send after the fence.
#[derive(Debug)]
pub struct FinalDelta {
    /// Positions that had changed, with their entries and the entries' marks.
    pub changed: Vec<(u32, Vec<(Entry, u64)>)>,
    /// The remembered replies for the slots.
    pub sessions: Vec<StagedSession>,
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
            final_delta: None,
        }
    }

    pub fn lag(&self) -> MigrationLag {
        let OutgoingMigration { changed_bytes, resent_bytes, .. } = *self;
        MigrationLag {
            unread: self.next.is_some(),
            changed: self.changed.len(),
            changed_bytes,
            resent_bytes,
        }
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
        }
    }

    /// An entry was added to the keyspace.
    pub fn on_insert(&mut self, entry: &EntryRef<'_>) {
        if self.mark_changed(position_of(entry), entry.bytes()) {
            self.count(entry);
        }
    }

    /// An entry was removed from the keyspace.
    pub fn on_remove(&mut self, entry: &EntryRef<'_>) {
        if self.mark_changed(position_of(entry), logical_bytes(0)) {
            let (keys, digest) = self.totals;
            self.totals = (keys - 1, digest.wrapping_sub(of_entry(entry)));
        }
    }

    /// Queues a position to be sent again. False if the change does not concern the target: the position is unread or
    /// of another slot, or the slots are fenced.
    fn mark_changed(&mut self, position: u32, bytes: u64) -> bool {
        let unread = self.next.is_some_and(|next| position >= next);
        if self.final_delta.is_some() || unread || !self.slots.contains(slot_of_position(position))
        {
            return false;
        }
        let largest = self.changed.entry(position).or_default();
        self.changed_bytes += bytes.saturating_sub(*largest);
        *largest = bytes.max(*largest);
        true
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
    parts: Vec<Part>,
    /// Number of the current part.
    next: u32,
    positions: Vec<(u32, u32)>,
    adds: bool,
    records: BytesMut,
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
        put_entry(&mut self.records, entry, mark);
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
        self.parts.push(Part {
            number: self.next,
            positions: std::mem::take(&mut self.positions),
            adds: std::mem::take(&mut self.adds),
            records: self.records.split().freeze(),
        });
        (self.next, self.keys) = (self.next + 1, 0);
    }

    pub fn finish(mut self) -> Vec<Part> {
        if !self.positions.is_empty() || !self.records.is_empty() {
            self.cut();
        }
        self.parts
    }
}

impl FinalDelta {
    /// Encodes the last parts, numbered from `number`, and returns them with the manifest that the target must
    /// match.
    pub fn into_parts(self, number: u32) -> (Vec<Part>, Manifest) {
        let mut writer = PartWriter::new(number);
        for (position, entries) in &self.changed {
            if writer.is_full() {
                writer.cut();
            }
            writer.begin(*position);
            entries.iter().for_each(|(entry, mark)| writer.entry(*position, &entry.view(), *mark));
            writer.end(*position);
        }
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
