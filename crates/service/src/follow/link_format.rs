//! The request and the messages of the `Replicate` RPC. Both come from another cluster, so decoding never panics.
//!
//! Each message is compressed with gzip and cut into chunks. Chunks keep arriving on a slow link, so the follower can tell
//! it from a silent one. gRPC's own compression has no fast level, and would hide the size that the rate limit counts.

use std::io::{Read as _, Write as _};

use bytes::{BufMut as _, Bytes, BytesMut};
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use raftcache_core::cluster::follow_config::is_source_addr;
use raftcache_core::cluster::table_record;
use raftcache_core::feed::{Content, Cursor, FeedEvent, TreeRequest};
use raftcache_core::shard::follower::key_effect;
use raftcache_core::types::libraries::{LIBRARIES_BYTES_MAX, Library};
use raftcache_core::types::limits::UPDATE_BYTES_MAX;
use raftcache_core::types::wire::{self, Error, get_u8, get_u32, get_u64, get_varint, put_varint};
use raftcache_core::types::{RoutingEpoch, Slot, SlotSet};

pub(crate) const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The request names the format of the whole stream.
const FORMAT: u8 = 4;
/// `follow start` of 0.1.5 asks for the greeting in this format, which lacks `LinkRequest::libraries_after`.
const GREETING_FORMAT: u8 = 2;
/// `FORMAT` with the flags of kept strings. A follower asks for it from level 6 on.
const KEPT_KEYS_FORMAT: u8 = 5;
const REQUEST: &str = "replication request";
const MESSAGE: &str = "replication message";

const TAG_GREETING: u8 = 1;
const TAG_PIECE: u8 = 2;
const TAG_STEP: u8 = 3;
const TAG_LIBRARIES: u8 = 4;

/// Asks for the feed of some slots. Without slots, the stream ends after the greeting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkRequest {
    pub slots: SlotSet,
    /// Slots that it lacks are listed.
    pub cursor: Cursor,
    /// After compression.
    pub bytes_per_second: u64,
    /// Asks for libraries that changed after this routing epoch of the source; with 0, for any.
    pub libraries_after: RoutingEpoch,
    /// The follower reads `KEPT_KEYS_FORMAT`.
    pub has_kept_keys: bool,
}

impl LinkRequest {
    /// Whether this error of the source says that its build cannot read the request.
    pub(super) fn is_unreadable(problem: &str) -> bool {
        problem.contains(REQUEST)
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(if self.has_kept_keys { KEPT_KEYS_FORMAT } else { FORMAT });
        self.slots.encode(&mut out);
        self.cursor.encode(&mut out);
        put_varint(&mut out, self.bytes_per_second);
        put_varint(&mut out, self.libraries_after.0);
        out.freeze()
    }

