//! Writes zeros ahead of raft-engine's log, so that a flush overwrites blocks (docs/adr/0002).
//!
//! raft-engine preallocates its files. The first write to such a block changes the file's extents, which its flush must
//! also write. A preallocated block reads as zeros too, so recovery sees the same bytes with and without this module.

use std::io::{self, Seek, SeekFrom, Write};

use raft_engine::env::{DefaultFileSystem, FileSystem, WriteExt};

/// Zeros written at once. They delay one flush.
const AHEAD_BYTES: u64 = 256 << 10;
/// For a larger batch, writing its blocks twice costs more than it saves.
const SMALL_BYTES_MAX: usize = 32 << 10;
/// Small batches in a row before zeros are written. Commit indexes also come between large batches.
const SMALL_BATCHES_MIN: u8 = 8;

/// For appends only: it may clear the bytes after a write.
pub(crate) struct ZeroingWriter {
    /// Its position is a field, so a seek is no system call.
    file: <DefaultFileSystem as FileSystem>::Writer,
    /// No zeros go past it. raft-engine would not truncate them, and refuses them in any file but the newest.
    allocated_end: u64,
    zeroed_end: u64,
    small_batches: u8,
}

impl ZeroingWriter {
    pub(crate) fn new(file: <DefaultFileSystem as FileSystem>::Writer) -> Self {
        ZeroingWriter { file, allocated_end: 0, zeroed_end: 0, small_batches: 0 }
    }
}

impl Write for ZeroingWriter {
    fn write(&mut self, batch: &[u8]) -> io::Result<usize> {
        let is_small = batch.len() <= SMALL_BYTES_MAX;
        self.small_batches = if is_small { self.small_batches.saturating_add(1) } else { 0 };
        let start = self.file.stream_position()?;
        let end = start + batch.len() as u64;
        if self.small_batches >= SMALL_BATCHES_MIN
            && self.zeroed_end < end
            && end < self.allocated_end
        {
            // Before the batch, so that an error leaves it unwritten.
            let bytes = AHEAD_BYTES.min(self.allocated_end - end);
            self.file.seek(SeekFrom::Start(end))?;
            let zeroed = self.file.write_all(&vec![0; bytes as usize]);
            self.file.seek(SeekFrom::Start(start))?;
            zeroed?;
            self.zeroed_end = end + bytes;
        }
        self.file.write(batch)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Seek for ZeroingWriter {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.file.seek(position)
    }
}

impl WriteExt for ZeroingWriter {
    fn truncate(&mut self, offset: usize) -> io::Result<()> {
        (self.allocated_end, self.zeroed_end) = (0, 0);
        self.file.truncate(offset)
    }

    fn allocate(&mut self, offset: usize, size: usize) -> io::Result<()> {
        self.file.allocate(offset, size)?;
        self.allocated_end = (offset + size) as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_engine::env::Permission;

    use super::*;

    const ALLOCATED_BYTES: usize = 400_000;

    /// The zeros after these batches, in a file that was full of other bytes.
    fn zeros_after(batches: &[usize]) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        std::fs::write(&path, vec![0xff; ALLOCATED_BYTES]).unwrap();
        let handle = DefaultFileSystem.open(&path, Permission::ReadWrite).unwrap();
        let mut writer =
            ZeroingWriter::new(DefaultFileSystem.new_writer(Arc::new(handle)).unwrap());
        writer.allocate(0, ALLOCATED_BYTES).unwrap();
        let batches = Vec::from_iter(batches.iter().zip(1_u8..).map(|(len, n)| vec![n; *len]));
        batches.iter().for_each(|batch| writer.write_all(batch).unwrap());
        let file = std::fs::read(&path).unwrap();
        assert_eq!(file.len(), ALLOCATED_BYTES);
        let rest = file.strip_prefix(&batches.concat()[..]).expect("the batches are intact");
        rest.iter().take_while(|byte| **byte == 0).count()
    }

    #[test]
    fn zeros_precede_small_batches_within_the_allocation() {
        assert_eq!(zeros_after(&[100; 10]), AHEAD_BYTES as usize - 200);
        assert_eq!(zeros_after(&[3_000; 100]), ALLOCATED_BYTES - 300_000);
        assert_eq!(zeros_after(&[40_000, 100].repeat(9)), 0);
    }
}
