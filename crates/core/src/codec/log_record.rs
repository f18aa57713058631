//! The log format: a `Batch` as bytes, and the writes of a batch alone for forwarding between nodes.
//!
//! ```text
//! batch   = format u8 | stamp varint | clock | touches (count varint, u32 each) | writes
//! clock   = flags u8 (1: the wall is unknown, 2: an offset, 4: counted) | [offset i64] | [counted varint]
//! writes  = count varint | write*
//! write   = flags u8 (1: has a request id; with it 2: of a caller, 4: of a part, 8: sent before, 16: a fingerprint)
//!           | [session u128 | sequence varint | [part varint] | [age varint] | [fingerprint u32]] | command
//! command = tag u8 | fields (`types::commands`)
//! ```
//!
//! Little-endian. Tags are append only: every log entry ever written must stay readable. Decoding copies nothing: keys
//! and values are slices of the input.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::types::commands::fields::get_count;
use crate::types::idempotency::get_fingerprint;
use crate::types::limits::{BATCH_WRITES_MAX, TOUCHES_PENDING_MAX};
use crate::types::wire::{
    Error, check_format, finish, get_u8, get_u32, get_u64, get_varint, put_varint,
};
use crate::types::{
    Batch, ClockUpdate, Command, Fingerprint, IdempotencyKey, Origin, RequestId, Write, positions,
};

/// First byte of an encoded batch.
const BATCH_FORMAT: u8 = 2;
/// First byte of encoded writes.
const WRITES_FORMAT: u8 = 1;

const CLOCK_OFFSET_UNKNOWN: u8 = 1;
const CLOCK_OFFSET: u8 = 2;
const CLOCK_COUNTED: u8 = 4;
const CLOCK: u8 = CLOCK_OFFSET_UNKNOWN | CLOCK_OFFSET | CLOCK_COUNTED;

const FLAG_REQUEST_ID: u8 = 1;
const FLAG_CALLER: u8 = 2;
const FLAG_PART: u8 = 4;
const FLAG_SENT_BEFORE: u8 = 8;
/// From level 6 on, and only with `FLAG_CALLER`.
const FLAG_FINGERPRINT: u8 = 16;
const FLAGS: u8 = FLAG_REQUEST_ID | FLAG_CALLER | FLAG_PART | FLAG_SENT_BEFORE | FLAG_FINGERPRINT;

/// Most bytes of a write besides its command: flags, request id, part and age.
const WRITE_OVERHEAD_BYTES: usize = 1 + 16 + 10 + 3 + 10;

/// Upper bound of the encoded size of a write, to bound batches by bytes.
pub fn write_bytes(write: &Write) -> usize {
    let fingerprint = write.request_id.and_then(|id| id.fingerprint);
    WRITE_OVERHEAD_BYTES
        + fingerprint.map_or(0, |_| size_of::<Fingerprint>())
        + write.command.encoded_bytes()
}

fn writes_bytes(writes: &[Write]) -> usize {
    writes.iter().map(write_bytes).sum()
}

/// Encodes a batch.
///
/// # Panics
/// If it has more than `BATCH_WRITES_MAX` writes (steps counted) or `TOUCHES_PENDING_MAX` touches, or
/// a command is past a limit: it could be logged and never read again.
pub fn encode_batch(batch: &Batch) -> Bytes {
    assert!(batch.touches.len() <= TOUCHES_PENDING_MAX, "touches of a batch are bounded");
    assert!(positions(&batch.writes) <= BATCH_WRITES_MAX, "writes of a batch are bounded");
    let len = 48 + 4 * batch.touches.len() + writes_bytes(&batch.writes);
    let mut out = BytesMut::with_capacity(len);
    out.put_u8(BATCH_FORMAT);
    put_varint(&mut out, batch.stamp_ms);
    put_clock(&mut out, &batch.clock);
    put_varint(&mut out, batch.touches.len() as u64);
    for touch in &batch.touches {
        out.put_u32_le(*touch);
    }
    put_writes(&mut out, &batch.writes);
    out.freeze()
}

/// Decodes what `encode_batch` wrote.
///
/// # Errors
/// If the input is malformed, or a count or length exceeds its limit.
pub fn decode_batch(mut bytes: Bytes) -> Result<Batch, Error> {
    let input = &mut bytes;
    check_batch_format(input)?;
    input.advance(1);
    let stamp_ms = get_varint(input, "stamp")?;
    let clock = get_clock(input)?;
    let count = get_count(input, "touches", TOUCHES_PENDING_MAX)?;
    let mut touches = Vec::with_capacity(count.min(input.remaining() / 4));
    for _ in 0..count {
        touches.push(get_u32(input, "touch")?);
    }
    let writes = get_writes(input)?;
    if positions(&writes) > BATCH_WRITES_MAX {
        return Err(Error::Malformed { what: "writes" });
    }
    finish(input, "batch")?;
    Ok(Batch { stamp_ms, clock, touches, writes })
}

pub fn put_clock(out: &mut BytesMut, clock: &ClockUpdate) {
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.put_u8(
        flag(clock.wall_offset_unknown, CLOCK_OFFSET_UNKNOWN)
            | flag(clock.wall_offset_ms.is_some(), CLOCK_OFFSET)
            | flag(clock.counted_ms.is_some(), CLOCK_COUNTED),
    );
    if let Some(wall_offset_ms) = clock.wall_offset_ms {
        out.put_i64_le(wall_offset_ms);
    }
    if let Some(counted_ms) = clock.counted_ms {
        put_varint(out, counted_ms);
    }
}

