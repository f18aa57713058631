//! The encoding of replies and answers, used for remembered replies in snapshots, responses to peers and the digest.
//! Tags are append only.

use crate::types::level::Level;
use bytes::{BufMut, Bytes, BytesMut};

use crate::types::batch_commit::{CommitVote, ShardMask};
use crate::types::commands::fields::{get_count, get_option, put_option};
use crate::types::commands::{HeldLock, StopCause};
use crate::types::limits::{ORDINARY_ENTRY_STEPS_MAX, SCAN_KEYS_MAX};
use crate::types::wire::{self, Error};
use crate::types::{
    Answer, Deadline, Found, Keys, Meta, PackedResp, Postponed, Refusal, Reply, RequestLimits,
    RoutingEpoch, SLOTS, Slot, UndoCause, Value, ValueKind, Version,
};

const WHAT: &str = "reply";

/// Upper bound of the bytes that `put_reply` appends for the reply of a request.
pub fn reply_bytes_max(reply: &Reply) -> usize {
    // A step's reply takes up to twice what `payload_bytes` counts for it.
    let steps = if let Reply::Transaction(replies) = reply { replies.len() } else { 0 };
    64 + 32 * steps + reply.payload_bytes()
}

/// Appends a reply.
pub fn put_reply(out: &mut BytesMut, reply: &Reply) {
    let tag = tag_of(reply);
    out.put_u8(tag);
    match reply {
        Reply::Set { version, .. } | Reply::Deleted { version } => {
            wire::put_varint(out, version.0);
        }
        Reply::ConditionFailed { current } => put_version(out, *current),
        Reply::NotFound | Reply::Done => {}
        Reply::Refused(refusal) => put_refusal(out, refusal),
        Reply::Swapped { version, old } => {
            wire::put_varint(out, version.0);
            put_found(out, old.as_deref());
        }
        Reply::NotSwapped { current } => put_found(out, current.as_deref()),
        Reply::DeletedWithValue(found) | Reply::ExpiresWithValue(found) => {
            put_found(out, Some(found))
        }
        Reply::Expires { version, deadline } | Reply::Locked { token: version, deadline } => {
            wire::put_varint(out, version.0);
            put_deadline(out, *deadline);
        }
        Reply::Integer { version, value } => {
            wire::put_varint(out, version.0);
            out.put_i64_le(*value);
        }
        Reply::Float { version, text } => {
            wire::put_varint(out, version.0);
            wire::put_bytes(out, text.as_bytes());
        }
        Reply::Length { version, value_bytes } => {
            wire::put_varint(out, version.0);
            wire::put_varint(out, *value_bytes);
        }
        Reply::Transaction(replies) => {
            wire::put_varint(out, replies.len() as u64);
            replies.iter().for_each(|reply| put_reply(out, reply));
        }
        Reply::Aborted { watch, current } => {
            wire::put_varint(out, u64::from(*watch));
            put_option(out, current.map(|version| version.0));
        }
        Reply::Undone { step, cause } => {
            wire::put_varint(out, u64::from(*step));
            let of_step = match cause {
                UndoCause::Refused(refusal) => Reply::Refused((**refusal).clone()),
                UndoCause::Condition { current } => Reply::ConditionFailed { current: *current },
            };
            put_reply(out, &of_step);
        }
        Reply::Read(answer) => put_answer(out, answer),
        Reply::LockHeld { token, ttl_ms } => {
            wire::put_varint(out, token.0);
            wire::put_varint(out, *ttl_ms);
        }
        Reply::NotHeld { current } => put_option(out, current.map(|version| version.0)),
        Reply::Resp(packed) => packed.encode(out),
        Reply::Vote(vote) => vote.encode(out),
        Reply::Spanning { shards, reply } => {
            wire::put_varint(out, shards.0);
            put_reply(out, reply);
        }
    }
}

