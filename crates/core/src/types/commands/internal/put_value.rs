//! The result of a command whose keys span shards. A shard's log names only its own keys, so it gets the value itself.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{Value, get_count, get_key, get_option, put_key, put_option};
use crate::types::wire::{self, get_bytes, get_u8, get_u64, put_bytes, put_varint};

const WHAT: &str = "whole value";
/// Bounds the length that precedes a page.
const PAGE_FRAMING_BYTES: usize = 5;

/// Replaces a key's value, whatever its type. An overlay has checked all limits. Level 3.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PutValue {
    pub key: Bytes,
    pub value: WholeValue,
    pub ttl_ms: Option<u64>,
    /// The tag of a `redis::cause::Cause`.
    pub cause: u8,
    /// The value is a kept string. Level 6.
    pub is_kept: bool,
}

/// A value in its stored form.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WholeValue {
    Absent,
    String(Value),
    /// A small collection.
    Packed(Bytes),
    /// A large collection or a paged string. For its `ValueClock`, log time 0 is now.
    Pages(Vec<Bytes>),
    /// The value that the transfer `base` has brought, after the edits of these pages. They set its clock. Level 4.
    Patched {
        base: u64,
        pages: Vec<Bytes>,
    },
}

fn put_pages(out: &mut BytesMut, pages: &[Bytes]) {
    put_varint(out, pages.len() as u64);
    pages.iter().for_each(|page| put_bytes(out, page));
}

fn get_pages(input: &mut Bytes) -> Result<Vec<Bytes>, wire::Error> {
    let count_max = input.len();
    (0..get_count(input, WHAT, count_max)?).map(|_| get_bytes(input, WHAT)).collect()
}

impl WholeValue {
    /// The id of the transfer that it needs.
    pub fn base(&self) -> Option<u64> {
        if let WholeValue::Patched { base, .. } = self { Some(*base) } else { None }
    }

    pub fn bytes(&self) -> usize {
        match self {
            WholeValue::Absent => 0,
            WholeValue::String(Value { data, .. }) | WholeValue::Packed(data) => data.len(),
            WholeValue::Pages(pages) | WholeValue::Patched { pages, .. } => {
                pages.iter().map(|page| PAGE_FRAMING_BYTES + page.len()).sum()
            }
        }
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        match self {
            WholeValue::Absent => out.put_u8(0),
            WholeValue::String(value) => {
                out.put_u8(1);
                value.encode(out);
            }
            WholeValue::Packed(packed) => {
                out.put_u8(2);
                put_bytes(out, packed);
            }
            WholeValue::Pages(pages) => {
                out.put_u8(3);
                put_pages(out, pages);
            }
            WholeValue::Patched { base, pages } => {
                out.put_u8(4);
                out.put_u64_le(*base);
                put_pages(out, pages);
            }
        }
    }

    pub(crate) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(match get_u8(input, WHAT)? {
            0 => WholeValue::Absent,
            1 => WholeValue::String(Value::decode(input)?),
            2 => WholeValue::Packed(get_bytes(input, WHAT)?),
            3 => WholeValue::Pages(get_pages(input)?),
            4 => WholeValue::Patched { base: get_u64(input, WHAT)?, pages: get_pages(input)? },
            tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        })
    }
}

impl CommandBody for PutValue {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.value.encode(out);
        put_option(out, self.ttl_ms);
        out.put_u8(self.cause);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(PutValue {
            key: get_key(input)?,
            value: WholeValue::decode(input)?,
            ttl_ms: get_option(input, WHAT)?,
            cause: get_u8(input, WHAT)?,
            is_kept: false,
        })
    }
}
