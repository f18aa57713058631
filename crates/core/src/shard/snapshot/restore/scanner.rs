//! Reads the cache entries of a snapshot without storing them. Running sums take their place in the digest.

use bytes::{Bytes, BytesMut};

use super::{MachineRestorer, PartialMachine};
use crate::collection::Large;
use crate::shard::digest::EntrySums;
use crate::shard::eviction::tick_of;
use crate::shard::keyspace::{Entry, Keyspace};
use crate::shard::snapshot::record::{Header, Record, TreeRecords, get_record, put_entry};
use crate::shard::unfilled::ValueHoles;
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::wire::Error;

/// Checks a snapshot as `MachineRestorer` does, except that keys, ticks and versions are unique: that needs memory for
/// each key. It holds one large value, and the state beside the keys, such as sessions and uploads.
#[derive(Debug, Default)]
pub struct SnapshotScanner {
    restorer: MachineRestorer,
    sums: EntrySums,
}

impl SnapshotScanner {
    /// `None` before the first chunk.
    pub fn header(&self) -> Option<&Header> {
        self.restorer.state.as_ref().map(|state| &state.header)
    }

    /// Returns the entries that end in this chunk, with locks and expired keys, and without staged ones.
    ///
    /// # Errors
    /// Fails as `MachineRestorer::push` does.
    pub fn push(&mut self, chunk: Bytes) -> Result<Vec<ScannedEntry>, Error> {
        let mut entries = Vec::new();
        self.restorer.push_with(chunk, |state, record| {
            entries.extend(state.scan(record)?);
            Ok(())
        })?;
        entries.iter().for_each(|scanned| self.sums.add(&scanned.entry.view(), scanned.mark));
        Ok(entries)
    }

    /// # Errors
    /// If chunks are missing, or their contents do not match the header's totals or digest.
    pub fn finish(self) -> Result<(), Error> {
        self.restorer.finish_with(self.sums).map(drop)
    }
}

impl PartialMachine {
    fn scan(&mut self, record: Record) -> Result<Option<ScannedEntry>, Error> {
        let (migration, record) = match record {
            Record::Staged(migration, record) => (Some(migration), *record),
            record => (None, record),
        };
        let (entry, mark) = match (record, migration) {
            (Record::Entry(record), _) => {
                (Some(self.keyspace.make_from_record(&record)), record.mark)
            }
            (Record::Page(page), _) => (self.add_page(&page)?, page.entry.mark),
            (Record::Ghosts(list, hashes), None) => {
                self.order.add_ghosts_to_digest(list, &hashes);
                return Ok(None);
            }
            (other, Some(migration)) => return self.add_staged(migration, other).map(|()| None),
            (other, None) => return self.add(other).map(|()| None),
        };
        let Some(entry) = entry else { return Ok(None) };
        let view = entry.view();
        if let Some(migration) = migration {
            let staging = self.stagings.get_mut(&migration);
            staging.ok_or(Error::Malformed { what: "snapshot staging" })?.on_insert(&view);
            return Ok(None);
        }
        let is_in_range = view.is_lock() || (1..=self.header.tick).contains(&tick_of(mark));
        match is_in_range && view.tree().is_none_or(|tree| tree.view().is_storable()) {
            true => Ok(Some(ScannedEntry { entry, mark })),
            false => Err(Error::Malformed { what: "snapshot entry" }),
        }
    }
}

#[derive(Debug)]
pub struct ScannedEntry {
    pub entry: Entry,
    mark: u64,
}

impl ScannedEntry {
    /// Ascending ticks give the order of `Machine::ids_in_eviction_order`.
    pub fn tick(&self) -> u64 {
        tick_of(self.mark)
    }

    /// Its records, for an `EntryDecoder`: one, or one for each page of a large value.
    pub fn records(&self) -> Box<dyn Iterator<Item = Bytes>> {
        let entry = self.entry.view();
        if let Some(tree) = entry.tree() {
            return Box::new(TreeRecords::new(&entry, self.mark, tree.pages(TRANSFER_PAGE_BYTES)));
        }
        let mut record = BytesMut::with_capacity(entry.bytes() as usize);
        // A scanner has no tier, so no value leaves a hole.
        put_entry(&mut record, &mut ValueHoles::default(), &entry, self.mark);
        Box::new(std::iter::once(record.freeze()))
    }
}

/// Reads `ScannedEntry::records`.
#[derive(Debug)]
pub struct EntryDecoder {
    /// Stays empty: it only makes entries.
    keyspace: Keyspace,
    unfinished: Option<Large>,
}

impl EntryDecoder {
    pub fn new(hash_seed: u64) -> Self {
        EntryDecoder { keyspace: Keyspace::new(hash_seed), unfinished: None }
    }

    /// Whether a large value lacks its last page.
    pub fn needs_pages(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns the entry after its last record.
    ///
    /// # Errors
    /// If the record is malformed or out of order.
    pub fn push(&mut self, mut record: Bytes) -> Result<Option<Entry>, Error> {
        match (get_record(&mut record)?, self.unfinished.take()) {
            (Record::Entry(record), None) => Ok(Some(self.keyspace.make_from_record(&record))),
            (Record::Page(page), base) => {
                let entry = page.apply(base, self.keyspace.seed())?;
                if page.completed_bytes.is_some() {
                    return Ok(Some(entry));
                }
                self.unfinished = entry.into_tree();
                Ok(None)
            }
            _ => Err(Error::Malformed { what: "snapshot record" }),
        }
    }
}
