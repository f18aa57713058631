//! Raft calls as peer frames. Append frames are hand-written, the rare ones are in `message_record`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::raft::AppendEntriesRequest;
use raftcache_base::transport::Pieces;
use raftcache_core::types::limits::APPEND_BYTES_MAX;
use raftcache_core::types::wire::Error;
use raftcache_core::types::{ReplicaId, wire};

pub use crate::formats::message_record::{decode, encode};
use crate::log::entry_codec::{
    decode_entry, get_log_id, get_log_id_option, get_vote, payload_parts, put_log_id,
    put_log_id_option, put_vote,
};
use crate::messages::AppendResponse;
use crate::types::{Entry, LogId, TypeConfig, term_of};

/// A replica's own clock, with the life (one run, from start to stop) that it counts in. The clock of an earlier life
/// says nothing about the replica's present state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LifeClock {
    /// Drawn at each start of the replica; 0 in an echo says that nothing was heard yet.
    pub life: u64,
    /// Milliseconds since that start.
    pub ms: u64,
}

/// Log time as a leader sends it (`raftcache_core::time::log_time`), microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaderLogTime {
    /// Log time at the leader, whose clock a majority of the voters checks.
    pub majority_us: u64,
    /// The tolerance of estimates (`HeartbeatPace::band_us`). Odd if the leader sends its own clock, and 249,999
    /// if that has stepped back.
    pub band_us: u64,
}

/// Fields of an append beyond Raft's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppendExtras {
    /// The follower's own clock, as it stood when it answered an earlier append. Gives the follower
    /// an upper bound of its age without synchronised clocks.
    pub echo: LifeClock,
    /// Milliseconds since the send time of the last append that a quorum acknowledged;
    /// `u64::MAX` if there is none.
    pub quorum_age_ms: u64,
    /// An index whose state holds every write that the leader acknowledged before it sent this.
    pub complete_index: u64,
    /// The leader's boot clock, microseconds: what the follower measures the rate of its own against.
    pub elapsed_us: u64,
    /// `None` while the leader may not publish log time.
    pub log_time: Option<LeaderLogTime>,
    /// Newest entry that the follower acknowledged to this leader: its log must still hold it.
    pub acknowledged: Option<LogId>,
    /// Digest of the leader's machine at an applied index (INV-3), if it has one to compare.
    pub checkpoint: Option<(u64, u64)>,
    /// The promise that the leader wants, milliseconds. `None` below the floor, where every append gets the longest.
    pub promise_ms: Option<u32>,
}

/// Fields of an append response beyond Raft's own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AnswerExtras {
    /// The follower's own clock as it answers.
    pub clock: LifeClock,
    /// The follower's estimate of log time, microseconds, if it has one.
    pub estimate_us: Option<u64>,
    /// How long the follower now grants no vote to another candidate, milliseconds.
    pub promise_ms: u32,
    /// The follower would rather not lead.
    pub reluctant: bool,
    /// The follower's log is shorter than what it acknowledged: the answer counts for nothing.
    pub shortened: bool,
}

fn put_clock(out: &mut BytesMut, clock: LifeClock) {
    out.put_u64_le(clock.life);
    out.put_u64_le(clock.ms);
}

fn get_clock(input: &mut Bytes) -> Result<LifeClock, Error> {
    let life = wire::get_u64(input, "life of a follower")?;
    Ok(LifeClock { life, ms: wire::get_u64(input, "follower clock")? })
}

/// A number behind a 1, or a 0 for none.
fn put_us(out: &mut BytesMut, us: Option<u64>) {
    out.put_u8(u8::from(us.is_some()));
    if let Some(us) = us {
        out.put_u64_le(us);
    }
}

fn get_us(input: &mut Bytes, what: &'static str) -> Result<Option<u64>, Error> {
    match wire::get_u8(input, what)? {
        0 => Ok(None),
        1 => wire::get_u64(input, what).map(Some),
        tag => Err(Error::Tag { what, tag: tag.into() }),
    }
}

/// A frame addressed to one replica: a node may have had another one of the same group.
pub fn addressed(target: ReplicaId, payload: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + payload.len());
    out.put_u64_le(target.0);
    out.put_slice(payload);
    out.freeze()
}

