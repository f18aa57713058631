//! Entry points for `tests/protocols/fuzz.rs`: the parsers of appends and their responses, votes, snapshot and cross-shard
//! frames, and stored log ids and entries.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteResponse};
use raftcache_core::types::{NodeId, ReplicaId};

use crate::cross_shard::{Message, Response};
use crate::formats::frame_codec::{
    AnswerExtras, AppendExtras, LeaderLogTime, LifeClock, decode, decode_append,
    decode_append_response, encode, encode_append, encode_append_response,
};
use crate::formats::message_record::Recorded;
use crate::log::entry_codec::{
    decode_entry, decode_log_id, decode_vote, encode_log_id, encode_vote, put_payload,
};
use crate::messages::{AppendResponse, RequestVote};
use crate::snapshot::meta::encode_meta;
use crate::snapshot::send::{SnapshotFrame, decode_frame, encode_frame};
use crate::types::{
    Entry, Membership, Payload, ReplicaNode, SnapshotMeta, StoredMembership, TypeConfig, Vote,
    log_id,
};

/// Bytes of the address before an append.
const ADDRESS_BYTES: usize = 8;

fn membership() -> Membership {
    let nodes = (1..=3).map(|id| (ReplicaId(id), ReplicaNode { node: NodeId(id) }));
    let voters = BTreeSet::from([ReplicaId(1), ReplicaId(2)]);
    Membership::new(vec![voters], nodes.collect::<BTreeMap<_, _>>()).expect("voters have nodes")
}

fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Payload(Bytes::from_static(b"payload"))),
        EntryPayload::Membership(membership()),
    ];
    let numbered = (300..).zip(payloads);
    numbered.map(|(index, payload)| Entry { log_id: log_id(4, index), payload }).collect()
}

fn answers() -> [AppendResponse; 3] {
    [
        AppendResponse::Success,
        AppendResponse::Conflict,
        AppendResponse::HigherVote(Vote::new(5, ReplicaId(2))),
    ]
}

/// Valid inputs of each kind: a byte that names the kind, and its body.
pub fn sound() -> Vec<Vec<u8>> {
    let vote = Vote::new_committed(4, ReplicaId(2));
    let (prev_log_id, leader_commit) = (Some(log_id(3, 299)), Some(log_id(3, 298)));
    let request = AppendEntriesRequest { vote, prev_log_id, entries: entries(), leader_commit };
    let clock = LifeClock { life: 7, ms: 300 };
    let extras = AppendExtras {
        promise_ms: Some(100),
        echo: clock,
        quorum_age_ms: 2,
        complete_index: 3,
        elapsed_us: 6,
        log_time: Some(LeaderLogTime { majority_us: 7, band_us: 8 }),
        acknowledged: prev_log_id,
        checkpoint: Some((4, 5)),
    };
    let append = encode_append(ReplicaId(9), &request, extras).joined().slice(ADDRESS_BYTES..);
    let meta = SnapshotMeta {
        last_log_id: prev_log_id,
        last_membership: StoredMembership::new(Some(log_id(1, 1)), membership()),
    };
    let begin = SnapshotFrame::Begin { vote, meta: encode_meta(&meta) };
    let chunk = SnapshotFrame::Chunk(Bytes::from_static(b"chunk"));
    let mut all = vec![
        (0, append),
        (2, encode(&RequestVote::new(vote, prev_log_id))),
        (3, encode(&VoteResponse::<TypeConfig>::new(vote, prev_log_id, true))),
        (4, encode(&TransferLeaderRequest::<TypeConfig>::new(vote, ReplicaId(1), prev_log_id))),
        (7, encode_vote(&vote)),
        (8, encode_log_id(&log_id(4, 300))),
        (9, encode_meta(&meta)),
        (10, Message::Renew(Default::default()).encode(Default::default())),
        (11, Response::encode(&Ok(Response::Done))),
    ];
    let (estimate_us, promise_ms) = (Some(9), 750);
    let answered =
        AnswerExtras { clock, estimate_us, promise_ms, reluctant: true, shortened: false };
    all.extend(answers().map(|answer| (1, encode_append_response(&answer, answered))));
    all.extend([begin, chunk, SnapshotFrame::End].map(|frame| (5, encode_frame(7, 300, &frame))));
    all.extend(entries().iter().map(|entry| (6, payload(entry))));
    all.iter().map(|(kind, body)| [&[*kind][..], body].concat()).collect()
}

fn payload(entry: &Entry) -> Bytes {
    let mut out = BytesMut::new();
    put_payload(&mut out, entry);
    out.freeze()
}

/// Asserts that a decoded value survives another round trip. False if nothing was decoded.
fn round_trips<T>(
    decoded: Option<T>,
    put: impl Fn(&T) -> Bytes,
    get: impl Fn(Bytes) -> Option<T>,
) -> bool {
    let Some(value) = decoded else { return false };
    let bytes = put(&value);
    let again = get(bytes.clone()).expect("what was encoded is understood");
    assert_eq!(put(&again), bytes);
    true
}

fn rare<T: Recorded>(body: &Bytes) -> bool {
    let get = |bytes: Bytes| decode::<T>(&bytes, "a rare message").ok();
    round_trips(get(body.clone()), |message| encode(message), get)
}

fn append(body: Bytes) -> bool {
    let get = |bytes| decode_append(bytes).ok();
    let put = |(request, extras): &(AppendEntriesRequest<TypeConfig>, AppendExtras)| {
        encode_append(ReplicaId(9), request, *extras).joined().slice(ADDRESS_BYTES..)
    };
    round_trips(get(body), put, get)
}

/// Feeds an input to the parser that its first byte names; true if it was decoded.
///
/// # Panics
///
/// If the decoded value changes in another round trip.
pub fn take(input: &[u8]) -> bool {
    let Some((kind, body)) = input.split_first() else { return false };
    let body = Bytes::copy_from_slice(body);
    match kind % 12 {
        0 => append(body),
        1 => {
            let get = |bytes| decode_append_response(bytes).ok();
            round_trips(get(body), |(answer, extras)| encode_append_response(answer, *extras), get)
        }
        2 => rare::<RequestVote>(&body),
        3 => rare::<VoteResponse<TypeConfig>>(&body),
        4 => rare::<TransferLeaderRequest<TypeConfig>>(&body),
        5 => {
            let get = |bytes| decode_frame(bytes).ok();
            round_trips(get(body), |(id, sequence, frame)| encode_frame(*id, *sequence, frame), get)
        }
        6 => {
            let get = |bytes| decode_entry(log_id(4, 300), bytes).ok();
            round_trips(get(body), payload, get)
        }
        7 => {
            let get = |bytes| decode_vote(bytes).ok();
            round_trips(get(body), encode_vote, get)
        }
        8 => {
            let get = |bytes| decode_log_id(bytes).ok();
            round_trips(get(body), encode_log_id, get)
        }
        10 => {
            let get = |bytes| Message::decode(bytes).ok();
            round_trips(get(body), |(message, timeout)| message.encode(*timeout), get)
        }
        11 => {
            let get = |bytes| Response::decode(bytes).ok();
            round_trips(get(body), Response::encode, get)
        }
        _ => rare::<SnapshotMeta>(&body),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sound_is_understood() {
        for input in sound() {
            assert!(take(&input), "{input:?}");
        }
        assert!(!take(&[]) && !take(&[0, 9]));
    }
}
