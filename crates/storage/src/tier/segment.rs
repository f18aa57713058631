//! One file of the value log, and the records in it.

use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::shard::tiered::ColdRecord;
use xxhash_rust::xxh3::xxh3_64;

use super::Error;
use super::read_pool::ReadPool;
use crate::scratch_file::ScratchFile;

/// Written bytes never change, and the file stays open while anybody holds the segment. So a read needs no lock
/// against relocation or removal.
pub(super) struct Segment {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn ScratchFile>,
    pub(super) pool: Arc<ReadPool>,
    file_bytes: AtomicU64,
    live_bytes: AtomicU64,
    live_records: AtomicU64,
    /// In file order, with dead and relocated ones until `prune`. Never held across I/O.
    records: Mutex<Vec<Weak<ValueRecord>>>,
}

impl Segment {
    pub(super) fn new(
        id: u64,
        path: PathBuf,
        file: Box<dyn ScratchFile>,
        pool: Arc<ReadPool>,
    ) -> Self {
        let (file_bytes, live_bytes, live_records, records) = Default::default();
        Segment { id, path, file, pool, file_bytes, live_bytes, live_records, records }
    }

    pub(super) fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Relaxed)
    }

    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes.load(Relaxed)
    }

    pub(super) fn dead_bytes(&self) -> u64 {
        self.file_bytes().saturating_sub(self.live_bytes())
    }

    pub(super) fn live_records(&self) -> u64 {
        self.live_records.load(Relaxed)
    }

    /// Accounts for a write of `file_bytes` that holds `records`.
    pub(super) fn on_write(&self, file_bytes: u64, records: &[Arc<ValueRecord>]) {
        self.live_bytes.fetch_add(records.iter().map(|record| record.bytes()).sum(), Relaxed);
        self.live_records.fetch_add(records.len() as u64, Relaxed);
        self.file_bytes.fetch_add(file_bytes, Relaxed);
        self.records.lock().extend(records.iter().map(Arc::downgrade));
    }

    fn on_remove(&self, bytes: u64) {
        self.live_bytes.fetch_sub(bytes, Relaxed);
        self.live_records.fetch_sub(1, Relaxed);
    }

    fn upgrade(&self, record: &Weak<ValueRecord>) -> Option<Arc<ValueRecord>> {
        record.upgrade().filter(|record| record.location.lock().segment.id == self.id)
    }

    /// The last live records, of about `bytes_max` together, in file order.
    pub(super) fn last_records(&self, bytes_max: u64) -> Vec<Arc<ValueRecord>> {
        let mut records = self.records.lock();
        while records.pop_if(|record| self.upgrade(record).is_none()).is_some() {}
        let (mut found, mut bytes) = (Vec::new(), 0);
        for record in records.iter().rev().filter_map(|record| self.upgrade(record)) {
            bytes += record.bytes();
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(record);
        }
        found.reverse();
        found
    }

    /// Whether a quarter of the listed records is gone. The list keeps their memory allocated.
    pub(super) fn needs_pruning(&self) -> bool {
        self.records.lock().len() as u64 * 3 > self.live_records() * 4
    }

    pub(super) fn prune(&self) {
        let mut records = self.records.lock();
        records.retain(|record| self.upgrade(record).is_some());
        records.shrink_to_fit();
    }
}

#[derive(Clone)]
pub(super) struct RecordLocation {
    pub(super) segment: Arc<Segment>,
    pub(super) offset: u64,
}

impl RecordLocation {
    /// Reads `len` bytes from here on, unchecked. Blocks.
    pub(super) fn read<'a>(&self, len: u64, buffer: &'a mut Vec<u8>) -> Result<&'a [u8], Error> {
        self.segment.file.read_at(self.offset, len as usize, buffer).map_err(|error| {
            self.segment.pool.metrics.read_errors.inc();
            Error::Read(format!("{}: {error}", self.segment.path.display()))
        })
    }
}

/// A value in the log. Dropping it makes its bytes dead space.
pub(super) struct ValueRecord {
    /// Held briefly.
    location: Mutex<RecordLocation>,
    bytes: u64,
    /// Not stored beside the value, so it also detects a lost or misdirected write.
    checksum: u64,
}

impl ValueRecord {
    pub(super) fn new(location: RecordLocation, value: &[u8]) -> Self {
        ValueRecord {
            location: Mutex::new(location),
            bytes: value.len() as u64,
            checksum: xxh3_64(value),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn location(&self) -> RecordLocation {
        self.location.lock().clone()
    }

    pub(super) fn pool(&self) -> Arc<ReadPool> {
        Arc::clone(&self.location.lock().segment.pool)
    }

    pub(super) fn relocate(&self, to: RecordLocation) {
        let old = std::mem::replace(&mut *self.location.lock(), to);
        old.segment.on_remove(self.bytes);
    }

    /// Checks and counts a value that was read at `from`.
    pub(super) fn verify(&self, from: &RecordLocation, value: &[u8]) -> Result<(), Error> {
        let metrics = &from.segment.pool.metrics;
        metrics.reads.inc();
        if xxh3_64(value) == self.checksum {
            return Ok(());
        }
        metrics.read_errors.inc();
        Err(Error::Damaged { file: from.segment.path.display().to_string(), offset: from.offset })
    }

    /// Blocks.
    pub(super) fn read(&self, buffer: &mut Vec<u8>) -> Result<Bytes, Error> {
        let location = self.location();
        let value = location.read(self.bytes, buffer)?;
        self.verify(&location, value)?;
        Ok(Bytes::copy_from_slice(value))
    }
}

impl ColdRecord for ValueRecord {
    fn read_blocking(&self) -> Result<Bytes, String> {
        self.read(&mut Vec::new()).map_err(|error| error.to_string())
    }
}

impl Drop for ValueRecord {
    fn drop(&mut self) {
        self.location.get_mut().segment.on_remove(self.bytes);
    }
}

impl fmt::Debug for ValueRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RecordLocation { segment, offset } = self.location();
        write!(f, "{} bytes at {offset} of segment {}", self.bytes, segment.id)
    }
}