/// Exhaustive on purpose: a new reply does not compile without a tag.
fn tag_of(reply: &Reply) -> u8 {
    match reply {
        Reply::Set { created: false, .. } => 1,
        Reply::Deleted { .. } => 2,
        Reply::NotFound => 3,
        Reply::ConditionFailed { current: None } => 4,
        Reply::ConditionFailed { current: Some(_) } => 5,
        Reply::Done => 6,
        Reply::Refused(Refusal::NotOwner { .. }) => 7,
        Reply::Refused(Refusal::TooLarge { .. }) => 8,
        Reply::Refused(Refusal::SessionExpired) => 9,
        Reply::Refused(Refusal::NotInteger) => 10,
        Reply::Refused(Refusal::Overflow) => 11,
        Reply::Refused(Refusal::NotFloat) => 12,
        Reply::Refused(Refusal::NotFinite) => 13,
        Reply::Refused(Refusal::ReplyTooLarge { .. }) => 14,
        Reply::Swapped { .. } => 15,
        Reply::NotSwapped { .. } => 16,
        Reply::DeletedWithValue(_) => 17,
        Reply::ExpiresWithValue(_) => 18,
        Reply::Expires { .. } => 19,
        Reply::Integer { .. } => 20,
        Reply::Float { .. } => 21,
        Reply::Length { .. } => 22,
        Reply::Transaction(_) => 23,
        Reply::Aborted { .. } => 24,
        Reply::Read(_) => 25,
        Reply::Refused(Refusal::WrongKind) => 26,
        Reply::Refused(Refusal::Locks { .. }) => 27,
        Reply::Refused(Refusal::OutdatedToken) => 28,
        Reply::Locked { .. } => 29,
        Reply::LockHeld { .. } => 30,
        Reply::NotHeld { .. } => 31,
        Reply::Refused(Refusal::TooMuchWork { .. }) => 32,
        Reply::Refused(Refusal::NoWallTime) => 33,
        Reply::Set { created: true, .. } => 34,
        Reply::Refused(Refusal::LevelTooLow { .. }) => 35,
        Reply::Resp(_) => 36,
        Reply::Refused(Refusal::ForeignKey { .. } | Refusal::Postponed(Postponed::Coordinator)) => {
            38
        }
        Reply::Refused(Refusal::Postponed(_)) => 37,
        Reply::Refused(Refusal::ScriptStopped { .. }) => 39,
        Reply::Refused(Refusal::OutOfMemory) => 40,
        Reply::Refused(Refusal::EntryFull) => 42,
        Reply::Refused(Refusal::NeedsLong) => 43,
        Reply::Refused(Refusal::SlotLocked) => 51,
        Reply::Refused(Refusal::ValuesTooLarge { .. }) => 56,
        Reply::Undone { .. } => 60,
        Reply::Refused(Refusal::RequestIdReused) => 70,
        Reply::Refused(Refusal::RequestIdsFull { .. }) => 71,
        Reply::Vote(_) => 52,
        Reply::Spanning { .. } => 53,
        Reply::Refused(Refusal::PopRepliesFull) => 41,
        Reply::Refused(Refusal::LargeRepliesFull { .. }) => 49,
        Reply::Refused(Refusal::ReadOnly { .. }) => 50,
    }
}

fn get_read_only(input: &mut Bytes) -> Result<Refusal, Error> {
    let what = "source addresses";
    let text = wire::get_bytes(input, what)?;
    let text = str::from_utf8(&text).map_err(|_| Error::Malformed { what })?;
    Ok(Refusal::ReadOnly { source_addrs: text.into() })
}

