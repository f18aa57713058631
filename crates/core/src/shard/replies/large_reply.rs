//! A remembered reply above the limit of the fast path. It is kept encoded, so that a session is cloned in constant time
//! and a snapshot or a migration takes the reply in pieces.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use crate::shard::digest::fold;
use crate::testing::tiny;
use crate::types::commands::fields::{get_bool, get_count, get_option, put_option};
use crate::types::limits::{
    POP_REPLY_HOLD_MS, PUT_BACK_MS_MAX, TRANSACTION_REPLY_BYTES_MAX, TRANSFER_PAGE_BYTES,
};
use crate::types::reply::reply_record::{get_reply, put_reply};
use crate::types::wire::{Error, put_varint};
use crate::types::{Origin, Refusal, Reply};

const WHAT: &str = "large reply";
/// A reply is pinned for as long as its delivery takes at this rate, besides `POP_REPLY_HOLD_MS`.
const DELIVERED_BYTES_PER_MS: u64 = 8 * 1024;

/// Whether a reply with these bytes of values is large.
#[inline]
pub fn is_large(origin: Origin, payload_bytes: usize) -> bool {
    // Simulated callers send no receipts.
    let tiny_bytes = if origin == Origin::Node { 128 } else { TRANSACTION_REPLY_BYTES_MAX };
    payload_bytes > tiny::or(TRANSACTION_REPLY_BYTES_MAX, tiny_bytes)
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LargeReply {
    encoded: Bytes,
    /// Invariant: the hash of `encoded`.
    hash: u64,
    /// Between `decode_head` and `fill`: the length of the encoded reply.
    missing_bytes: usize,
    is_pop: bool,
    /// Its receiver acknowledges it, so others wait for that. A caller has receipts only for pops.
    pub is_awaited: bool,
    /// The version of a pop that can be put back.
    pub pop_version: Option<u64>,
}

impl LargeReply {
    pub fn new(reply: &Reply, origin: Origin, is_pop: bool, pop_version: Option<u64>) -> Self {
        // With room for the framing, which must not double the buffer.
        let mut out = BytesMut::with_capacity(reply.payload_bytes() + TRANSFER_PAGE_BYTES);
        put_reply(&mut out, reply);
        let encoded = Bytes::from(Vec::from(out).into_boxed_slice());
        let (hash, is_awaited) = (xxh3_64(&encoded), is_pop || origin == Origin::Node);
        LargeReply { encoded, hash, missing_bytes: 0, is_pop, is_awaited, pop_version }
    }

    /// A reply that was never filled counts as forgotten.
    pub fn to_reply(&self) -> Reply {
        get_reply(&mut self.encoded.clone()).unwrap_or(Reply::Refused(Refusal::SessionExpired))
    }

    /// Logical bytes. The minimum bounds the number of large replies.
    pub fn bytes(&self) -> usize {
        self.encoded.len().max(TRANSACTION_REPLY_BYTES_MAX)
    }

    /// After this much of the group's age the reply is overdue.
    pub fn hold_ms(&self) -> u64 {
        POP_REPLY_HOLD_MS + self.encoded.len() as u64 / DELIVERED_BYTES_PER_MS
    }

    /// How long an overdue reply stays if no other one needs its space.
    pub fn grace_ms(&self) -> u64 {
        if self.is_pop { PUT_BACK_MS_MAX } else { 0 }
    }

    pub fn digest(&self) -> u64 {
        fold(&[
            self.hash,
            self.is_pop.into(),
            self.is_awaited.into(),
            self.pop_version.unwrap_or(0),
        ])
    }

    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    pub fn set_encoded(&mut self, encoded: Bytes) {
        (self.hash, self.missing_bytes) = (xxh3_64(&encoded), 0);
        self.encoded = encoded;
    }

    /// The encoded reply, for a snapshot.
    pub fn pieces(&self) -> impl Iterator<Item = Bytes> {
        self.encoded.chunks(TRANSFER_PAGE_BYTES).map(|piece| self.encoded.slice_ref(piece))
    }

    /// Appends all but the pieces.
    pub fn encode_head(&self, out: &mut BytesMut) {
        put_varint(out, self.encoded.len() as u64);
        out.put_slice(&[self.is_pop.into(), self.is_awaited.into()]);
        put_option(out, self.pop_version);
    }

    /// # Errors
    /// If the bytes are malformed.
    pub fn decode_head(input: &mut Bytes) -> Result<Self, Error> {
        Ok(LargeReply {
            encoded: Bytes::new(),
            hash: xxh3_64(&[]),
            missing_bytes: get_count(input, WHAT, u32::MAX as usize)?,
            is_pop: get_bool(input, WHAT)?,
            is_awaited: get_bool(input, WHAT)?,
            pop_version: get_option(input, WHAT)?,
        })
    }

    /// Takes the encoded reply off the front of a snapshot's joined pieces; false if they are too few.
    pub fn fill(&mut self, pieces: &mut BytesMut) -> bool {
        if pieces.len() < self.missing_bytes {
            return false;
        }
        self.set_encoded(pieces.split_to(self.missing_bytes).freeze());
        true
    }
}
