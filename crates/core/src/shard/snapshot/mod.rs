//! A point-in-time walk over the machine while later entries are applied.
//!
//! The walk goes over the slab in chunks. An entry that changes before the walk reaches it is first saved as a
//! pre-image (a copy if it is small, else a pointer), as in Dragonfly. A bitmap records which ids are dealt with.
//! So each entry of the snapshot's point is written exactly once, and there are never more pre-images than entries
//! at that point (INV-8).
//!
//! A large collection is cloned when the walk reaches it, and written in pages over as many chunks as it needs.
//!
//! `record.rs` has the bytes of a chunk, and `header.rs` the start of the first one. `restore.rs` checks the chunks and
//! builds a machine from them.

mod header;
pub mod record;
pub mod restore;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use self::record::{ChunkWriter, Header, TreeRecords, follower_record};
use super::assembly::LoggedPart;
use super::batch_state::piece_record;
use super::eviction::{EvictionExport, Links};
use super::keyspace::{Entry, EntryId, EntryRef, Keyspace};
use super::migration::staging::Staging;
use super::removals::Removals;
use super::replies::caller_ids::{IdSection, ids_record};
use super::replies::popped_keys::PoppedKey;
use super::replies::session::Session;
use super::replies::session_record::fragments;
use super::replies::unconfirmed_pops::UnconfirmedPop;
use super::unfilled::Unfilled;
use super::uploads::Uploads;
use crate::collection::Large;
use crate::testing::mutant::{Safeguard, is_disabled};
use crate::types::limits::{REMEMBERED_BYTES_MAX, TRANSFER_PAGE_BYTES};
use crate::types::{MigrationId, Origin};

/// Slab ids looked at in one chunk: bounds the time of a chunk when the slab has many holes.
const PLACES_PER_CHUNK_MAX: u32 = 64 * 1024;

/// The part of the machine that holds an entry.
#[derive(Clone, Copy, Debug)]
enum EntryHome {
    Keyspace,
    Staging(MigrationId),
    Upload,
}

impl EntryHome {
    fn put(self, out: &mut ChunkWriter) {
        match self {
            EntryHome::Keyspace => {}
            EntryHome::Staging(migration) => out.staged(migration),
            EntryHome::Upload => out.upload(),
        }
    }
}

/// Writes entries, and carries a large collection over to the next chunk.
#[derive(Debug, Default)]
struct EntryWriter {
    /// Invariant: only set while the chunk is full, so the pages of two collections never mix.
    unfinished: Option<(EntryHome, TreeRecords, Large)>,
    /// Clones that were written. One may be the last, which takes long to drop.
    written: Vec<Large>,
}

