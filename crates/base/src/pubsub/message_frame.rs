//! The payload of `FrameKind::Publish`, and its answer.
//!
//! ```text
//! frame    run u64 | sequence u64 | message ...
//! message  flags u8 | retry id u128, if flagged | channel | payload
//! answer   for each message, its receivers as a varint
//! ```

use bytes::{BufMut as _, Bytes};
use raftcache_core::redis::pubsub::ChannelMessage;
use raftcache_core::types::RequestLimits;
use raftcache_core::types::limits::CHANNEL_BYTES_MAX;
use raftcache_core::types::wire::{
    self, get_bytes, get_u8, get_u64, get_varint, put_bytes, put_varint,
};

const WHAT: &str = "published messages";
const SHARDED: u8 = 1;
const HAS_RETRY_ID: u8 = 2;

/// A frame's place among those of its sender.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FrameNumber {
    /// Drawn at each start of the sender.
    pub(super) run: u64,
    pub(super) sequence: u64,
}

pub(super) fn encode_messages(messages: &[ChannelMessage]) -> Bytes {
    let mut out = Vec::with_capacity(messages.iter().map(ChannelMessage::bytes).sum());
    for ChannelMessage { is_sharded, channel, payload, retry_id } in messages {
        out.put_u8(u8::from(*is_sharded) * SHARDED + u8::from(retry_id.is_some()) * HAS_RETRY_ID);
        if let Some(id) = retry_id {
            out.put_u128_le(*id);
        }
        put_bytes(&mut out, channel);
        put_bytes(&mut out, payload);
    }
    out.into_boxed_slice().into()
}

/// Joins results of `encode_messages`.
pub(super) fn encode_frame<'a>(
    number: FrameNumber,
    parts: impl Iterator<Item = &'a Bytes>,
) -> Bytes {
    let mut out = [number.run.to_le_bytes(), number.sequence.to_le_bytes()].concat();
    parts.for_each(|part| out.put_slice(part));
    out.into()
}

pub(super) fn decode_frame(
    mut frame: Bytes,
) -> Result<(FrameNumber, Vec<ChannelMessage>), wire::Error> {
    let (input, mut messages) = (&mut frame, Vec::new());
    let number = FrameNumber { run: get_u64(input, WHAT)?, sequence: get_u64(input, WHAT)? };
    while !input.is_empty() {
        let flags = get_u8(input, WHAT)?;
        let retry_id = match flags & HAS_RETRY_ID {
            0 => None,
            _ => Some(u128::from(get_u64(input, WHAT)?) | u128::from(get_u64(input, WHAT)?) << 64),
        };
        let (channel, payload) = (get_bytes(input, WHAT)?, get_bytes(input, WHAT)?);
        if flags > SHARDED + HAS_RETRY_ID
            || channel.len() > CHANNEL_BYTES_MAX
            || payload.len() > RequestLimits::CEILING.value_bytes
        {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        messages.push(ChannelMessage {
            is_sharded: flags & SHARDED != 0,
            channel,
            payload,
            retry_id,
        });
    }
    Ok((number, messages))
}

pub(super) fn encode_counts(counts: &[u64]) -> Bytes {
    let mut out = Vec::with_capacity(counts.len());
    counts.iter().for_each(|count| put_varint(&mut out, *count));
    out.into()
}

/// Reads the counts of the next `messages` messages.
pub(super) fn decode_counts(answer: &mut Bytes, messages: usize) -> Result<Vec<u64>, wire::Error> {
    (0..messages).map(|_| get_varint(answer, WHAT)).collect()
}
