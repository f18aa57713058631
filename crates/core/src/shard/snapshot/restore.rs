//! Builds a machine from the chunks of a snapshot and trusts none of them: order, checksums, counts, bytes and
//! finally the digest must match the header.

mod scanner;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

pub use self::scanner::{EntryDecoder, ScannedEntry, SnapshotScanner};
use super::record::{Chunk, Header, PageRecord, Record, get_record};
use crate::shard::assembly::Assembly;
use crate::shard::batch_state::CommitState;
use crate::shard::digest::EntrySums;
use crate::shard::eviction::{VictimOrder, tick_of};
use crate::shard::follower::CopyState;
use crate::shard::keyspace::bulk_load::BulkLoad;
use crate::shard::keyspace::{Entry, EntryId, Keyspace};
use crate::shard::machine::{Machine, MachineConfig, RestoredParts};
use crate::shard::migration::staging::{StagedEntry, StagedSession, Staging};
use crate::shard::recording::recording_lease::FeedLease;
use crate::shard::removals::Removals;
use crate::shard::removed_keys::RemovedKeys;
use crate::shard::replies::caller_ids::IdSection;
use crate::shard::replies::popped_keys::PoppedKeys;
use crate::shard::replies::retry_memory::RetryMemory;
use crate::shard::replies::session_record::get_session;
use crate::shard::script_clock::ScriptClock;
use crate::shard::tiered::{TierUsage, WeakValue};
use crate::shard::uploads::Uploads;
use crate::testing::probe::{Probe, reached};
use crate::types::limits::VERSION_IMPORTED_MAX;
use crate::types::wire::Error;
use crate::types::{MigrationId, SlotSet};

/// Collects the chunks of one snapshot, in order.
#[derive(Debug, Default)]
pub struct MachineRestorer {
    sequence: u32,
    state: Option<PartialMachine>,
    complete: bool,
    tier: Option<Arc<TierUsage>>,
}

#[derive(Debug)]
struct PartialMachine {
    header: Header,
    tag: u64,
    keyspace: Keyspace,
    unindexed: BulkLoad,
    /// Mark and id of each entry, in the order of the walk.
    marks: Vec<(u64, EntryId)>,
    order: VictimOrder,
    retries: RetryMemory,
    /// The large replies of the sessions that have not come yet.
    reply_pieces: BytesMut,
    /// The fragments of a session whose end has not come yet.
    session_record: BytesMut,
    removals: Removals,
    removed_keys: RemovedKeys,
    popped: PoppedKeys,
    assembly: Assembly,
    batch_pieces: BytesMut,
    copy: CopyState,
    stagings: BTreeMap<MigrationId, Staging>,
    uploads: Uploads,
    feed_lease: FeedLease,
    /// The large collection whose last page has not come yet.
    unfinished: Option<Entry>,
}

impl MachineRestorer {
    pub fn new() -> Self {
        Self::default()
    }

    /// Lets the restored long strings spill. Call it before the first chunk. The machine keeps the tier.
    pub fn set_tier(&mut self, usage: Arc<TierUsage>) {
        self.tier = Some(usage);
    }

