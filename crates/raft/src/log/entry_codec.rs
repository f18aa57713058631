//! Encoding of log entries, for the write-ahead log and for append frames.
//!
//! Tags are append only; `tests::golden` fixes the bytes.

use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use raftcache_core::types::wire::{Error, get_u8};
use raftcache_core::types::{ReplicaId, wire};

use crate::formats::message_record::{decode, encode};
use crate::types::{Entry, LogId, Payload, Vote, log_id, term_of};

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Payload of an entry, whose log id travels beside it: the first byte, and the rest. A batch is not
/// copied.
pub fn payload_parts(entry: &Entry) -> (u8, Bytes) {
    match &entry.payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(payload) => (NORMAL, payload.0.clone()),
        EntryPayload::Membership(membership) => (MEMBERSHIP, encode(membership)),
    }
}

/// Bytes an entry takes in memory and on the wire, roughly.
pub fn entry_bytes(entry: &Entry) -> u64 {
    match &entry.payload {
        EntryPayload::Blank => 32,
        EntryPayload::Normal(payload) => 32 + payload.0.len() as u64,
        EntryPayload::Membership(_) => 256,
    }
}

/// Appends the payload of an entry.
#[cfg(any(test, feature = "testing"))]
pub fn put_payload(out: &mut BytesMut, entry: &Entry) {
    let (tag, rest) = payload_parts(entry);
    out.reserve(1 + rest.len());
    out.put_u8(tag);
    out.put_slice(&rest);
}

/// The entry of a payload and its log id; the payload is a slice of the input.
pub fn decode_entry(id: LogId, mut bytes: Bytes) -> Result<Entry, Error> {
    let tag = get_u8(&mut bytes, "entry tag")?;
    decode_parts(id, tag, bytes)
}

/// The inverse of `payload_parts`.
pub fn decode_parts(id: LogId, tag: u8, bytes: Bytes) -> Result<Entry, Error> {
    let payload = match tag {
        BLANK => {
            wire::finish(&bytes, "blank entry")?;
            EntryPayload::Blank
        }
        NORMAL => EntryPayload::Normal(Payload(bytes)),
        MEMBERSHIP => EntryPayload::Membership(decode(&bytes, "membership")?),
        tag => {
            let (found, max) = (tag.into(), MEMBERSHIP.into());
            return Err(wire::Newer { what: "log entry", found, max }.into());
        }
    };
    Ok(Entry { log_id: id, payload })
}

pub fn put_log_id(out: &mut BytesMut, id: &LogId) {
    wire::put_varint(out, term_of(id));
    wire::put_varint(out, id.index);
}

pub fn get_log_id(input: &mut Bytes) -> Result<LogId, Error> {
    Ok(log_id(wire::get_varint(input, "log id term")?, wire::get_varint(input, "log id index")?))
}

pub fn put_log_id_option(out: &mut BytesMut, id: Option<&LogId>) {
    match id {
        None => out.put_u8(0),
        Some(id) => {
            out.put_u8(1);
            put_log_id(out, id);
        }
    }
}

pub fn get_log_id_option(input: &mut Bytes) -> Result<Option<LogId>, Error> {
    match get_u8(input, "log id present")? {
        0 => Ok(None),
        1 => get_log_id(input).map(Some),
        tag => Err(Error::Tag { what: "log id present", tag: tag.into() }),
    }
}

pub fn put_vote(out: &mut BytesMut, vote: &Vote) {
    wire::put_varint(out, vote.leader_id.term);
    wire::put_varint(out, vote.leader_id.voted_for.0);
    out.put_u8(u8::from(vote.committed));
}

pub fn get_vote(input: &mut Bytes) -> Result<Vote, Error> {
    let term = wire::get_varint(input, "vote term")?;
    let replica = ReplicaId(wire::get_varint(input, "vote replica")?);
    match get_u8(input, "vote committed")? {
        0 => Ok(Vote::new(term, replica)),
        1 => Ok(Vote::new_committed(term, replica)),
        tag => Err(Error::Tag { what: "vote committed", tag: tag.into() }),
    }
}

/// A vote alone, as the write-ahead log stores it.
pub fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = BytesMut::new();
    put_vote(&mut out, vote);
    out.freeze()
}

pub fn decode_vote(mut bytes: Bytes) -> Result<Vote, Error> {
    let vote = get_vote(&mut bytes)?;
    wire::finish(&bytes, "vote")?;
    Ok(vote)
}

/// A log id alone, as the write-ahead log stores it.
pub fn encode_log_id(id: &LogId) -> Bytes {
    let mut out = BytesMut::new();
    put_log_id(&mut out, id);
    out.freeze()
}

pub fn decode_log_id(mut bytes: Bytes) -> Result<LogId, Error> {
    let id = get_log_id(&mut bytes)?;
    wire::finish(&bytes, "log id")?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;
    use raftcache_core::types::NodeId;

    use super::*;
    use crate::types::ReplicaNode;

    fn normal(bytes: &'static [u8]) -> Entry {
        Entry {
            log_id: log_id(3, 7),
            payload: EntryPayload::Normal(Payload(Bytes::from_static(bytes))),
        }
    }

    fn encoded(entry: &Entry) -> Bytes {
        let mut out = BytesMut::new();
        put_payload(&mut out, entry);
        out.freeze()
    }

    fn membership() -> Entry {
        let nodes = BTreeMap::from([
            (ReplicaId(1), ReplicaNode { node: NodeId(1) }),
            (ReplicaId(2), ReplicaNode { node: NodeId(2) }),
        ]);
        let config = vec![BTreeSet::from([ReplicaId(1), ReplicaId(2)])];
        let membership = Membership::new(config, nodes).expect("valid membership");
        Entry { log_id: log_id(1, 0), payload: EntryPayload::Membership(membership) }
    }

    #[test]
    fn entries_round_trip() {
        let blank = Entry { log_id: log_id(2, 5), payload: EntryPayload::Blank };
        for entry in [blank, normal(b"abc"), normal(b""), membership()] {
            let back = decode_entry(entry.log_id, encoded(&entry)).unwrap();
            assert_eq!(back, entry);
        }
    }

    #[test]
    fn golden() {
        assert_eq!(encoded(&normal(b"abc")).as_ref(), b"\x01abc");
        assert_eq!(encode_vote(&Vote::new_committed(300, ReplicaId(2))).as_ref(), [0xac, 2, 2, 1]);
        assert_eq!(encode_log_id(&log_id(3, 7)).as_ref(), [3, 7]);
        // two configs: [[1, 2]], nodes {1: n1, 2: n2}
        assert_eq!(
            encoded(&membership()).as_ref(),
            [2, 1, 2, 1, 2, 2, 1, 1, 2, 2],
            "the membership format changed"
        );
    }

    #[test]
    fn damage_is_an_error() {
        assert!(decode_entry(log_id(1, 1), Bytes::new()).is_err());
        assert!(decode_entry(log_id(1, 1), Bytes::from_static(&[9])).is_err());
        assert!(decode_entry(log_id(1, 1), Bytes::from_static(&[0, 0])).is_err());
        assert!(decode_vote(Bytes::from_static(&[1, 1, 2])).is_err());
        assert!(decode_log_id(Bytes::from_static(&[1])).is_err());
    }
}