impl EntryWriter {
    fn write(
        &mut self,
        out: &mut ChunkWriter,
        home: EntryHome,
        (entry, mark): (&EntryRef<'_>, u64),
        bytes_max: usize,
    ) {
        let Some(tree) = entry.tree() else {
            home.put(out);
            return out.entry(entry, mark);
        };
        assert!(self.unfinished.is_none(), "a full chunk takes no entry");
        let records = TreeRecords::new(entry, mark, tree.pages(bytes_max.min(TRANSFER_PAGE_BYTES)));
        self.unfinished = Some((home, records, tree.clone()));
        self.resume(out, bytes_max);
    }

    fn resume(&mut self, out: &mut ChunkWriter, bytes_max: usize) {
        let Some((home, records, _)) = &mut self.unfinished else { return };
        while out.records_bytes() < bytes_max
            && let Some(record) = records.next()
        {
            home.put(out);
            out.page(&record);
        }
        if records.is_done() {
            self.written.extend(self.unfinished.take().map(|(_, _, tree)| tree));
        }
    }
}

/// The walk's progress through the staged data of one migration.
#[derive(Debug)]
struct StagingWalk {
    migration: MigrationId,
    staging: Arc<Staging>,
    /// The first position that was not written yet; `None` until the staging's own record is written.
    next: Option<u64>,
    /// Sessions written.
    sessions: usize,
    /// Records of caller ids written.
    caller_ids: usize,
    /// Pieces of large replies written.
    reply_pieces: usize,
    /// The key of the last large collection that was begun.
    tree: Option<Bytes>,
}

impl StagingWalk {
    /// Continues until the chunk has about `bytes_max` bytes. False at the end.
    fn write(
        &mut self,
        out: &mut ChunkWriter,
        entries: &mut EntryWriter,
        bytes_max: usize,
    ) -> bool {
        let first = match self.next {
            Some(first) => first,
            None => {
                out.staging(self.migration, &self.staging);
                for popped in self.staging.popped.iter() {
                    out.staged(self.migration);
                    out.page(&popped.to_record());
                }
                for pop in self.staging.popped.unconfirmed.iter() {
                    out.staged(self.migration);
                    out.page(&pop.to_record());
                }
                if let Some(moved) = &self.staging.cursor {
                    out.staged(self.migration);
                    out.page(&follower_record(&moved.encode()));
                }
                0
            }
        };
        self.next = Some(first);
        let left = u32::try_from(first).ok();
        for (position, all) in left.into_iter().flat_map(|first| self.staging.entries_from(first)) {
            if out.records_bytes() >= bytes_max {
                self.next = Some(position.into());
                return true;
            }
            for staged in all {
                out.staged(self.migration);
                out.entry(&staged.entry.view(), staged.mark);
            }
        }
        self.next = Some(u64::from(u32::MAX) + 1);
        while let Some((key, staged)) = self.staging.tree_after(self.tree.as_ref()) {
            if out.records_bytes() >= bytes_max {
                return true;
            }
            let home = EntryHome::Staging(self.migration);
            entries.write(out, home, (&staged.entry.view(), staged.mark), bytes_max);
            self.tree = Some(key.clone());
        }
        self.write_replies(out, bytes_max)
    }

    /// Continues as `write` does, with the remembered replies.
    fn write_replies(&mut self, out: &mut ChunkWriter, bytes_max: usize) -> bool {
        for (origin, id, session) in self.staging.sessions().iter().skip(self.sessions) {
            if out.records_bytes() >= bytes_max {
                return true;
            }
            out.staged(self.migration);
            out.session(*origin, *id, session);
            self.sessions += 1;
        }
        for body in self.staging.caller_ids.iter().skip(self.caller_ids) {
            if out.records_bytes() >= bytes_max {
                return true;
            }
            out.staged(self.migration);
            out.page(&ids_record(body));
            self.caller_ids += 1;
        }
        for piece in self.staging.replies.pieces().skip(self.reply_pieces) {
            if out.records_bytes() >= bytes_max {
                return true;
            }
            out.staged(self.migration);
            out.page(&piece.to_record());
            self.reply_pieces += 1;
        }
        false
    }
}

/// A walk under way.
#[derive(Debug)]
pub struct SnapshotWalk {
    header: Header,
    tag: u64,
    sequence: u32,
    /// All slab ids at the snapshot's point are below this one.
    end: EntryId,
    /// Ids below this one were walked.
    next: EntryId,
    /// One bit per id: saved as a pre-image, or free at the snapshot's point and used since.
    settled: Vec<u64>,
    preimages: VecDeque<(Entry, u64)>,
    sessions: VecDeque<(Origin, u128, Arc<Session>)>,
    /// The unwritten pieces of the large replies of `sessions`.
    reply_pieces: VecDeque<Bytes>,
    /// Taken when they are written.
    removals: Option<Removals>,
    stagings: VecDeque<StagingWalk>,
    uploads: VecDeque<(Entry, u64)>,
    entries: EntryWriter,
    /// The unwritten items of `CopyState::export`.
    pub(super) follower: VecDeque<Bytes>,
    /// The unwritten sections of `CallerIds::export`.
    pub(super) caller_ids: VecDeque<IdSection>,
    /// The unwritten popped keys.
    pub(super) popped: Vec<PoppedKey>,
    pub(super) unconfirmed: Vec<UnconfirmedPop>,
    /// The unwritten records of `RemovedKeys::export`.
    pub(super) removed_keys: Vec<Bytes>,
    /// The unwritten parts of a large batch.
    pub(super) parts: VecDeque<LoggedPart>,
    /// The unwritten pieces of `CommitState::export`.
    pub(super) batch_pieces: VecDeque<Bytes>,
    eviction: EvictionExport,
    /// The record of an active feed lease, until it is written.
    pub(super) feed_lease: Option<Bytes>,
    finished: bool,
    /// The machine's contents at the first flush since the snapshot's point. They no longer change.
    flushed: Option<Keyspace>,
}

impl SnapshotWalk {
    /// Begins a walk of the present state.
    pub fn new(
        header: Header,
        keyspace: &Keyspace,
        (sessions, removals): (Vec<(Origin, u128, Arc<Session>)>, Removals),
        stagings: Vec<(MigrationId, Arc<Staging>)>,
        uploads: &Uploads,
        eviction: EvictionExport,
    ) -> Self {
        let stagings = stagings.into_iter().map(|(migration, staging)| StagingWalk {
            migration,
            staging,
            next: None,
            sessions: 0,
            caller_ids: 0,
            reply_pieces: 0,
            tree: None,
        });
        let end = keyspace.ids_end();
        let sessions = if is_disabled(Safeguard::SnapshotReplies) { Vec::new() } else { sessions };
        SnapshotWalk {
            tag: header.tag(),
            header,
            sequence: 0,
            end,
            next: 0,
            settled: vec![0; (end as usize).div_ceil(64)],
            preimages: VecDeque::new(),
            reply_pieces: sessions.iter().flat_map(|(.., one)| one.large_pieces()).collect(),
            sessions: sessions.into(),
            removals: Some(removals),
            stagings: stagings.collect(),
            uploads: uploads.export(keyspace.seed()).collect(),
            entries: EntryWriter::default(),
            follower: VecDeque::new(),
            caller_ids: VecDeque::new(),
            popped: Vec::new(),
            unconfirmed: Vec::new(),
            removed_keys: Vec::new(),
            parts: VecDeque::new(),
            batch_pieces: VecDeque::new(),
            eviction,
            feed_lease: None,
            finished: false,
            flushed: None,
        }
    }