    pub fn decode(mut input: Bytes) -> Result<Self, Error> {
        let format = get_u8(&mut input, REQUEST)?;
        if format != GREETING_FORMAT {
            wire::check_format(REQUEST, format, FORMAT..=KEPT_KEYS_FORMAT)?;
        }
        let (slots, cursor) = (SlotSet::decode(&mut input)?, Cursor::decode(&mut input)?);
        let bytes_per_second = get_varint(&mut input, REQUEST)?;
        let libraries_after = match format {
            GREETING_FORMAT if slots.is_empty() => RoutingEpoch(0),
            GREETING_FORMAT => return Err(Error::Malformed { what: REQUEST }),
            _ => RoutingEpoch(get_varint(&mut input, REQUEST)?),
        };
        wire::finish(&input, REQUEST)?;
        let has_kept_keys = format == KEPT_KEYS_FORMAT;
        Ok(LinkRequest { slots, cursor, bytes_per_second, libraries_after, has_kept_keys })
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinkMessage {
    /// The first message of every stream.
    Greeting(SourceIdentity),
    /// A page of a large collection in the next step.
    Piece(Bytes),
    Step(LinkStep),
    /// All libraries of the source at one of its routing epochs.
    Libraries(RoutingEpoch, Vec<Library>),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SourceIdentity {
    pub cluster_id: u128,
    /// The highest in the source's routing table.
    pub version_epoch: u32,
    /// Where the answering node serves Redis clients.
    pub redis_addr: Option<String>,
}

/// Events in whole atomic groups, and the cursor after them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LinkStep {
    pub events: Vec<FeedEvent>,
    pub cursor: Cursor,
    pub version_epoch: u32,
    /// Time since the greeting, by the source's clock.
    pub sent_ms: u64,
    /// The stream so far holds every write that was acknowledged this long before `sent_ms`.
    pub age_ms: Option<u64>,
}

/// The slot and the first page of each large collection that the events only refer to.
pub(super) fn trees(events: &[FeedEvent]) -> impl Iterator<Item = (Slot, TreeRequest)> {
    events.iter().filter_map(key_effect).filter_map(|effect| {
        let Content::Tree { digest, .. } = effect.content else { return None };
        Some((effect.slot(), TreeRequest { key: effect.key.clone(), digest, number: 0 }))
    })
}

/// See `Content::work_bytes`.
pub(super) fn work_bytes(events: &[FeedEvent]) -> usize {
    events.iter().filter_map(key_effect).map(|effect| effect.content.work_bytes()).sum()
}

impl LinkMessage {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            LinkMessage::Greeting(source) => {
                out.put_u8(TAG_GREETING);
                out.put_u128_le(source.cluster_id);
                out.put_u32_le(source.version_epoch);
                out.put_slice(source.redis_addr.as_deref().unwrap_or_default().as_bytes());
            }
            LinkMessage::Piece(piece) => {
                out.put_u8(TAG_PIECE);
                out.put_slice(piece);
            }
            LinkMessage::Libraries(epoch, libraries) => {
                out.put_u8(TAG_LIBRARIES);
                out.put_slice(&table_record::encode(&(epoch, libraries), None));
            }
            LinkMessage::Step(step) => {
                out.put_u8(TAG_STEP);
                out.put_u32_le(step.version_epoch);
                put_varint(&mut out, step.sent_ms);
                put_varint(&mut out, step.age_ms.map_or(0, |age| age.saturating_add(1)));
                step.cursor.encode(&mut out);
                step.events.iter().for_each(|event| event.encode(&mut out));
            }
        }
        out.freeze()
    }

    pub fn decode(mut input: Bytes) -> Result<Self, Error> {
        match get_u8(&mut input, MESSAGE)? {
            TAG_GREETING => {
                let (low, high) = (get_u64(&mut input, MESSAGE)?, get_u64(&mut input, MESSAGE)?);
                let cluster_id = (u128::from(high) << 64) | u128::from(low);
                let version_epoch = get_u32(&mut input, MESSAGE)?;
                let redis_addr = match std::str::from_utf8(&input) {
                    Ok("") => None,
                    Ok(addr) if is_source_addr(addr) => Some(addr.to_owned()),
                    Ok(_) | Err(_) => return Err(Error::Malformed { what: MESSAGE }),
                };
                Ok(LinkMessage::Greeting(SourceIdentity { cluster_id, version_epoch, redis_addr }))
            }
            TAG_PIECE => Ok(LinkMessage::Piece(input)),
            TAG_LIBRARIES if input.len() > LIBRARIES_BYTES_MAX => {
                Err(Error::Malformed { what: MESSAGE })
            }
            TAG_LIBRARIES => {
                let (epoch, libraries) = table_record::decode(&input, MESSAGE, |_| None)?;
                Ok(LinkMessage::Libraries(epoch, libraries))
            }
            TAG_STEP => {
                let version_epoch = get_u32(&mut input, MESSAGE)?;
                let sent_ms = get_varint(&mut input, MESSAGE)?;
                let age_ms = get_varint(&mut input, MESSAGE)?.checked_sub(1);
                let (cursor, events) = (Cursor::decode(&mut input)?, decode_events(input)?);
                Ok(LinkMessage::Step(LinkStep { events, cursor, version_epoch, sent_ms, age_ms }))
            }
            tag => Err(Error::Tag { what: MESSAGE, tag: tag.into() }),
        }
    }

    /// The first byte of a chunk is 1 if it ends the message.
    pub fn chunks(&self) -> Vec<Bytes> {
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        let packed = gzip.write_all(&self.encode()).and_then(|()| gzip.finish());
        let packed = packed.expect("a vector takes every write");
        let parts = packed.chunks(CHUNK_BYTES_MAX - 1);
        let last = parts.len() - 1;
        parts
            .enumerate()
            .map(|(at, part)| [&[u8::from(at == last)], part].concat().into())
            .collect()
    }
}