fn put_refusal(out: &mut BytesMut, refusal: &Refusal) {
    match refusal {
        Refusal::NotOwner { epoch } => wire::put_varint(out, epoch.0),
        Refusal::TooLarge { bytes, bytes_max }
        | Refusal::ReplyTooLarge { bytes, bytes_max }
        | Refusal::TooMuchWork { bytes, bytes_max } => {
            wire::put_varint(out, *bytes);
            wire::put_varint(out, *bytes_max);
        }
        Refusal::SessionExpired
        | Refusal::RequestIdReused
        | Refusal::NotInteger
        | Refusal::Overflow
        | Refusal::NotFloat
        | Refusal::NotFinite
        | Refusal::WrongKind
        | Refusal::OutdatedToken
        | Refusal::OutOfMemory
        | Refusal::EntryFull
        | Refusal::NeedsLong
        | Refusal::SlotLocked
        | Refusal::PopRepliesFull
        | Refusal::NoWallTime => {}
        Refusal::ReadOnly { source_addrs } => wire::put_bytes(out, source_addrs.as_bytes()),
        Refusal::LargeRepliesFull { bytes_max } => wire::put_varint(out, *bytes_max),
        Refusal::Locks { limit } | Refusal::RequestIdsFull { limit } => {
            wire::put_varint(out, *limit)
        }
        Refusal::Postponed(Postponed::Quota(growth)) => wire::put_varint(out, *growth),
        Refusal::Postponed(_) => wire::put_varint(out, 0),
        Refusal::ValuesTooLarge { bytes_max } => wire::put_varint(out, *bytes_max),
        Refusal::ForeignKey { slot } => wire::put_varint(out, (*slot).into()),
        Refusal::ScriptStopped { cause, limit } => {
            out.put_u8(*cause as u8);
            wire::put_varint(out, *limit);
        }
        Refusal::LevelTooLow { needed, level } => {
            wire::put_varint(out, needed.0.into());
            wire::put_varint(out, level.0.into());
        }
    }
}

/// The version of a failed condition, whose tag says whether there is one.
fn put_version(out: &mut BytesMut, version: Option<Version>) {
    if let Some(version) = version {
        wire::put_varint(out, version.0);
    }
}

/// Reads a reply. Values share the input's buffer (see `Reply::detach`).
///
/// # Errors
/// If the input is malformed, or transactions are nested.
pub fn get_reply(input: &mut Bytes) -> Result<Reply, Error> {
    let tag = wire::get_u8(input, WHAT)?;
    get_reply_of(tag, input)
}

/// Reads a reply whose tag was read.
pub fn get_reply_of(tag: u8, input: &mut Bytes) -> Result<Reply, Error> {
    match tag {
        23 => get_transaction(input),
        53 => get_spanning(input),
        _ => get_plain(tag, input),
    }
}

#[cold]
fn get_spanning(input: &mut Bytes) -> Result<Reply, Error> {
    let shards = ShardMask(wire::get_varint(input, WHAT)?);
    let reply = match wire::get_u8(input, WHAT)? {
        23 => get_transaction(input)?,
        tag => get_plain(tag, input)?,
    };
    Ok(Reply::Spanning { shards, reply: Box::new(reply) })
}

fn get_transaction(input: &mut Bytes) -> Result<Reply, Error> {
    let count = get_count(input, WHAT, RequestLimits::CEILING.steps)?;
    let mut replies = Vec::with_capacity(count.min(ORDINARY_ENTRY_STEPS_MAX));
    for _ in 0..count {
        let tag = wire::get_u8(input, WHAT)?;
        replies.push(get_plain(tag, input)?);
    }
    Ok(Reply::Transaction(replies))
}

