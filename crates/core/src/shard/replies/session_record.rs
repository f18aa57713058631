//! Sessions in a snapshot. Append only.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::large_reply::LargeReply;
use super::session::{LISTED_SLOTS_MAX, RememberedReply, Retention, Session, Slots, StoredSlots};
use super::stored_reply::StoredReply;
use crate::types::commands::fields::{get_option, put_option};
use crate::types::limits::{MIGRATION_PART_BYTES, SESSION_REPLIES_MAX};
use crate::types::reply::reply_record::{get_reply_of, put_reply};
use crate::types::wire::{Error, get_bytes, get_u8, get_varint, put_bytes, put_varint};
use crate::types::{Origin, Refusal, Reply, RoutingEpoch, SLOTS, Slot, SlotSet};

/// Flags in the first byte of a session. Level 1 has only the first.
const OF_CALLER: u8 = 1;
/// The version of each reply with values is followed by its pin.
const HAS_PINS: u8 = 4;
/// Only the id and a fragment follow.
const IS_FRAGMENT: u8 = 8;
/// From level 3 on, in place of the tag of a reply: the version of a pop, then its reply.
const POP_VERSION: u8 = 200;
/// From level 3 on, in the same place: the head of a `LargeReply`.
const LARGE_REPLY: u8 = 201;
/// From level 3 on, in place of the number of slots: their bitmap follows.
const SLOT_BITMAP: u64 = SLOTS as u64;

/// Cuts the record of a migrating session into fragments, if its replies are too large for one part.
pub fn split_session(origin: Origin, id: u128, session: Session) -> Vec<Session> {
    if session.weight() <= MIGRATION_PART_BYTES {
        return vec![session];
    }
    fragments(origin, id, &session)
}

/// Cuts the record of a session into fragments.
pub fn fragments(origin: Origin, id: u128, session: &Session) -> Vec<Session> {
    let mut record = BytesMut::new();
    put_session(&mut record, origin, id, session);
    record.chunks(MIGRATION_PART_BYTES).map(of_fragment).collect()
}

fn of_fragment(fragment: &[u8]) -> Session {
    let mut session = Session::default();
    session.fragment = Bytes::copy_from_slice(fragment);
    session
}

/// The sessions that the fragments among `parts` were cut from.
///
/// # Errors
/// If the fragments are malformed.
pub fn join_fragments(
    parts: &[(Origin, u128, Session)],
) -> Result<Vec<(Origin, u128, Session)>, Error> {
    let fragments = Vec::from_iter(parts.iter().map(|(.., part)| &part.fragment[..]));
    let (mut records, mut sessions) = (Bytes::from(fragments.concat()), Vec::new());
    while !records.is_empty() {
        sessions.push(get_session(&mut records)?);
    }
    Ok(sessions)
}

/// Appends a session.
pub fn put_session(out: &mut BytesMut, origin: Origin, id: u128, session: &Session) {
    let (has_pins, is_fragment) = (session.pinned_bytes() > 0, !session.fragment.is_empty());
    let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    out.put_u8(
        flag(origin == Origin::Caller, OF_CALLER)
            | flag(has_pins, HAS_PINS)
            | flag(is_fragment, IS_FRAGMENT),
    );
    out.put_u128_le(id);
    if is_fragment {
        return put_bytes(out, &session.fragment);
    }
    put_varint(out, session.used_version);
    put_varint(out, session.used_age_ms);
    put_varint(out, session.forgotten_below);
    put_varint(out, session.forgotten_ms);
    put_varint(out, session.replies().len() as u64);
    for remembered in session.replies() {
        put_varint(out, remembered.sequence);
        put_varint(out, remembered.part.into());
        put_slots(out, &remembered.slots);
        put_stored(out, &remembered.reply);
        if let Some(retention) = session.retention(remembered.name()) {
            put_varint(out, retention.version);
            if has_pins {
                put_option(out, retention.pinned_until_ms);
            }
        }
    }
}