    /// The tiered values of the chunks since the last call.
    pub fn take_new_values(&mut self) -> Vec<WeakValue> {
        self.state.as_mut().map_or_else(Vec::new, |state| state.keyspace.take_new_values())
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// If it is damaged, out of order, or of another snapshot. The restorer cannot be used afterwards.
    pub fn push(&mut self, chunk: Bytes) -> Result<(), Error> {
        self.push_with(chunk, PartialMachine::add)
    }

    fn push_with(
        &mut self,
        chunk: Bytes,
        mut add: impl FnMut(&mut PartialMachine, Record) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Chunk { level, tag, sequence, last, mut records } = Chunk::open(chunk)?;
        if self.complete || sequence != self.sequence {
            return Err(Error::Malformed { what: "snapshot chunk order" });
        }
        self.sequence += 1;
        let state = match &mut self.state {
            Some(state) => state,
            none => none.insert(PartialMachine::new(Header::decode(&mut records, level)?, tag)),
        };
        if let Some(usage) = self.tier.take() {
            state.keyspace.set_tier(usage);
        }
        if tag != state.tag || level != state.header.level {
            return Err(Error::Malformed { what: "snapshot tag" });
        }
        while !records.is_empty() {
            let record = get_record(&mut records)?;
            if record.level() > level {
                return Err(Error::Malformed { what: "snapshot level" });
            }
            add(state, record)?;
        }
        self.complete = last;
        Ok(())
    }

    /// Checks completeness, and returns the machine with deferred places. Takes time for each key.
    ///
    /// # Errors
    /// If chunks are missing, or their contents do not match the header.
    pub fn finish(self) -> Result<Machine, Error> {
        self.finish_with(EntrySums::default())
    }

    /// `scanned` are the entries that were not stored.
    fn finish_with(self, scanned: EntrySums) -> Result<Machine, Error> {
        match self.state {
            Some(state) if self.complete => state.finish(scanned),
            _ => Err(Error::Short { what: "snapshot" }),
        }
    }
}

impl PartialMachine {
    fn new(header: Header, tag: u64) -> Self {
        let mut keyspace = Keyspace::new(header.hash_seed);
        PartialMachine {
            unindexed: BulkLoad::begin(&mut keyspace),
            keyspace,
            retries: RetryMemory::of_ages(header.hash_seed, header.ages),
            reply_pieces: BytesMut::new(),
            session_record: BytesMut::new(),
            removals: Removals::new(),
            removed_keys: RemovedKeys::default(),
            popped: PoppedKeys::default(),
            assembly: Assembly::default(),
            batch_pieces: BytesMut::new(),
            copy: CopyState::default(),
            stagings: BTreeMap::new(),
            uploads: Uploads::default(),
            feed_lease: FeedLease::default(),
            unfinished: None,
            marks: Vec::new(),
            order: VictimOrder::at_tick(header.tick),
            header,
            tag,
        }
    }

    fn add(&mut self, record: Record) -> Result<(), Error> {
        match record {
            Record::Entry(record) => {
                self.add_entry(&self.keyspace.make_from_record(&record), record.mark)
            }
            Record::Page(page) => self
                .add_page(&page)?
                .map_or(Ok(()), |entry| self.add_entry(&entry, page.entry.mark)),
            Record::Upload(page) => self
                .add_page(&page)?
                .map_or(Ok(()), |entry| self.uploads.import(entry, page.entry.mark)),
            Record::TreeRemoved(_) | Record::MigratingReply(_) => {
                Err(Error::Malformed { what: "snapshot record" })
            }
            Record::ReplyPiece(piece) => {
                self.reply_pieces.extend_from_slice(&piece);
                Ok(())
            }
            Record::Session(origin, id, session) => self.add_session((origin, id, session)),
            Record::CallerIds(body) => IdSection::decode_all(body)
                .map(|all| all.iter().for_each(|section| self.retries.import_caller_ids(section))),
            Record::Eviction(record) => {
                self.retries.set_budget(record.settings.budget);
                self.popped.set_budget(record.settings.budget);
                self.order.import_record(record);
                Ok(())
            }
            Record::FeedLease(lease) => {
                self.feed_lease = lease;
                Ok(())
            }
            Record::UnconfirmedPop(pop) => {
                self.popped.unconfirmed.insert(pop);
                Ok(())
            }
            Record::PoppedKey(popped) => {
                self.popped.insert(popped);
                Ok(())
            }
            Record::Part(part) => {
                reached(Probe::PartRestored);
                self.assembly.push(part);
                Ok(())
            }
            Record::BatchPiece(piece) => {
                self.batch_pieces.extend_from_slice(&piece);
                Ok(())
            }
            Record::Follower(item) => self.copy.import(item),
            Record::Ghosts(list, hashes) => {
                self.order.import_ghosts(list, &hashes);
                Ok(())
            }
            Record::Removals(removals) => {
                self.removals = removals;
                Ok(())
            }
            Record::RemovedKeys(body) => self.removed_keys.import(body),
            Record::Staging(migration, staging) => {
                match self.stagings.insert(migration, *staging) {
                    None => Ok(()),
                    Some(_) => Err(Error::Malformed { what: "snapshot staging" }),
                }
            }
            Record::Staged(migration, record) => self.add_staged(migration, *record),
        }
    }

    fn add_session(&mut self, record: StagedSession) -> Result<(), Error> {
        let fragment = &record.2.fragment;
        if !fragment.is_empty() && self.header.level.has_budget_shares() {
            self.session_record.extend_from_slice(fragment);
            return Ok(());
        }
        let (origin, id, mut session) = match self.session_record.is_empty() {
            true => record,
            false => get_session(&mut std::mem::take(&mut self.session_record).freeze())?,
        };
        match session.fill_large(&mut self.reply_pieces) && self.retries.import(origin, id, session)
        {
            true => Ok(()),
            false => Err(Error::Malformed { what: "snapshot session" }),
        }
    }