pub fn get_clock(input: &mut Bytes) -> Result<ClockUpdate, Error> {
    let flags = get_u8(input, "clock")?;
    if flags & !CLOCK != 0 {
        return Err(Error::Tag { what: "clock", tag: flags.into() });
    }
    let wall_offset_ms = match flags & CLOCK_OFFSET {
        0 => None,
        _ => Some(get_u64(input, "clock offset")?.cast_signed()),
    };
    let counted_ms = match flags & CLOCK_COUNTED {
        0 => None,
        _ => Some(get_varint(input, "counted log time")?),
    };
    Ok(ClockUpdate {
        wall_offset_unknown: flags & CLOCK_OFFSET_UNKNOWN != 0,
        wall_offset_ms,
        counted_ms,
    })
}

/// Encodes writes alone.
///
/// # Panics
/// Panics as `encode_batch` does, but steps do not count: the leader logs a large transaction in parts.
pub fn encode_writes(writes: &[Write]) -> Bytes {
    let mut out = BytesMut::with_capacity(16 + writes_bytes(writes));
    out.put_u8(WRITES_FORMAT);
    put_writes(&mut out, writes);
    out.freeze()
}

/// Decodes what `encode_writes` wrote.
///
/// # Errors
/// If the input is malformed, or a count or length exceeds its limit.
pub fn decode_writes(mut bytes: Bytes) -> Result<Vec<Write>, Error> {
    check_format(
        "list of writes",
        get_u8(&mut bytes, "log format")?,
        WRITES_FORMAT..=WRITES_FORMAT,
    )?;
    let writes = get_writes(&mut bytes)?;
    finish(&bytes, "writes")?;
    Ok(writes)
}

/// Checks only the format of an encoded batch.
///
/// # Errors
/// If the batch is empty, or this build does not read its format.
pub fn check_batch_format(batch: &[u8]) -> Result<(), Error> {
    let format = batch.first().ok_or(Error::Short { what: "batch" })?;
    check_format("batch", *format, BATCH_FORMAT..=BATCH_FORMAT)
}

fn put_writes(out: &mut BytesMut, writes: &[Write]) {
    assert!(writes.len() <= BATCH_WRITES_MAX, "a list of writes is bounded");
    put_varint(out, writes.len() as u64);
    for write in writes {
        put_write(out, write);
    }
}

fn get_writes(input: &mut Bytes) -> Result<Vec<Write>, Error> {
    let count = get_count(input, "writes", BATCH_WRITES_MAX)?;
    // A write takes two bytes at least.
    let mut writes = Vec::with_capacity(count.min(input.remaining() / 2));
    for _ in 0..count {
        writes.push(get_write(input)?);
    }
    Ok(writes)
}

fn put_write(out: &mut BytesMut, write: &Write) {
    match &write.request_id {
        None => out.put_u8(0),
        Some(idempotency_key) => put_idempotency_key(out, idempotency_key),
    }
    write.command.encode(out);
}

fn put_idempotency_key(out: &mut BytesMut, idempotency_key: &IdempotencyKey) {
    let mut flags = FLAG_REQUEST_ID;
    if idempotency_key.origin == Origin::Caller {
        flags |= FLAG_CALLER;
    }
    if idempotency_key.part != 0 {
        flags |= FLAG_PART;
    }
    if idempotency_key.age_ms_max.is_some() {
        flags |= FLAG_SENT_BEFORE;
    }
    if idempotency_key.fingerprint.is_some() {
        flags |= FLAG_FINGERPRINT;
    }
    out.put_u8(flags);
    out.put_u128_le(idempotency_key.id.session);
    put_varint(out, idempotency_key.id.sequence);
    if idempotency_key.part != 0 {
        put_varint(out, idempotency_key.part.into());
    }
    if let Some(age_ms) = idempotency_key.age_ms_max {
        put_varint(out, age_ms);
    }
    if let Some(fingerprint) = idempotency_key.fingerprint {
        out.put_u32_le(fingerprint.get());
    }
}

fn get_write(input: &mut Bytes) -> Result<Write, Error> {
    let request_id = match get_u8(input, "write flags")? {
        0 => None,
        flags if flags & FLAG_REQUEST_ID == 0 || flags & !FLAGS != 0 => {
            return Err(Error::Tag { what: "write flags", tag: u64::from(flags) });
        }
        flags => Some(get_idempotency_key(flags, input)?),
    };
    Ok(Write { request_id, command: Command::decode(input)? })
}

fn get_idempotency_key(flags: u8, input: &mut Bytes) -> Result<IdempotencyKey, Error> {
    if input.remaining() < 16 {
        return Err(Error::Short { what: "session" });
    }
    let session = input.get_u128_le();
    let id = RequestId { session, sequence: get_varint(input, "sequence")? };
    let part = match flags & FLAG_PART {
        0 => 0,
        // Part 0 is encoded by the absence of the flag: a write has exactly one encoding.
        _ => match u16::try_from(get_varint(input, "part")?) {
            Ok(part) if part != 0 => part,
            _ => return Err(Error::Malformed { what: "part" }),
        },
    };
    let age_ms_max = match flags & FLAG_SENT_BEFORE {
        0 => None,
        _ => Some(get_varint(input, "age")?),
    };
    let origin = if flags & FLAG_CALLER == 0 { Origin::Node } else { Origin::Caller };
    let fingerprint = match (flags & FLAG_FINGERPRINT, origin) {
        (0, _) => None,
        (_, Origin::Caller) => Some(get_fingerprint(input)?),
        (_, Origin::Node) => return Err(Error::Tag { what: "write flags", tag: flags.into() }),
    };
    Ok(IdempotencyKey { id, part, origin, age_ms_max, fingerprint })
}

#[cfg(test)]
mod tests;
