//! The parts of the one large batch that a shard assembles (`codec::part_record`). They are replicated state, so the
//! log can be compacted between them.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::digest::fold;
use crate::types::RequestLimits;
use crate::types::wire::{Error, get_bytes, get_varint, put_bytes, put_varint};

/// Tag of a part among the records of a snapshot.
pub(super) const RECORD_PART: u8 = 40;

/// A script's writes, its reply, and their framing.
const ASSEMBLED_BYTES_MAX: usize = 3 * RequestLimits::CEILING.request_bytes;

/// The checksum of the parts so far, and one more. That of no parts is 0.
pub fn checksum_with(checksum: u64, part: &[u8]) -> u64 {
    fold(&[checksum, xxh3_64(part)])
}

/// A part, and the index of its log entry.
#[derive(Clone, Debug)]
pub struct LoggedPart {
    pub(super) index: u64,
    pub(super) bytes: Bytes,
}

impl LoggedPart {
    pub(super) fn to_record(&self) -> Bytes {
        let mut out = BytesMut::from(&[RECORD_PART][..]);
        put_varint(&mut out, self.index);
        put_bytes(&mut out, &self.bytes);
        out.freeze()
    }

    /// Reads a record after its tag.
    pub(super) fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(LoggedPart { index: get_varint(input, "part")?, bytes: get_bytes(input, "part")? })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Assembly {
    /// In log order.
    parts: VecDeque<LoggedPart>,
    /// Invariant: at most `ASSEMBLED_BYTES_MAX`.
    bytes: usize,
    checksum: u64,
    digest: u64,
}

impl Assembly {
    /// A part beyond the bound is left out, so the checksum will not match.
    pub(super) fn push(&mut self, part: LoggedPart) {
        if part.bytes.len() <= ASSEMBLED_BYTES_MAX - self.bytes {
            self.bytes += part.bytes.len();
            self.checksum = checksum_with(self.checksum, &part.bytes);
            self.digest = fold(&[self.digest, self.checksum, part.index]);
            self.parts.push_back(part);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn starts_with(&self, prefix: &[u8]) -> bool {
        self.parts.front().is_some_and(|first| first.bytes.starts_with(prefix))
    }

    /// 0 without parts.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn export(&self) -> VecDeque<LoggedPart> {
        self.parts.clone()
    }

    /// Whether all log entries between these two are parts.
    pub(super) fn fills(&self, after_index: u64, index: u64) -> bool {
        let between = self.parts.iter().rev().take_while(|part| part.index > after_index).count();
        index.checked_sub(between as u64 + 1) == Some(after_index)
    }

    /// Joins the parts if they have this checksum. Each is freed once it is copied; only their indexes stay.
    pub(super) fn take_joined(&mut self, checksum: u64) -> Option<Bytes> {
        if self.parts.is_empty() || self.checksum != checksum {
            return None;
        }
        let mut joined = BytesMut::with_capacity(self.bytes);
        for part in &mut self.parts {
            joined.put(std::mem::take(&mut part.bytes));
        }
        Some(joined.freeze())
    }
}