/// INV-8: a set of slots takes a few bytes on the link, and 2 KiB in memory.
fn decode_events(mut input: Bytes) -> Result<Vec<FeedEvent>, Error> {
    let (mut events, mut slot_sets) = (Vec::new(), 0);
    while !input.is_empty() {
        let event = FeedEvent::decode(&mut input)?;
        slot_sets += usize::from(key_effect(&event).is_none());
        if slot_sets * SlotSet::ENCODED_BYTES > 4 * UPDATE_BYTES_MAX {
            return Err(Error::Malformed { what: MESSAGE });
        }
        events.push(event);
    }
    Ok(events)
}

/// Joins the chunks of a stream.
#[derive(Debug, Default)]
pub struct ChunkJoiner(Vec<u8>);

impl ChunkJoiner {
    /// The encoded message, if this chunk ends one.
    pub fn push(&mut self, mut chunk: Bytes) -> Result<Option<Bytes>, Error> {
        const MALFORMED: Error = Error::Malformed { what: "replication chunk" };
        let is_last = get_u8(&mut chunk, MESSAGE)?;
        if is_last > 1 || chunk.is_empty() || self.0.len() + chunk.len() > UPDATE_BYTES_MAX {
            return Err(MALFORMED);
        }
        self.0.extend_from_slice(&chunk);
        if is_last == 0 {
            return Ok(None);
        }
        let (packed, mut message) = (std::mem::take(&mut self.0), Vec::new());
        match GzDecoder::new(&packed[..])
            .take(UPDATE_BYTES_MAX as u64 + 1)
            .read_to_end(&mut message)
        {
            Ok(bytes) if bytes <= UPDATE_BYTES_MAX => Ok(Some(message.into())),
            Ok(_) | Err(_) => Err(MALFORMED),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::random::Random;

    use super::*;

    fn join(chunks: Vec<Bytes>) -> Result<Option<Bytes>, Error> {
        let mut joiner = ChunkJoiner::default();
        chunks.into_iter().try_fold(None, |_, chunk| joiner.push(chunk))
    }

    #[test]
    fn a_request_below_format_4_gets_at_most_the_greeting() {
        let is_read = |format: u8, slots: SlotSet| {
            let request = LinkRequest {
                slots,
                cursor: Cursor::new(1),
                bytes_per_second: 0,
                libraries_after: RoutingEpoch(0),
                has_kept_keys: false,
            };
            let mut bytes = request.encode().to_vec();
            bytes[0] = format;
            if format < 3 {
                bytes.pop();
            }
            LinkRequest::decode(bytes.into()).is_ok()
        };
        let read = |slots: SlotSet| {
            Vec::from_iter((1..=6).filter(|format| is_read(*format, slots.clone())))
        };
        assert_eq!(read(SlotSet::all()), [4, 5]);
        assert_eq!(read(SlotSet::empty()), [2, 4, 5]);
    }

    #[test]
    fn the_greeting_keeps_its_bytes() {
        let greeting = LinkMessage::Greeting(SourceIdentity {
            cluster_id: (2 << 64) | 1,
            version_epoch: 3,
            redis_addr: None,
        });
        assert_eq!(wire::hex(&greeting.encode()), "010100000000000000020000000000000003000000");
        assert_eq!(LinkMessage::decode(greeting.encode()), Ok(greeting));
    }

    #[test]
    fn a_large_message_travels_in_chunks_and_a_missing_one_is_noticed() {
        let mut random = Random::new(1);
        let message =
            LinkMessage::Piece((0..20_000).flat_map(|_| random.bits().to_le_bytes()).collect());
        let mut chunks = message.chunks();
        assert!(chunks.len() == 3 && chunks.iter().all(|chunk| chunk.len() <= CHUNK_BYTES_MAX));
        assert_eq!(join(chunks.clone()), Ok(Some(message.encode())));
        chunks.remove(1);
        assert!(join(chunks).is_err());
    }

    #[test]
    fn a_message_that_unpacks_beyond_the_limit_is_refused() {
        let chunks = LinkMessage::Piece(vec![0; UPDATE_BYTES_MAX].into()).chunks();
        assert!(chunks.len() < 16, "zeros are compressed");
        assert!(join(chunks).is_err());
    }
}
