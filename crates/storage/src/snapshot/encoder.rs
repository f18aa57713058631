//! Turns chunks into the bytes of a snapshot file, for a disk or an upload.

use std::{fmt, io};

use bytes::Bytes;
use raftcache_core::types::LogKey;
use xxhash_rust::xxh3::Xxh3;

use crate::snapshot::files::Error;
use crate::snapshot::format::{self, End, Kind};

/// Appends bytes to the file.
type Append<'a> = &'a mut dyn FnMut(&[u8]) -> io::Result<()>;

/// After an error the file is useless.
pub struct SnapshotEncoder {
    key: LogKey,
    offset: u64,
    chain: u32,
    chunks: u64,
    bytes: u64,
    hash: Box<Xxh3>,
}

impl SnapshotEncoder {
    pub fn new(key: LogKey) -> Self {
        SnapshotEncoder { key, offset: 0, chain: 0, chunks: 0, bytes: 0, hash: Box::default() }
    }

    /// Bytes of the frames so far.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn header(&mut self, name: &str, append: Append<'_>) -> Result<(), Error> {
        assert_eq!(self.offset, 0, "the header comes first");
        self.chain = self.frame(Kind::Header, 0, &format::encode_header(self.key, name), append)?;
        Ok(())
    }

    pub fn chunk(&mut self, chunk: &[u8], append: Append<'_>) -> Result<(), Error> {
        self.chain = self.frame(Kind::Chunk, self.chain, chunk, append)?;
        self.chunks += 1;
        self.bytes += chunk.len() as u64;
        self.hash.update(chunk);
        Ok(())
    }

    /// Writes the end frame and the trailer.
    pub fn end(&mut self, meta: Bytes, append: Append<'_>) -> Result<(), Error> {
        let SnapshotEncoder { key, offset, chain, chunks, bytes, .. } = *self;
        let end = End { meta, chunks, bytes, chain, hash: self.hash.digest() };
        self.frame(Kind::End, format::end_seed(key), &format::encode_end(&end), append)?;
        Ok(append(&format::encode_trailer(offset))?)
    }

    fn frame(
        &mut self,
        kind: Kind,
        before: u32,
        payload: &[u8],
        append: Append<'_>,
    ) -> Result<u32, Error> {
        let (bytes, bytes_max) = (payload.len(), format::PAYLOAD_BYTES_MAX);
        if bytes > bytes_max {
            return Err(Error::TooLarge { bytes, bytes_max });
        }
        let (head, crc) = format::frame_head(kind, before, payload);
        append(&head)?;
        append(payload)?;
        self.offset += (head.len() + payload.len()) as u64;
        Ok(crc)
    }
}

impl fmt::Debug for SnapshotEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnapshotEncoder").field("key", &self.key).finish_non_exhaustive()
    }
}