fn get_plain(tag: u8, input: &mut Bytes) -> Result<Reply, Error> {
    let number = |input: &mut Bytes| wire::get_varint(input, WHAT);
    let version = |input: &mut Bytes| number(input).map(Version);
    Ok(match tag {
        1 => Reply::Set { version: version(input)?, created: false },
        2 => Reply::Deleted { version: version(input)? },
        3 => Reply::NotFound,
        4 => Reply::ConditionFailed { current: None },
        5 => Reply::ConditionFailed { current: Some(version(input)?) },
        6 => Reply::Done,
        15 => Reply::Swapped { version: version(input)?, old: get_found(input)?.map(Box::new) },
        16 => Reply::NotSwapped { current: get_found(input)?.map(Box::new) },
        17 => Reply::DeletedWithValue(Box::new(get_some(input)?)),
        18 => Reply::ExpiresWithValue(Box::new(get_some(input)?)),
        19 => Reply::Expires { version: version(input)?, deadline: get_deadline(input)? },
        20 => Reply::Integer {
            version: version(input)?,
            value: wire::get_u64(input, WHAT)?.cast_signed(),
        },
        21 => Reply::Float { version: version(input)?, text: wire::get_text(input, WHAT)?.into() },
        22 => Reply::Length { version: version(input)?, value_bytes: number(input)? },
        24 => Reply::Aborted {
            watch: u32::try_from(number(input)?).map_err(|_| Error::Malformed { what: WHAT })?,
            current: get_option(input, WHAT)?.map(Version),
        },
        25 => Reply::Read(Box::new(get_answer(input)?)),
        29 => Reply::Locked { token: version(input)?, deadline: get_deadline(input)? },
        30 => Reply::LockHeld { token: version(input)?, ttl_ms: number(input)? },
        31 => Reply::NotHeld { current: get_option(input, WHAT)?.map(Version) },
        34 => Reply::Set { version: version(input)?, created: true },
        36 => Reply::Resp(PackedResp::decode(input)?),
        52 => Reply::Vote(Box::new(CommitVote::decode(input)?)),
        60 => get_undone(input)?,
        tag => Reply::Refused(get_refusal(tag, input)?),
    })
}

fn get_undone(input: &mut Bytes) -> Result<Reply, Error> {
    let step = wire::get_narrow(input, WHAT)?;
    let cause = match wire::get_u8(input, WHAT)? {
        4 => UndoCause::Condition { current: None },
        5 => UndoCause::Condition { current: Some(Version(wire::get_varint(input, WHAT)?)) },
        tag => UndoCause::Refused(Box::new(get_refusal(tag, input)?)),
    };
    Ok(Reply::Undone { step, cause })
}

fn get_refusal(tag: u8, input: &mut Bytes) -> Result<Refusal, Error> {
    let number = |input: &mut Bytes| wire::get_varint(input, WHAT);
    Ok(match tag {
        7 => Refusal::NotOwner { epoch: RoutingEpoch(number(input)?) },
        8 => Refusal::TooLarge { bytes: number(input)?, bytes_max: number(input)? },
        9 => Refusal::SessionExpired,
        10 => Refusal::NotInteger,
        11 => Refusal::Overflow,
        12 => Refusal::NotFloat,
        13 => Refusal::NotFinite,
        14 => Refusal::ReplyTooLarge { bytes: number(input)?, bytes_max: number(input)? },
        26 => Refusal::WrongKind,
        27 => Refusal::Locks { limit: number(input)? },
        28 => Refusal::OutdatedToken,
        32 => Refusal::TooMuchWork { bytes: number(input)?, bytes_max: number(input)? },
        33 => Refusal::NoWallTime,
        35 => Refusal::LevelTooLow {
            needed: Level::decode(number(input)?)?,
            level: Level::decode(number(input)?)?,
        },
        37 => Refusal::Postponed(match number(input)? {
            0 => Postponed::Unspecified,
            growth => Postponed::Quota(growth),
        }),
        38 => Refusal::ForeignKey { slot: get_slot(input)?.0 },
        39 => Refusal::ScriptStopped { cause: StopCause::decode(input)?, limit: number(input)? },
        40 => Refusal::OutOfMemory,
        41 => Refusal::PopRepliesFull,
        42 => Refusal::EntryFull,
        43 => Refusal::NeedsLong,
        49 => Refusal::LargeRepliesFull { bytes_max: number(input)? },
        50 => get_read_only(input)?,
        51 => Refusal::SlotLocked,
        56 => Refusal::ValuesTooLarge { bytes_max: number(input)? },
        70 => Refusal::RequestIdReused,
        71 => Refusal::RequestIdsFull { limit: number(input)? },
        tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
    })
}

/// Reads the number of a slot.
pub fn get_slot(input: &mut Bytes) -> Result<Slot, Error> {
    get_count(input, WHAT, usize::from(SLOTS) - 1).map(|slot| Slot(slot as u16))
}

