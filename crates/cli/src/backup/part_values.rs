//! Leaves the long values of a backup in a file, so that a part may be larger than memory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftcache_core::shard::tiered::{ColdRecord, TieredValue};
use raftcache_core::shard::unfilled::Unfilled;

use crate::exit::Error;

/// Where the long values of a loaded part are read from.
#[derive(Debug)]
pub(super) enum PartValues {
    /// The caller reads none.
    Dropped,
    /// The part's own file.
    InPlace(Arc<ValueFile>),
    /// A sparse temporary copy, created for the first value. A restore reads values in eviction order, which would cost
    /// a request each.
    Copied(Option<Arc<ValueFile>>),
}

#[derive(Debug)]
pub(super) struct ValueFile {
    path: PathBuf,
    file: File,
}

impl PartValues {
    pub(super) fn in_place(path: PathBuf) -> io::Result<Self> {
        Ok(PartValues::InPlace(Arc::new(ValueFile { file: File::open(&path)?, path })))
    }

    /// Frees the bytes of the values that were just read, each from its offset in this chunk.
    pub(super) fn leave(
        &mut self,
        chunk: &[u8],
        chunk_offset: u64,
        values: &[(usize, TieredValue)],
    ) -> Result<(), Error> {
        if values.is_empty() {
            return Ok(());
        }
        let file = match self {
            PartValues::Dropped => None,
            PartValues::InPlace(file) => Some(Arc::clone(file)),
            PartValues::Copied(slot) => {
                let copy = slot.take().map_or_else(temporary_file, Ok).map_err(temporary_error)?;
                copy.file.write_all_at(chunk, chunk_offset).map_err(temporary_error)?;
                Some(Arc::clone(slot.insert(copy)))
            }
        };
        for (offset, value) in values {
            let stored = value.resident().expect("a restored value is in memory");
            let (file, offset) = (file.clone(), chunk_offset + *offset as u64);
            let (len, crc) = (stored.len(), crc32c::crc32c(&stored));
            value.set_record(Arc::new(PartValue { file, offset, len, crc }));
            value.demote();
        }
        Ok(())
    }
}

/// It has no name, so it ends with the process.
fn temporary_file() -> io::Result<Arc<ValueFile>> {
    let path = std::env::temp_dir().join(format!("raftcache-{:032x}", rand::random::<u128>()));
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    fs::remove_file(&path)?;
    Ok(Arc::new(ValueFile { path, file }))
}

fn temporary_error(error: io::Error) -> Error {
    Error::Unavailable(format!(
        "cannot write to {}: {error}; set TMPDIR to a directory with room for one shard, and run it again",
        std::env::temp_dir().display()
    ))
}

#[derive(Debug)]
struct PartValue {
    file: Option<Arc<ValueFile>>,
    offset: u64,
    len: usize,
    /// Of the verified bytes. The file's own checksums cover whole chunks.
    crc: u32,
}

impl ColdRecord for PartValue {
    fn read_blocking(&self) -> Result<Bytes, String> {
        let source = self.file.as_ref().ok_or("the part was loaded without its long values")?;
        let (mut stored, path) = (vec![0; self.len], source.path.display());
        let read = source.file.read_exact_at(&mut stored, self.offset);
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
