//! The messages of `AdminService.BackupLog`. Backups store them unchanged, so this is a format: append only.
//!
//! ```text
//! chunk = 1 | first index varint | entry...   or   2 | index varint | snapshot chunk   or   3
//! entry = 0 | length varint | payload         or   1 (a term starts)                   or   2 (members change)
//! ```

use bytes::{BufMut as _, Bytes, BytesMut};
use raftcache_core::types::wire::{self, get_bytes, get_u8, get_varint, put_bytes, put_varint};

const WHAT: &str = "log chunk";

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogChunk {
    /// Applied entries. An idle replica sends none, to show that it runs.
    Entries { first_index: u64, entries: Vec<LoggedEntry> },
    /// A chunk of the snapshot at `index`.
    Snapshot { index: u64, chunk: Bytes },
    /// The replica no longer has the next entry. The stream ends.
    Purged,
}

/// A log entry, as far as the state machine sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LoggedEntry {
    Payload(Bytes),
    TermStart,
    Membership,
}

impl LogChunk {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            LogChunk::Entries { first_index, entries } => {
                out.put_u8(1);
                put_varint(&mut out, *first_index);
                for entry in entries {
                    match entry {
                        LoggedEntry::Payload(payload) => {
                            out.put_u8(0);
                            put_bytes(&mut out, payload);
                        }
                        LoggedEntry::TermStart => out.put_u8(1),
                        LoggedEntry::Membership => out.put_u8(2),
                    }
                }
            }
            LogChunk::Snapshot { index, chunk } => {
                out.put_u8(2);
                put_varint(&mut out, *index);
                out.put_slice(chunk);
            }
            LogChunk::Purged => out.put_u8(3),
        }
        out.freeze()
    }

    /// # Errors
    /// If the bytes are no chunk.
    pub fn decode(mut bytes: Bytes) -> Result<Self, wire::Error> {
        let input = &mut bytes;
        let unknown = |tag: u8| wire::Error::Tag { what: WHAT, tag: tag.into() };
        match get_u8(input, WHAT)? {
            1 => {
                let (first_index, mut entries) = (get_varint(input, WHAT)?, Vec::new());
                while !input.is_empty() {
                    entries.push(match get_u8(input, WHAT)? {
                        0 => LoggedEntry::Payload(get_bytes(input, WHAT)?),
                        1 => LoggedEntry::TermStart,
                        2 => LoggedEntry::Membership,
                        tag => return Err(unknown(tag)),
                    });
                }
                Ok(LogChunk::Entries { first_index, entries })
            }
            2 => Ok(LogChunk::Snapshot { index: get_varint(input, WHAT)?, chunk: bytes }),
            3 => wire::finish(input, WHAT).map(|()| LogChunk::Purged),
            tag => Err(unknown(tag)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_keep_their_bytes() {
        let entries = vec![
            LoggedEntry::TermStart,
            LoggedEntry::Payload("ab".into()),
            LoggedEntry::Membership,
        ];
        for (chunk, golden) in [
            (LogChunk::Entries { first_index: 7, entries }, &b"\x01\x07\x01\x00\x02ab\x02"[..]),
            (LogChunk::Snapshot { index: 9, chunk: "s".into() }, b"\x02\x09s"),
            (LogChunk::Purged, b"\x03"),
        ] {
            assert_eq!(chunk.encode(), golden);
            assert_eq!(LogChunk::decode(golden.into()), Ok(chunk));
        }
    }
}