/// Appends what a read of one key found.
pub fn put_found(out: &mut BytesMut, found: Option<&Found>) {
    let Some(found) = found else { return out.put_u8(0) };
    out.put_u8(1 + found.value.kind.tag());
    wire::put_varint(out, found.version.0);
    put_option(out, found.ttl_ms);
    wire::put_bytes(out, &found.value.data);
}

/// Reads what `put_found` wrote.
pub fn get_found(input: &mut Bytes) -> Result<Option<Found>, Error> {
    let Some(kind) = get_kind(input)? else { return Ok(None) };
    let version = Version(wire::get_varint(input, WHAT)?);
    let ttl_ms = get_option(input, WHAT)?;
    let data = wire::get_bytes(input, WHAT)?;
    Ok(Some(Found { value: Value { data, kind }, version, ttl_ms }))
}

fn get_some(input: &mut Bytes) -> Result<Found, Error> {
    get_found(input)?.ok_or(Error::Malformed { what: WHAT })
}

/// The byte is 0 for `None`, else the kind's tag plus 1.
fn get_kind(input: &mut Bytes) -> Result<Option<ValueKind>, Error> {
    match wire::get_u8(input, WHAT)? {
        0 => Ok(None),
        tag => match ValueKind::from_tag(tag - 1).filter(|kind| !kind.is_compressed()) {
            Some(kind) => Ok(Some(kind)),
            None => Err(Error::Tag { what: WHAT, tag: tag.into() }),
        },
    }
}

/// Appends the answer of a read.
pub fn put_answer(out: &mut BytesMut, answer: &Answer) {
    match answer {
        Answer::Value(found) => {
            out.put_u8(1);
            put_found(out, found.as_ref());
        }
        Answer::Meta(meta) => {
            match meta.and_then(|meta| meta.frequency) {
                None => out.put_u8(2),
                Some(frequency) => out.put_slice(&[8, frequency]),
            }
            put_meta(out, meta.as_ref());
        }
        Answer::Keys(keys) => {
            out.put_u8(3);
            put_option(out, keys.next.map(u64::from));
            wire::put_varint(out, keys.keys.len() as u64);
            for (key, position) in keys.keys.iter().zip(&keys.positions) {
                out.put_u32_le(*position);
                wire::put_bytes(out, key);
            }
        }
        Answer::Size(keys) => {
            out.put_u8(4);
            wire::put_varint(out, *keys);
        }
        Answer::Locks(locks) => {
            out.put_u8(13);
            HeldLock::encode_all(locks, out);
        }
        Answer::Deferred => out.put_u8(9),
        Answer::Cold => out.put_u8(12),
        Answer::WrongKind => out.put_u8(5),
        Answer::NotOwner(epoch) => {
            out.put_u8(6);
            wire::put_varint(out, epoch.0);
        }
        Answer::Resp(packed, is_hit) => {
            out.put_u8(if *is_hit { 7 } else { 10 });
            packed.encode(out);
        }
    }
}

/// Reads what `put_answer` wrote.
pub fn get_answer(input: &mut Bytes) -> Result<Answer, Error> {
    Ok(match wire::get_u8(input, WHAT)? {
        1 => Answer::Value(get_found(input)?),
        2 => Answer::Meta(get_meta(input)?),
        3 => Answer::Keys(get_keys(input)?),
        4 => Answer::Size(wire::get_varint(input, WHAT)?),
        5 => Answer::WrongKind,
        9 => Answer::Deferred,
        12 => Answer::Cold,
        13 => Answer::Locks(HeldLock::decode_all(input)?),
        6 => Answer::NotOwner(RoutingEpoch(wire::get_varint(input, WHAT)?)),
        tag @ (7 | 10) => Answer::Resp(PackedResp::decode(input)?, tag == 7),
        8 => {
            let frequency = Some(wire::get_u8(input, WHAT)?);
            let meta = get_meta(input)?.ok_or(Error::Malformed { what: WHAT })?;
            Answer::Meta(Some(Meta { frequency, ..meta }))
        }
        tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
    })
}