/// Reads a session.
///
/// # Errors
/// If the bytes are malformed.
pub fn get_session(input: &mut Bytes) -> Result<(Origin, u128, Session), Error> {
    let flags = get_u8(input, "session asker")?;
    if !matches!(flags & !OF_CALLER, 0 | HAS_PINS | IS_FRAGMENT) {
        return Err(Error::Tag { what: "session asker", tag: flags.into() });
    }
    let origin = if flags & OF_CALLER == 0 { Origin::Node } else { Origin::Caller };
    if input.remaining() < 16 {
        return Err(Error::Short { what: "session id" });
    }
    let id = input.get_u128_le();
    if flags & IS_FRAGMENT != 0 {
        return Ok((origin, id, of_fragment(&get_bytes(input, "session fragment")?)));
    }
    let mut session = Session::default();
    session.used_version = get_varint(input, "session use")?;
    session.used_age_ms = get_varint(input, "session age")?;
    session.forgotten_below = get_varint(input, "session window")?;
    session.forgotten_ms = get_varint(input, "session beginning")?;
    let what = "session replies";
    let count = get_varint(input, what)?;
    if count > SESSION_REPLIES_MAX as u64 {
        return Err(Error::Malformed { what });
    }
    for _ in 0..count {
        let sequence = get_varint(input, "session sequence")?;
        let part = u16::try_from(get_varint(input, "session part")?);
        let part = part.map_err(|_| Error::Malformed { what })?;
        let slots = get_slots(input)?.into();
        let reply = get_stored(input)?;
        let retention = match reply.weight() {
            0 => None,
            _ => Some(Retention {
                version: get_varint(input, "session reply version")?,
                pinned_until_ms: if flags & HAS_PINS == 0 {
                    None
                } else {
                    get_option(input, what)?
                },
            }),
        };
        if !session.import(RememberedReply { sequence, part, slots, reply }, retention) {
            return Err(Error::Malformed { what });
        }
    }
    Ok((origin, id, session))
}

fn put_slots(out: &mut BytesMut, slots: &StoredSlots) {
    match slots {
        StoredSlots::Listed(slots) => {
            put_varint(out, slots.as_slice().len() as u64);
            slots.as_slice().iter().for_each(|slot| out.put_u16_le(slot.0));
        }
        StoredSlots::Bitmap(set) => {
            put_varint(out, SLOT_BITMAP);
            put_bytes(out, &set.to_bytes());
        }
    }
}

fn get_slots(input: &mut Bytes) -> Result<Slots, Error> {
    let what = "session slots";
    let count = get_varint(input, what)?;
    if count == SLOT_BITMAP {
        return Ok(Slots::from_slots(SlotSet::from_bytes(&get_bytes(input, what)?)?.iter()));
    }
    if count > LISTED_SLOTS_MAX as u64 || input.remaining() < 2 * count as usize {
        return Err(Error::Malformed { what });
    }
    let slots: Vec<Slot> = (0..count).map(|_| Slot(input.get_u16_le())).collect();
    let ascending = slots.windows(2).all(|pair| pair[0] < pair[1]);
    if !ascending || slots.last().is_some_and(|last| last.0 >= SLOTS) {
        return Err(Error::Malformed { what });
    }
    Ok(Slots::from_slots(slots.into_iter()))
}

/// Encodes a remembered reply as `reply_record` does, except for two refusals whose tags are swapped in this format.
fn put_remembered(out: &mut BytesMut, reply: &Reply) {
    match reply {
        Reply::Refused(Refusal::TooLarge { bytes, bytes_max }) => {
            out.put_u8(7);
            put_varint(out, *bytes);
            put_varint(out, *bytes_max);
        }
        Reply::Refused(Refusal::NotOwner { epoch }) => {
            out.put_u8(8);
            put_varint(out, epoch.0);
        }
        other => put_reply(out, other),
    }
}

