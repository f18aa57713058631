//! Leaves the long values of a backup in their file, so that a part may be larger than memory.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_core::shard::tiered::{ColdRecord, TieredValue};
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_storage::disk::{Disk as _, FileReader, RealDisk};
use raftcache_storage::snapshot_files;

/// The snapshot file of one part.
#[derive(Debug)]
pub(super) struct PartFile {
    path: PathBuf,
    // parking_lot: held for one blocking read.
    reader: Mutex<Box<dyn FileReader>>,
}

impl PartFile {
    pub(super) fn open(path: PathBuf) -> Result<Arc<Self>, snapshot_files::Error> {
        Ok(Arc::new(PartFile { reader: Mutex::new(RealDisk.open(&path)?), path }))
    }

    /// Frees the bytes of a value that was just read from this offset.
    pub(super) fn leave(self: &Arc<Self>, value: &TieredValue, offset: u64) {
        let stored = value.resident().expect("a restored value is in memory");
        let (file, len, crc) = (Arc::clone(self), stored.len(), crc32c::crc32c(&stored));
        value.set_record(Arc::new(PartValue { file, offset, len, crc }));
        value.demote();
    }
}

#[derive(Debug)]
struct PartValue {
    file: Arc<PartFile>,
    offset: u64,
    len: usize,
    /// Of the verified bytes. The file's own checksums cover whole chunks.
    crc: u32,
}

impl ColdRecord for PartValue {
    fn read_blocking(&self) -> Result<Bytes, String> {
        let (mut reader, path) = (self.file.reader.lock(), self.file.path.display());
        let mut stored = vec![0; self.len];
        let read = reader.seek(self.offset).and_then(|()| reader.read_exact(&mut stored));
        read.map_err(|error| format!("cannot read {path}: {error}"))?;
        if crc32c::crc32c(&stored) != self.crc {
            return Err(format!("{path} has changed since it was verified"));
        }
        Ok(stored.into())
    }
}

/// Completes an export of a machine that `BackupDirectory::read` has loaded.
pub(super) fn fill_from_part<T>(output: Unfilled<T>) -> Result<T, String> {
    let stored = output.cold().iter().map(TieredValue::read_blocking).collect::<Result<_, _>>()?;
    Ok(output.fill(stored))
}
