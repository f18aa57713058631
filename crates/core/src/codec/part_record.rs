//! The log entries of level 3 that carry large or long batches (docs/adr/0015-large-requests.md).
//!
//! ```text
//! entry = batch (`log_record`)
//!       | 3 | 1 | bytes                  the first part
//!       | 3 | 2 | bytes                  a further part
//!       | 3 | 3                          cancel
//!       | 3 | 4 | batch                  a long batch
//!       | 3 | 5 | checksum u64 | batch   run
//! ```
//!
//! The parts, joined, are the commands of a batch. All else is in the run entry, because the leader decides it last:
//! stamp, touches and the ages of request ids. There a tick stands in for each command.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::log_record::{check_batch_format, decode_batch, encode_batch};
use crate::testing::tiny;
use crate::types::limits::{APPEND_BYTES_MAX, BATCH_BYTES_MAX, BATCH_WRITES_MAX};
pub use crate::types::shard_entry::ShardEntry;
use crate::types::wire::{Error, check_format, finish, get_u8, get_u64};
use crate::types::{Command, Write};

/// Follows the format of a plain batch.
const FORMAT: u8 = 3;

const FIRST_PART: u8 = 1;
const NEXT_PART: u8 = 2;
const CANCEL: u8 = 3;
const LONG: u8 = 4;
const RUN: u8 = 5;

/// Bytes of commands in one part.
pub fn part_bytes() -> usize {
    tiny::or(BATCH_BYTES_MAX, 128)
}

/// Whether writes of this size, by `write_bytes` and `positions`, are too large for one entry.
#[inline]
pub fn needs_parts(bytes: usize, positions: usize) -> bool {
    bytes > tiny::or(APPEND_BYTES_MAX, 200) || positions > BATCH_WRITES_MAX
}

impl ShardEntry {
    /// # Panics
    /// Panics as `encode_batch` does.
    pub fn encode(&self) -> Bytes {
        let (tag, checksum, body) = match self {
            ShardEntry::Batch(batch) => return encode_batch(batch),
            ShardEntry::Part { is_first: true, bytes } => (FIRST_PART, None, bytes.clone()),
            ShardEntry::Part { is_first: false, bytes } => (NEXT_PART, None, bytes.clone()),
            ShardEntry::Cancel => (CANCEL, None, Bytes::new()),
            ShardEntry::Long(batch) => (LONG, None, encode_batch(batch)),
            ShardEntry::Run { checksum, head } => (RUN, Some(*checksum), encode_batch(head)),
        };
        let mut out = BytesMut::with_capacity(2 + 8 + body.len());
        out.put_slice(&[FORMAT, tag]);
        if let Some(checksum) = checksum {
            out.put_u64_le(checksum);
        }
        out.put_slice(&body);
        out.freeze()
    }

    /// # Errors
    /// If the input is malformed, or a count or length exceeds its limit.
    #[inline]
    pub fn decode(mut bytes: Bytes) -> Result<Self, Error> {
        const WHAT: &str = "entry of a shard";
        if bytes.first() != Some(&FORMAT) {
            return decode_batch(bytes).map(ShardEntry::Batch);
        }
        bytes.advance(1);
        match get_u8(&mut bytes, WHAT)? {
            FIRST_PART => Ok(ShardEntry::Part { is_first: true, bytes }),
            NEXT_PART => Ok(ShardEntry::Part { is_first: false, bytes }),
            CANCEL => finish(&bytes, WHAT).map(|()| ShardEntry::Cancel),
            LONG => decode_batch(bytes).map(ShardEntry::Long),
            RUN => {
                let checksum = get_u64(&mut bytes, WHAT)?;
                Ok(ShardEntry::Run { checksum, head: decode_batch(bytes)? })
            }
            tag => Err(Error::Tag { what: WHAT, tag: tag.into() }),
        }
    }
}

/// Whether applying this encoded entry may take long.
#[inline]
pub fn is_long(payload: &[u8]) -> bool {
    matches!(payload, [FORMAT, LONG | RUN, ..])
}

/// Checks only the format of an encoded entry.
///
/// # Errors
/// If the entry is empty, or this build does not read its format.
pub fn check_entry_format(payload: &[u8]) -> Result<(), Error> {
    match payload {
        [format @ FORMAT..=u8::MAX, ..] => check_format("batch", *format, FORMAT..=FORMAT),
        _ => check_batch_format(payload),
    }
}

/// The bytes that the parts of these writes carry.
///
/// # Panics
/// Panics as `Command::encode` does.
pub fn encode_commands(writes: &[Write]) -> Bytes {
    let commands = || writes.iter().map(|write| &write.command);
    let mut out = BytesMut::with_capacity(commands().map(Command::encoded_bytes).sum());
    commands().for_each(|command| command.encode(&mut out));
    out.freeze()
}