    /// Called on a flush: the walk continues in the flushed contents. Returns them if it does not need them.
    pub fn flushed(&mut self, source: Keyspace) -> Option<Keyspace> {
        if self.finished || self.flushed.is_some() {
            return Some(source);
        }
        self.flushed = Some(source);
        None
    }

    /// Ends the walk and returns the flushed contents that it kept.
    pub fn into_source(self) -> Option<Keyspace> {
        self.flushed
    }

    /// Called before the entry at `id` is changed, moved or removed.
    pub fn before_change(&mut self, id: EntryId, keyspace: &Keyspace) {
        if self.settle(id) {
            self.preimages.push_back((keyspace.get(id).to_entry(), keyspace.link(id).mark));
        }
    }

    /// Keeps the walk from reading `id`, which gets other contents. False if it would not have read it.
    pub fn settle(&mut self, id: EntryId) -> bool {
        // Entries written after a flush are not part of the snapshot.
        if self.flushed.is_some() || id >= self.end || id < self.next || self.is_settled(id) {
            return false;
        }
        self.settled[id as usize / 64] |= 1 << (id % 64);
        true
    }

    fn is_settled(&self, id: EntryId) -> bool {
        self.settled[id as usize / 64] & (1 << (id % 64)) != 0
    }

    /// Pre-images waiting to be written.
    pub fn preimages(&self) -> usize {
        self.preimages.len()
    }

    /// Takes the clones of large collections that were written, to drop them elsewhere.
    pub fn take_written(&mut self) -> Vec<Large> {
        std::mem::take(&mut self.entries.written)
    }

    /// The next record of the follower's state, the popped or removed keys, the caller ids, the parts or the batches.
    fn next_exported(&mut self) -> Option<Bytes> {
        let item = self.follower.pop_front().map(|item| follower_record(&item));
        item.or_else(|| self.popped.pop().map(|popped| popped.to_record()))
            .or_else(|| self.unconfirmed.pop().map(|pop| pop.to_record()))
            .or_else(|| self.removed_keys.pop())
            .or_else(|| self.caller_ids.pop_front().map(|section| section.to_record()))
            .or_else(|| self.parts.pop_front().map(|part| part.to_record()))
            .or_else(|| self.batch_pieces.pop_front().map(|piece| piece_record(&piece)))
    }