/// Tag 0: never. Tag 1: log time follows. Tag 2: log time and the wall offset follow.
fn put_deadline(out: &mut BytesMut, deadline: Deadline) {
    let Some(log_ms) = deadline.log_ms() else { return out.put_u8(0) };
    let wall_offset_ms = deadline.wall_offset_ms();
    out.put_u8(if wall_offset_ms.is_some() { 2 } else { 1 });
    wire::put_varint(out, log_ms);
    if let Some(wall_offset_ms) = wall_offset_ms {
        out.put_i64_le(wall_offset_ms);
    }
}

fn get_deadline(input: &mut Bytes) -> Result<Deadline, Error> {
    let tag = wire::get_u8(input, WHAT)?;
    let log_ms = match tag {
        0 => return Ok(Deadline::NEVER),
        1 | 2 => wire::get_varint(input, WHAT)?,
        tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
    };
    let wall_offset_ms = match tag {
        2 => Some(wire::get_u64(input, WHAT)?.cast_signed()),
        _ => None,
    };
    // One deadline has one encoding.
    if log_ms == u64::MAX || wall_offset_ms == Some(i64::MIN) {
        return Err(Error::Malformed { what: WHAT });
    }
    Ok(Deadline::new(log_ms, wall_offset_ms))
}

/// Begins the metadata of a collection. No kind of value has this tag.
const COLLECTION_META: u8 = 0x80;
/// Begins the metadata of a compressed string. No kind of value has this tag.
const COMPRESSED_META: u8 = 0x81;

fn put_meta(out: &mut BytesMut, meta: Option<&Meta>) {
    let Some(meta) = meta else { return out.put_u8(0) };
    if let Some(collection) = meta.collection {
        out.put_u8(COLLECTION_META);
        out.put_slice(&collection.to_bytes());
    } else if meta.saved_bytes > 0 {
        out.put_u8(COMPRESSED_META);
        out.put_u32_le(meta.saved_bytes);
    }
    out.put_u8(1 + meta.kind.tag());
    wire::put_varint(out, meta.version.0);
    wire::put_varint(out, meta.value_bytes);
    put_option(out, meta.ttl_ms);
    put_deadline(out, meta.deadline);
}

fn get_meta(input: &mut Bytes) -> Result<Option<Meta>, Error> {
    let (mut collection, mut saved_bytes) = (None, 0);
    if let [COLLECTION_META, of, encoding, 1..=u8::MAX, ..] = input[..] {
        let known = crate::types::CollectionMeta::from_bytes([of, encoding]);
        collection = Some(known.ok_or(Error::Malformed { what: WHAT })?);
        *input = input.slice(3..);
    } else if let [COMPRESSED_META, _, _, _, _, 1..=u8::MAX, ..] = input[..] {
        *input = input.slice(1..);
        saved_bytes = wire::get_u32(input, WHAT)?;
    }
    let Some(kind) = get_kind(input)? else { return Ok(None) };
    Ok(Some(Meta {
        collection,
        saved_bytes,
        kind,
        version: Version(wire::get_varint(input, WHAT)?),
        value_bytes: wire::get_varint(input, WHAT)?,
        ttl_ms: get_option(input, WHAT)?,
        deadline: get_deadline(input)?,
        frequency: None,
    }))
}

fn get_keys(input: &mut Bytes) -> Result<Keys, Error> {
    let next = match get_option(input, WHAT)?.map(u32::try_from) {
        None => None,
        Some(Ok(next)) => Some(next),
        Some(Err(_)) => return Err(Error::Malformed { what: WHAT }),
    };
    // Keys that share the last position come together, so there may be a few more.
    let count = get_count(input, WHAT, 2 * SCAN_KEYS_MAX as usize)?;
    let places = count.min(input.len());
    let (mut keys, mut positions) = (Vec::with_capacity(places), Vec::with_capacity(places));
    for _ in 0..count {
        positions.push(wire::get_u32(input, WHAT)?);
        keys.push(wire::get_bytes(input, WHAT)?);
    }
    Ok(Keys { keys, positions, next })
}

#[cfg(test)]
mod tests;