/// Encodes an append, addressed to `target`.
pub fn encode_append(
    target: ReplicaId,
    request: &AppendEntriesRequest<TypeConfig>,
    extras: AppendExtras,
) -> Pieces {
    /// A longer entry is sent from where the log has it.
    const COPIED_BYTES_MAX: usize = 2 * 1024;
    let payload: usize =
        request.entries.iter().map(|e| 24 + entry_len(e).min(COPIED_BYTES_MAX)).sum();
    let mut out = BytesMut::with_capacity(160 + payload);
    out.put_u64_le(target.0);
    put_vote(&mut out, &request.vote);
    put_log_id_option(&mut out, request.prev_log_id.as_ref());
    put_log_id_option(&mut out, request.leader_commit.as_ref());
    put_clock(&mut out, extras.echo);
    out.put_u64_le(extras.quorum_age_ms);
    out.put_u64_le(extras.complete_index);
    out.put_u64_le(extras.elapsed_us);
    put_us(&mut out, extras.log_time.map(|log_time| log_time.majority_us));
    if let Some(log_time) = extras.log_time {
        out.put_u64_le(log_time.band_us);
    }
    put_log_id_option(&mut out, extras.acknowledged.as_ref());
    match extras.checkpoint {
        None => out.put_u8(0),
        Some((index, digest)) => {
            out.put_u8(1);
            out.put_u64_le(index);
            out.put_u64_le(digest);
        }
    }
    wire::put_varint(&mut out, request.entries.len() as u64);
    let mut pieces = Pieces::default();
    for entry in &request.entries {
        put_log_id(&mut out, &entry.log_id);
        let (tag, rest) = payload_parts(entry);
        out.put_u32_le(u32::try_from(1 + rest.len()).expect("an entry is far below 4 GiB"));
        out.put_u8(tag);
        if rest.len() <= COPIED_BYTES_MAX {
            out.put_slice(&rest);
        } else {
            pieces.push(out.split().freeze());
            pieces.push(rest);
        }
    }
    if let Some(promise_ms) = extras.promise_ms {
        out.put_u32_le(promise_ms);
    }
    pieces.push(out.freeze());
    pieces
}

fn entry_len(entry: &Entry) -> usize {
    usize::try_from(crate::log::entry_codec::entry_bytes(entry)).unwrap_or(APPEND_BYTES_MAX)
}

/// Decodes an append without its address; payloads are slices of the frame.
pub fn decode_append(
    mut input: Bytes,
) -> Result<(AppendEntriesRequest<TypeConfig>, AppendExtras), Error> {
    let vote = get_vote(&mut input)?;
    let prev_log_id = get_log_id_option(&mut input)?;
    let leader_commit = get_log_id_option(&mut input)?;
    let echo = get_clock(&mut input)?;
    let quorum_age_ms = wire::get_u64(&mut input, "quorum age")?;
    let complete_index = wire::get_u64(&mut input, "complete index")?;
    let elapsed_us = wire::get_u64(&mut input, "leader clock")?;
    let log_time = match get_us(&mut input, "log time")? {
        None => None,
        Some(majority_us) => Some(LeaderLogTime {
            majority_us,
            band_us: wire::get_u64(&mut input, "band of log time")?,
        }),
    };
    let acknowledged = get_log_id_option(&mut input)?;
    let checkpoint = match wire::get_u8(&mut input, "checkpoint")? {
        0 => None,
        1 => Some((
            wire::get_u64(&mut input, "checkpoint index")?,
            wire::get_u64(&mut input, "checkpoint digest")?,
        )),
        tag => return Err(Error::Tag { what: "checkpoint", tag: tag.into() }),
    };
    let count = wire::get_varint(&mut input, "entries")?;
    let mut entries = Vec::with_capacity(usize::try_from(count).unwrap_or(0).min(input.len() / 6));
    for _ in 0..count {
        let id = get_log_id(&mut input)?;
        let len = wire::get_u32(&mut input, "entry length")? as usize;
        if input.remaining() < len {
            return Err(Error::Short { what: "entry" });
        }
        let before = entries.last().map(|entry: &Entry| entry.log_id).or(prev_log_id);
        // openraft and the log panic at a gap, and at ids that do not grow.
        let next = before.map_or(0, |before| before.index.wrapping_add(1));
        if id.index != next || Some(id) <= before || term_of(&id) > vote.leader_id.term {
            return Err(Error::Malformed { what: "log ids of an append" });
        }
        entries.push(decode_entry(id, input.split_to(len))?);
    }
    let promise_ms =
        input.has_remaining().then(|| wire::get_u32(&mut input, "promise")).transpose()?;
    wire::finish(&input, "append")?;
    let request = AppendEntriesRequest { vote, prev_log_id, entries, leader_commit };
    let extras = AppendExtras {
        echo,
        quorum_age_ms,
        complete_index,
        elapsed_us,
        log_time,
        acknowledged,
        checkpoint,
        promise_ms,
    };
    Ok((request, extras))
}

const SUCCESS: u8 = 0;
// Tag 1 is unused: a follower takes all entries of an append, or none.
const CONFLICT: u8 = 2;
const HIGHER_VOTE: u8 = 3;

/// Flags of an answer.
const RELUCTANT: u8 = 1;
const SHORTENED: u8 = 2;