    fn write_sessions(&mut self, out: &mut ChunkWriter, bytes_max: usize) {
        while out.records_bytes() < bytes_max {
            if let Some(piece) = self.reply_pieces.pop_front() {
                out.reply_piece(&piece);
            } else if let Some((origin, id, session)) = self.sessions.pop_front() {
                if session.weight() <= REMEMBERED_BYTES_MAX {
                    out.session(origin, id, &session);
                    continue;
                }
                // From level 4 on, a session can exceed a frame. An empty session ends its fragments.
                let pieces =
                    fragments(origin, id, &session).into_iter().chain([Session::default()]);
                for piece in pieces.rev() {
                    self.sessions.push_front((origin, id, Arc::new(piece)));
                }
            } else {
                break;
            }
        }
    }

    /// Writes the next chunk of about `bytes_max` bytes; `None` after the last.
    pub fn chunk(&mut self, keyspace: &Keyspace, bytes_max: usize) -> Option<Unfilled<Bytes>> {
        if self.finished {
            return None;
        }
        let flushed = self.flushed.take();
        let keyspace = flushed.as_ref().unwrap_or(keyspace);
        let mut out = ChunkWriter::new(self.tag, self.sequence, &self.header);
        self.sequence += 1;
        let bytes_max = bytes_max.max(1);
        if let Some(removals) = self.removals.take() {
            out.removals(&removals);
        }
        if let Some(record) = self.eviction.record.take() {
            out.eviction(&record);
        }
        self.feed_lease.take().inspect(|record| out.page(record));
        self.entries.resume(&mut out, bytes_max);
        while out.records_bytes() < bytes_max {
            let Some((entry, next)) = self.uploads.pop_front() else { break };
            self.entries.write(&mut out, EntryHome::Upload, (&entry.view(), next), bytes_max);
        }
        while out.records_bytes() < bytes_max {
            let Some(record) = self.next_exported() else { break };
            out.page(&record);
        }
        // Pre-images first, so that they free their memory soon.
        while out.records_bytes() < bytes_max {
            let Some((entry, mark)) = self.preimages.pop_front() else { break };
            self.entries.write(&mut out, EntryHome::Keyspace, (&entry.view(), mark), bytes_max);
        }
        let places_end = self.end.min(self.next.saturating_add(PLACES_PER_CHUNK_MAX));
        while out.records_bytes() < bytes_max && self.next < places_end {
            if !self.is_settled(self.next)
                && let Some(entry) = keyspace.peek(self.next)
            {
                let mark = keyspace.link(self.next).mark;
                self.entries.write(&mut out, EntryHome::Keyspace, (&entry, mark), bytes_max);
            }
            self.next += 1;
        }
        while out.records_bytes() < bytes_max {
            let Some((list, (page, first))) = self.eviction.ghosts.pop_front() else { break };
            out.ghosts(list, &page[first..]);
        }
        let entries_done =
            self.next == self.end && self.eviction.ghosts.is_empty() && self.preimages.is_empty();
        if entries_done {
            self.write_sessions(&mut out, bytes_max);
        }
        while entries_done && self.sessions.is_empty() && out.records_bytes() < bytes_max {
            let Some(staging) = self.stagings.front_mut() else { break };
            if !staging.write(&mut out, &mut self.entries, bytes_max) {
                self.stagings.pop_front();
            }
        }
        self.finished = entries_done
            && self.sessions.is_empty()
            && self.stagings.is_empty()
            && self.uploads.is_empty()
            && self.follower.is_empty()
            && self.caller_ids.is_empty()
            && self.popped.is_empty()
            && self.unconfirmed.is_empty()
            && self.removed_keys.is_empty()
            && self.parts.is_empty()
            && self.batch_pieces.is_empty()
            && self.entries.unfinished.is_none();
        self.flushed = flushed;
        Some(out.seal(self.finished))
    }
}
