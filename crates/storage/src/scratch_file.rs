//! Files that are read and written at offsets, and need not survive the process.
//!
//! A real one bypasses the page cache. That cache counts in a container's memory limit, and would report a failed
//! write only after the caller has dropped its copy of the bytes.

use std::fmt::Debug;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use bytes::Bytes;

use crate::page_cache;

/// Alignment of the addresses, offsets and lengths of direct I/O.
const BLOCK_BYTES: usize = 4096;

/// All calls block. The file stays readable when its name is removed. `buffer` is working memory that the caller reuses.
pub trait ScratchFile: Send + Sync + Debug {
    /// A write starts at a multiple of this size, and is padded to one.
    fn block_bytes(&self) -> u64;

    /// Writes `parts` one after another, and returns when the device has accepted them.
    fn write_at(&self, offset: u64, parts: &[Bytes], buffer: &mut Vec<u8>) -> io::Result<()>;

    fn read_at<'a>(&self, offset: u64, len: usize, buffer: &'a mut Vec<u8>)
    -> io::Result<&'a [u8]>;
}

#[derive(Debug)]
pub(crate) struct RealScratchFile {
    file: File,
    /// False on a file system without direct I/O. Pages are then dropped after each call.
    is_direct: bool,
}

impl RealScratchFile {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)?;
        let is_direct = page_cache::bypass(&file)?;
        Ok(RealScratchFile { file, is_direct })
    }
}

/// Aligned blocks inside `buffer` with room for `len` bytes.
fn blocks(buffer: &mut Vec<u8>, len: usize) -> &mut [u8] {
    let len = len.next_multiple_of(BLOCK_BYTES);
    if buffer.len() < len + BLOCK_BYTES {
        *buffer = vec![0; len + BLOCK_BYTES];
    }
    let address = buffer.as_ptr().addr();
    &mut buffer[address.next_multiple_of(BLOCK_BYTES) - address..][..len]
}

impl ScratchFile for RealScratchFile {
    fn block_bytes(&self) -> u64 {
        BLOCK_BYTES as u64
    }

    fn write_at(&self, offset: u64, parts: &[Bytes], buffer: &mut Vec<u8>) -> io::Result<()> {
        let blocks = blocks(buffer, parts.iter().map(Bytes::len).sum());
        let mut end = 0;
        for part in parts {
            blocks[end..end + part.len()].copy_from_slice(part);
            end += part.len();
        }
        blocks[end..].fill(0);
        self.file.write_all_at(blocks, offset)?;
        if !self.is_direct {
            self.file.sync_data()?;
            page_cache::drop_pages(&self.file)?;
        }
        Ok(())
    }

    fn read_at<'a>(
        &self,
        offset: u64,
        len: usize,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<&'a [u8]> {
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let blocks = blocks(buffer, skipped + len);
        self.file.read_exact_at(blocks, offset - skipped as u64)?;
        if !self.is_direct {
            page_cache::drop_pages(&self.file)?;
        }
        Ok(&blocks[skipped..][..len])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unaligned_ranges_are_read_with_and_without_direct_io() {
        let dir = tempfile::tempdir().unwrap();
        let direct = RealScratchFile::create(&dir.path().join("file")).unwrap();
        let buffered = RealScratchFile { file: tempfile::tempfile().unwrap(), is_direct: false };
        let all: Bytes = (0..10_000_u32).map(|i| (i % 251) as u8).collect();
        for file in [direct, buffered] {
            let buffer = &mut Vec::new();
            file.write_at(4096, &[all.slice(..700), all.slice(700..)], buffer).unwrap();
            for (at, len) in [(0, 10_000), (4095, 2), (4096, 4096), (9_999, 1)] {
                assert_eq!(
                    file.read_at(4096 + at as u64, len, buffer).unwrap(),
                    &all[at..at + len]
                );
            }
            assert!(file.read_at(16_000, 1_000, buffer).is_err());
        }
    }
}