pub fn encode_append_response(response: &AppendResponse, extras: AnswerExtras) -> Bytes {
    let mut out = BytesMut::with_capacity(48);
    put_clock(&mut out, extras.clock);
    put_us(&mut out, extras.estimate_us);
    out.put_u32_le(extras.promise_ms);
    let reluctant = if extras.reluctant { RELUCTANT } else { 0 };
    let shortened = if extras.shortened { SHORTENED } else { 0 };
    out.put_u8(reluctant | shortened);
    match response {
        AppendResponse::Success => out.put_u8(SUCCESS),
        AppendResponse::Conflict => out.put_u8(CONFLICT),
        AppendResponse::HigherVote(vote) => {
            out.put_u8(HIGHER_VOTE);
            put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

pub fn decode_append_response(mut input: Bytes) -> Result<(AppendResponse, AnswerExtras), Error> {
    let clock = get_clock(&mut input)?;
    let estimate_us = get_us(&mut input, "estimate of log time")?;
    let promise_ms = wire::get_u32(&mut input, "promise of a follower")?;
    let flags = wire::get_u8(&mut input, "flags of an append response")?;
    if flags & !(RELUCTANT | SHORTENED) != 0 {
        return Err(Error::Tag { what: "flags of an append response", tag: flags.into() });
    }
    let response = match wire::get_u8(&mut input, "append response")? {
        SUCCESS => AppendResponse::Success,
        CONFLICT => AppendResponse::Conflict,
        HIGHER_VOTE => AppendResponse::HigherVote(get_vote(&mut input)?),
        tag => return Err(Error::Tag { what: "append response", tag: tag.into() }),
    };
    wire::finish(&input, "append response")?;
    let (reluctant, shortened) = (flags & RELUCTANT != 0, flags & SHORTENED != 0);
    Ok((response, AnswerExtras { clock, estimate_us, promise_ms, reluctant, shortened }))
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;
    use openraft::raft::{SnapshotResponse, TransferLeaderRequest, VoteResponse};
    use proptest::prelude::*;

    use super::*;
    use crate::messages::RequestVote;
    use crate::types::{Payload, Vote, log_id};

    fn request(entries: usize) -> AppendEntriesRequest<TypeConfig> {
        let entries = (0..entries as u64)
            .map(|i| Entry {
                log_id: log_id(4, 10 + i),
                payload: if i % 3 == 0 {
                    EntryPayload::Blank
                } else {
                    EntryPayload::Normal(Payload(Bytes::from(vec![7; i as usize * 11])))
                },
            })
            .collect();
        AppendEntriesRequest {
            vote: Vote::new_committed(4, ReplicaId(2)),
            prev_log_id: Some(log_id(3, 9)),
            entries,
            leader_commit: Some(log_id(3, 8)),
        }
    }

    #[test]
    fn append_round_trips() {
        let extras = AppendExtras {
            echo: LifeClock { life: 3, ms: 5 },
            quorum_age_ms: 9,
            complete_index: 8,
            elapsed_us: 6,
            log_time: Some(LeaderLogTime { majority_us: 7, band_us: 8 }),
            acknowledged: Some(log_id(3, 9)),
            checkpoint: Some((64, 77)),
            promise_ms: Some(100),
        };
        for n in [0, 1, 5, 40] {
            let sent = request(n);
            let (got, got_extras) =
                decode_append(encode_append(ReplicaId(2), &sent, extras).joined().slice(8..))
                    .unwrap();
            assert_eq!(got.entries, sent.entries);
            assert_eq!(
                (got.vote, got.prev_log_id, got.leader_commit),
                (sent.vote, sent.prev_log_id, sent.leader_commit)
            );
            assert_eq!(got_extras, extras);
        }
    }

    #[test]
    fn append_response_round_trips() {
        for response in [
            AppendResponse::Success,
            AppendResponse::Conflict,
            AppendResponse::HigherVote(Vote::new(9, ReplicaId(3))),
        ] {
            for (reluctant, shortened) in [(false, false), (true, false), (false, true)] {
                let clock = LifeClock { life: 7, ms: 42 };
                let estimate_us = reluctant.then_some(9);
                let promise_ms = 750;
                let extras = AnswerExtras { clock, estimate_us, promise_ms, reluctant, shortened };
                let bytes = encode_append_response(&response, extras);
                assert_eq!(decode_append_response(bytes).unwrap(), (response, extras));
            }
        }
    }

    #[test]
    fn the_bytes_of_an_append_and_of_its_answer() {
        // Not to be changed without another `PROTOCOL_VERSION` of the transport.
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(4, ReplicaId(2)),
            prev_log_id: Some(log_id(3, 9)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let extras = AppendExtras {
            echo: LifeClock { life: 0x11, ms: 0x22 },
            quorum_age_ms: 0x33,
            complete_index: 0x44,
            elapsed_us: 0x55,
            log_time: Some(LeaderLogTime { majority_us: 0x66, band_us: 0x77 }),
            acknowledged: Some(log_id(3, 8)),
            checkpoint: None,
            promise_ms: None,
        };
        let bytes = encode_append(ReplicaId(2), &request, extras).joined();
        let (words, rest) = bytes[bytes.len() - 62..].split_at(40);
        let numbers = |bytes: &[u8]| -> Vec<u64> {
            bytes.chunks(8).map(|word| u64::from_le_bytes(word.try_into().unwrap())).collect()
        };
        assert_eq!(numbers(words), [0x11, 0x22, 0x33, 0x44, 0x55]);
        assert_eq!((rest[0], numbers(&rest[1..17])), (1, vec![0x66, 0x77]));
        assert_eq!(rest[17..], [1, 3, 8, 0, 0]);
        let at_level_3 = AppendExtras { promise_ms: Some(100), ..extras };
        let longer = encode_append(ReplicaId(2), &request, at_level_3).joined();
        assert_eq!(longer, [&bytes[..], &[100, 0, 0, 0]].concat());
        let clock = LifeClock { life: 7, ms: 42 };
        let (estimate_us, promise_ms) = (Some(9), 750);
        let (reluctant, shortened) = (true, true);
        let extras = AnswerExtras { clock, estimate_us, promise_ms, reluctant, shortened };
        let answer = encode_append_response(&AppendResponse::Conflict, extras);
        let life = [7, 0, 0, 0, 0, 0, 0, 0, 42, 0, 0, 0, 0, 0, 0, 0];
        assert_eq!(answer[..16], life);
        assert_eq!(answer[16..], [1, 9, 0, 0, 0, 0, 0, 0, 0, 0xee, 2, 0, 0, 3, 2]);
        assert!(decode_append_response(Bytes::from_static(&[0; 16])).is_err());
        let mut odd = answer.to_vec();
        odd[29] = 4;
        assert!(decode_append_response(Bytes::from(odd)).is_err(), "a flag nobody knows");
    }

    /// A change of these bytes needs another `PROTOCOL_VERSION`.
    #[test]
    fn golden_bytes() {
        let (vote, last) = (Vote::new_committed(4, ReplicaId(2)), Some(log_id(3, 300)));
        let payload = EntryPayload::Normal(Payload(Bytes::from_static(b"ab")));
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: last,
            entries: vec![Entry { log_id: log_id(4, 301), payload }],
            leader_commit: Some(log_id(3, 8)),
        };
        let extras = AppendExtras { checkpoint: Some((1, 2)), ..AppendExtras::default() };
        let golden = format!(
            "0200000000000000 040201 0103ac02 010308 {} 00 00 01 0100000000000000 0200000000000000 \
             01 04ad02 03000000 016162",
            "00".repeat(40)
        );
        let bytes = encode_append(ReplicaId(2), &request, extras).joined();
        assert_eq!(wire::hex(&bytes), golden.replace(' ', ""));

        let ask = RequestVote::new(vote, last);
        assert_eq!(wire::hex(&encode(&ask)), "040102010103ac0200");
        let answer = VoteResponse::<TypeConfig>::new(vote, last, true);
        assert_eq!(wire::hex(&encode(&answer)), "04010201010103ac02");
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, ReplicaId(5), last);
        assert_eq!(wire::hex(&encode(&transfer)), "04010201050103ac02");
        assert_eq!(wire::hex(&encode(&SnapshotResponse::<TypeConfig>::new(vote))), "04010201");
    }

    #[test]
    fn a_cut_frame_is_an_error() {
        let whole =
            encode_append(ReplicaId(2), &request(5), AppendExtras::default()).joined().slice(8..);
        for len in 0..whole.len() {
            assert!(decode_append(whole.slice(..len)).is_err(), "cut at {len}");
        }
    }

    #[test]
    fn log_ids_of_an_append_follow_each_other_and_its_leader() {
        let decode = |request: &AppendEntriesRequest<TypeConfig>| {
            let extras = AppendExtras::default();
            decode_append(encode_append(ReplicaId(2), request, extras).joined().slice(8..))
        };
        assert!(decode(&request(3)).is_ok());
        for (at, odd) in
            [(0, log_id(4, 11)), (2, log_id(4, 11)), (1, log_id(2, 11)), (2, log_id(5, 12))]
        {
            let mut request = request(3);
            request.entries[at].log_id = odd;
            assert!(decode(&request).is_err(), "{odd} at {at}");
        }
        let mut request = request(1);
        request.prev_log_id = None;
        assert!(decode(&request).is_err(), "the first entry of a log is at 0");
        request.entries[0].log_id = log_id(4, 0);
        assert!(decode(&request).is_ok());
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_append(bytes.clone());
            let _ = decode_append_response(bytes);
        }
    }
}