    fn add_staged(&mut self, migration: MigrationId, record: Record) -> Result<(), Error> {
        let unknown = || Error::Malformed { what: "snapshot staging" };
        let Record::Page(page) = record else {
            let staging = self.stagings.get_mut(&migration).ok_or_else(unknown)?;
            return staging.restore(&self.keyspace, record);
        };
        let Some(entry) = self.add_page(&page)? else { return Ok(()) };
        let staging = self.stagings.get_mut(&migration).ok_or_else(unknown)?;
        let key = Bytes::copy_from_slice(entry.view().key());
        match staging.replace_tree(key, Some(StagedEntry { entry, mark: page.entry.mark })) {
            None => Ok(()),
            Some(_) => Err(unknown()),
        }
    }

    /// Returns the entry after its last page.
    fn add_page(&mut self, page: &PageRecord) -> Result<Option<Entry>, Error> {
        let base = self.unfinished.take();
        if base.as_ref().is_some_and(|base| base.view().key() != page.entry.parts().key) {
            return Err(Error::Malformed { what: "snapshot page order" });
        }
        self.unfinished = Some(page.apply(base.and_then(Entry::into_tree), self.keyspace.seed())?);
        Ok(self.unfinished.take_if(|_| page.completed_bytes.is_some()))
    }

    fn add_entry(&mut self, entry: &Entry, mark: u64) -> Result<(), Error> {
        let entry = entry.view();
        if self.keyspace.bytes() + entry.bytes() > self.header.bytes
            || !entry.tree().is_none_or(|tree| tree.view().is_storable())
        {
            return Err(Error::Malformed { what: "snapshot entry" });
        }
        let id = self.unindexed.add(&mut self.keyspace, &entry);
        if !entry.is_lock() {
            self.marks.push((mark, id));
        }
        Ok(())
    }

    fn finish(mut self, scanned: EntrySums) -> Result<Machine, Error> {
        self.unindexed.finish(&mut self.keyspace)?;
        let header = &self.header;
        self.marks.sort_unstable_by_key(|(mark, _)| tick_of(*mark));
        let distinct = self.marks.windows(2).all(|pair| tick_of(pair[0].0) < tick_of(pair[1].0));
        let in_range = self.marks.first().is_none_or(|(mark, _)| tick_of(*mark) > 0)
            && self.marks.last().is_none_or(|(mark, _)| tick_of(*mark) <= header.tick)
            // No group counts through half of all ticks.
            && header.tick <= tick_of(u64::MAX) / 2;
        let counted = self.keyspace.len() as u64 + scanned.keys == header.keys
            && self.keyspace.bytes() + scanned.bytes == header.bytes
            && self.retries.len() as u64 == header.sessions
            && self.stagings.len() as u64 == header.stagings
            && self.reply_pieces.is_empty()
            && self.session_record.is_empty()
            && self.unfinished.is_none();
        let version_in_range = header.version <= VERSION_IMPORTED_MAX;
        if !(distinct && in_range && counted && version_in_range) {
            return Err(Error::Malformed { what: "snapshot totals" });
        }
        let mut order = self.order;
        for (mark, id) in self.marks {
            order.import(&mut self.keyspace, id, mark);
        }
        let config = MachineConfig {
            bytes_max: header.bytes_max,
            hash_seed: header.hash_seed,
            owned: SlotSet::empty(),
            versions_from: header.version,
            migrations_after: MigrationId(0),
            level: header.level,
        };
        let (time, digest) = ((header.log_time_ms, header.wall_offset_ms), header.digest);
        let parts = RestoredParts {
            first_bytes_max: header.first_bytes_max,
            keyspace: self.keyspace,
            order,
            retries: self.retries,
            removals: self.removals,
            copy: self.copy,
            ownership: self.header.ownership,
            stagings: self.stagings,
            uploads: self.uploads,
        };
        let mut machine = Machine::assemble(config, time, parts)?;
        machine.script_clock = ScriptClock(self.header.script_time_us);
        machine.popped = self.popped;
        machine.removed_keys = self.removed_keys;
        machine.assembly = self.assembly;
        machine.batches = CommitState::import(self.batch_pieces.freeze())?;
        machine.restore_feed_lease(self.feed_lease);
        if machine.digest_with(scanned) != digest {
            return Err(Error::Malformed { what: "snapshot digest" });
        }
        Ok(machine)
    }
}