fn put_stored(out: &mut BytesMut, stored: &StoredReply) {
    if let Some(large) = stored.large() {
        out.put_u8(LARGE_REPLY);
        return large.encode_head(out);
    }
    if let Some(version) = stored.pop_version() {
        out.put_u8(POP_VERSION);
        put_varint(out, version);
    }
    put_remembered(out, &stored.to_reply());
}

fn get_stored(input: &mut Bytes) -> Result<StoredReply, Error> {
    if input.first() == Some(&LARGE_REPLY) {
        input.advance(1);
        return Ok(StoredReply::Large(Box::new(LargeReply::decode_head(input)?)));
    }
    if input.first() != Some(&POP_VERSION) {
        return Ok(StoredReply::of(&get_remembered(input)?));
    }
    input.advance(1);
    let version = get_varint(input, "version of a pop")?;
    Ok(StoredReply::of_pop(&get_remembered(input)?, version))
}

fn get_remembered(input: &mut Bytes) -> Result<Reply, Error> {
    let what = "remembered reply";
    Ok(match get_u8(input, what)? {
        7 => Reply::Refused(Refusal::TooLarge {
            bytes: get_varint(input, what)?,
            bytes_max: get_varint(input, what)?,
        }),
        8 => Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(get_varint(input, what)?) }),
        tag => {
            let mut reply = get_reply_of(tag, input)?;
            // Not to keep the chunk alive.
            reply.detach(usize::MAX);
            reply
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Version;

    fn remembered(sequence: u64, part: u16, slots: &[u16], reply: Reply) -> RememberedReply {
        let slots = Slots::from_slots(slots.iter().map(|slot| Slot(*slot))).into();
        RememberedReply { sequence, part, slots, reply: StoredReply::of(&reply) }
    }

    fn session() -> Session {
        let mut session = Session::new(4);
        (session.used_version, session.used_age_ms, session.forgotten_below) = (300, 5, 2);
        let version = Version(9);
        assert!(
            session.remember(remembered(3, 0, &[7], Reply::Set { version, created: false }), 0)
        );
        assert!(session.remember(remembered(3, 2, &[1, 258], Reply::NotFound), 0));
        let float = Reply::Float { version, text: "1".into() };
        assert!(session.remember(remembered(6, 0, &[], float), 10));
        session
    }

    #[test]
    fn golden_bytes() {
        let mut out = BytesMut::new();
        put_session(&mut out, Origin::Caller, 0x0102, &session());
        let hex: String = out.iter().map(|byte| format!("{byte:02x}")).collect();
        let golden = "01 02010000000000000000000000000000 ac02 05 02 04 03 \
                      03 00 01 0700 01 09 \
                      03 02 02 0100 0201 03 \
                      06 00 00 15 09 01 31 0a";
        assert_eq!(hex, golden.replace(' ', ""));
        let mut input = out.freeze();
        let decoded = get_session(&mut input).expect("it was just written");
        assert_eq!(decoded, (Origin::Caller, 0x0102, session()));
        assert!(input.is_empty());
    }

    #[test]
    fn what_is_no_session_is_an_error() {
        let mut out = BytesMut::new();
        put_session(&mut out, Origin::Node, 7, &session());
        let bytes = out.freeze();
        for end in 0..bytes.len() {
            assert!(get_session(&mut bytes.slice(..end)).is_err(), "cut at {end}");
        }
        let altered = |at: usize, byte: u8| {
            let mut altered = bytes.to_vec();
            altered[at] = byte;
            get_session(&mut altered.into())
        };
        assert!(altered(0, 2).is_err(), "nobody's");
        // Out of order, and a slot that there is none of.
        let first =
            bytes.windows(4).position(|part| part == [3, 0, 1, 7]).expect("the first reply");
        assert!(altered(first, 9).is_err());
        assert!(altered(first + 4, 0xff).is_err());
    }
}
