//! Caller ids in snapshots and migrations. A record holds sections:
//!
//! ```text
//! section = 1 | forgotten varint | in sessions until varint | is full u8
//!         | 2 | bucket varint | count varint | hash u64*
//!         | 3 | length varint | records (`recent_replies`)
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::Horizon;
use super::clock::IdTime;
use super::hashes::{BUCKETS, SlotHash};
use super::recent_replies::RecentReply;
use crate::types::commands::fields::{get_bool, get_count};
use crate::types::wire::{Error, get_bytes, get_u8, get_u64, get_varint, put_bytes, put_varint};

pub const RECORD_CALLER_IDS: u8 = 37;
const WHAT: &str = "caller ids";
const HORIZON: u8 = 1;
const HASHES: u8 = 2;
const REPLIES: u8 = 3;
/// Far more than a bucket has, unless callers choose their ids to collide.
const HASHES_MAX: usize = 16 * 1024;

/// A piece of `CallerIds`, with the times of the group that wrote it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IdSection {
    Horizon(Horizon),
    /// Invariant: at most `HASHES_MAX`.
    Hashes(usize, Arc<Vec<SlotHash>>),
    Replies(Arc<Vec<u8>>),
}

impl IdSection {
    /// The sections for hashes of one bucket.
    pub(super) fn of_hashes(bucket: usize, hashes: &Arc<Vec<SlotHash>>) -> Vec<IdSection> {
        if (1..=HASHES_MAX).contains(&hashes.len()) {
            return vec![IdSection::Hashes(bucket, Arc::clone(hashes))];
        }
        let copy = |some: &[SlotHash]| IdSection::Hashes(bucket, Arc::new(some.to_vec()));
        hashes.chunks(HASHES_MAX).map(copy).collect()
    }

    /// A record of this section alone.
    pub fn to_record(&self) -> Bytes {
        let mut body = BytesMut::new();
        self.put(&mut body);
        ids_record(&body)
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        match self {
            IdSection::Horizon(horizon) => {
                out.put_u8(HORIZON);
                put_varint(out, horizon.forgotten.0);
                put_varint(out, horizon.in_sessions_until.0);
                out.put_u8(horizon.is_full.into());
            }
            IdSection::Hashes(bucket, hashes) => {
                out.put_u8(HASHES);
                put_varint(out, *bucket as u64);
                put_varint(out, hashes.len() as u64);
                hashes.iter().for_each(|hash| out.put_u64_le(hash.0));
            }
            IdSection::Replies(records) => {
                out.put_u8(REPLIES);
                put_bytes(out, records);
            }
        }
    }

    /// Reads the body of a record.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode_all(mut body: Bytes) -> Result<Vec<IdSection>, Error> {
        std::iter::from_fn(|| (!body.is_empty()).then(|| Self::get(&mut body))).collect()
    }

    fn get(input: &mut Bytes) -> Result<IdSection, Error> {
        Ok(match get_u8(input, WHAT)? {
            HORIZON => IdSection::Horizon(Horizon {
                forgotten: IdTime(get_varint(input, WHAT)?),
                in_sessions_until: IdTime(get_varint(input, WHAT)?),
                is_full: get_bool(input, WHAT)?,
            }),
            HASHES => {
                let bucket = get_count(input, WHAT, BUCKETS - 1)?;
                let count = get_count(input, WHAT, HASHES_MAX)?;
                let hashes = (0..count).map(|_| get_u64(input, WHAT).map(SlotHash));
                IdSection::Hashes(bucket, Arc::new(hashes.collect::<Result<_, _>>()?))
            }
            REPLIES => {
                let records = get_bytes(input, WHAT)?;
                let complete: usize = RecentReply::all(&records).map(|reply| reply.bytes()).sum();
                if complete != records.len() {
                    return Err(Error::Malformed { what: WHAT });
                }
                IdSection::Replies(Arc::new(records.to_vec()))
            }
            tag => return Err(Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

/// Encodes `Record::CallerIds`.
pub fn ids_record(body: &[u8]) -> Bytes {
    let mut out = BytesMut::from(&[RECORD_CALLER_IDS][..]);
    put_bytes(&mut out, body);
    out.freeze()
}
