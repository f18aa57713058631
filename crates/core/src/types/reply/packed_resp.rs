//! A RESP value as bytes: the reply of a call or a script in the log, in remembered replies and between nodes.
//!
//! A value is a tag and its content. Tags are append only.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::script::REPLY_DEPTH_MAX;
use crate::types::wire::{self, get_bytes, get_u8, get_u64, get_varint, put_bytes, put_varint};
use crate::types::{FlatReply, RespValue};

const WHAT: &str = "RESP value";
const ERROR_TAG: u8 = 2;
const PUSH_TAG: u8 = 14;

/// Longest encoding that needs no allocation. Locks and rate limiters reply with less, so their replies do not count
/// against the values that a group remembers.
pub const INLINE_BYTES_MAX: usize = 22;

/// An encoded [`RespValue`]. It keeps no other buffer alive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PackedResp(Packed);

/// Invariant: `Heap` only for more than `INLINE_BYTES_MAX` bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Packed {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Heap(Box<Bytes>),
}

impl PackedResp {
    pub fn new(value: &RespValue) -> Self {
        let len = value.packed_bytes();
        if len <= INLINE_BYTES_MAX {
            let mut inline = [0; INLINE_BYTES_MAX];
            pack(value, &mut &mut inline[..]);
            return PackedResp(Packed::Inline(len as u8, inline));
        }
        let mut out = Vec::with_capacity(len);
        pack(value, &mut out);
        PackedResp(Packed::Heap(Box::new(out.into())))
    }

    fn copy_of(encoded: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES_MAX];
        PackedResp(match inline.get_mut(..encoded.len()) {
            Some(used) => {
                used.copy_from_slice(encoded);
                Packed::Inline(encoded.len() as u8, inline)
            }
            None => Packed::Heap(Box::new(Bytes::copy_from_slice(encoded))),
        })
    }

    fn encoded(&self) -> &[u8] {
        match &self.0 {
            Packed::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Packed::Heap(bytes) => bytes,
        }
    }

    /// The value. Its strings share this one's allocation. Malformed bytes give an error reply.
    pub fn unpack(&self) -> RespValue {
        if let Some(value) = unpack_scalar(self.encoded()) {
            return value;
        }
        let mut input = match &self.0 {
            Packed::Inline(..) => Bytes::copy_from_slice(self.encoded()),
            Packed::Heap(bytes) => Bytes::clone(bytes),
        };
        // The deepest JSON value lies within the arrays of paths and of matches, and holds a scalar.
        unpack(&mut input, REPLY_DEPTH_MAX + 3)
            .unwrap_or_else(|error| RespValue::error(format!("UNKNOWN internal: {error}")))
    }

    /// Whether the value is an error reply.
    #[inline]
    pub fn is_error(&self) -> bool {
        self.encoded().first() == Some(&ERROR_TAG)
    }

    pub fn is_push(&self) -> bool {
        self.encoded().first() == Some(&PUSH_TAG)
    }

    /// Whether the value is the null of a string or of an array.
    pub fn is_nil(&self) -> bool {
        matches!(unpack_scalar(self.encoded()), Some(RespValue::Null | RespValue::NullArray))
    }

    /// Bytes held besides the size of the struct.
    pub fn heap_bytes(&self) -> usize {
        match &self.0 {
            Packed::Inline(..) => 0,
            Packed::Heap(bytes) => bytes.len(),
        }
    }

    pub(in crate::types) fn encode(&self, out: &mut BytesMut) {
        put_bytes(out, self.encoded());
    }

    pub(in crate::types) fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        get_bytes(input, WHAT).map(|encoded| Self::copy_of(&encoded))
    }
}

impl RespValue {
    /// The length of its encoding in a [`PackedResp`].
    pub fn packed_bytes(&self) -> usize {
        let varint = |number: u64| (number | 1).ilog2() as usize / 7 + 1;
        let string = |len: usize| varint(len as u64) + len;
        1 + match self {
            RespValue::Simple(text) => string(text.len()),
            RespValue::Error(text) => string(text.len()),
            RespValue::Status(bytes) | RespValue::Bulk(bytes) | RespValue::BigNumber(bytes) => {
                string(bytes.len())
            }
            RespValue::Verbatim(format, text) => string(text.len()) + format.len(),
            RespValue::Integer(number) => varint(zigzag(*number)),
            RespValue::Double(_) => 8,
            RespValue::Null | RespValue::NullArray | RespValue::Bool(_) => 0,
            RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
                varint(items.len() as u64) + items.iter().map(Self::packed_bytes).sum::<usize>()
            }
            RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
                let sizes =
                    pairs.iter().map(|(key, value)| key.packed_bytes() + value.packed_bytes());
                varint(pairs.len() as u64) + sizes.sum::<usize>()
            }
            RespValue::Flat(flat) => 1 + string(flat.bytes()),
            RespValue::ByProtocol(forms) => forms.resp2.packed_bytes() + forms.resp3.packed_bytes(),
        }
    }
}

/// Small negative numbers stay short.
fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

fn from_zigzag(zigzag: u64) -> i64 {
    (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed()
}

fn pack(value: &RespValue, out: &mut impl BufMut) {
    let mut string = |tag: u8, bytes: &[u8]| {
        out.put_u8(tag);
        put_bytes(out, bytes);
    };
    match value {
        RespValue::Simple(text) => string(1, text.as_bytes()),
        RespValue::Status(text) => string(1, text),
        RespValue::Error(text) => string(ERROR_TAG, text.as_bytes()),
        RespValue::Bulk(bytes) => string(3, bytes),
        RespValue::BigNumber(digits) => string(4, digits),
        RespValue::Verbatim(format, text) => {
            string(5, text);
            out.put_slice(format);
        }
        RespValue::Integer(number) => {
            out.put_u8(6);
            put_varint(out, zigzag(*number));
        }
        RespValue::Double(number) => {
            out.put_u8(7);
            out.put_u64_le(number.to_bits());
        }
        RespValue::Null => out.put_u8(8),
        RespValue::NullArray => out.put_u8(9),
        RespValue::Bool(truth) => out.put_u8(10 + u8::from(*truth)),
        RespValue::Array(items) => pack_items(12, items, out),
        RespValue::Set(items) => pack_items(13, items, out),
        RespValue::Push(items) => pack_items(PUSH_TAG, items, out),
        RespValue::Flat(flat) => {
            out.put_u8(17);
            flat.encode(out);
        }
        RespValue::ByProtocol(forms) => {
            out.put_u8(18);
            pack(&forms.resp2, out);
            pack(&forms.resp3, out);
        }
        RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
            out.put_u8(if matches!(value, RespValue::Map(_)) { 15 } else { 16 });
            put_varint(out, pairs.len() as u64);
            for (key, value) in pairs {
                pack(key, out);
                pack(value, out);
            }
        }
    }
}

fn pack_items(tag: u8, items: &[RespValue], out: &mut impl BufMut) {
    out.put_u8(tag);
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| pack(item, out));
}

/// Unpacks the usual replies of writes without an allocation.
fn unpack_scalar(encoded: &[u8]) -> Option<RespValue> {
    match encoded {
        [6, low @ .., top @ ..0x80] if low.len() < 9 && low.iter().all(|byte| *byte >= 0x80) => {
            let zigzag =
                low.iter().rfold(u64::from(*top), |high, byte| high << 7 | u64::from(byte & 0x7f));
            Some(RespValue::Integer(from_zigzag(zigzag)))
        }
        [1, 2, b'O', b'K'] => Some(RespValue::Status(Bytes::from_static(b"OK"))),
        [8] => Some(RespValue::Null),
        [9] => Some(RespValue::NullArray),
        _ => None,
    }
}

fn unpack(input: &mut Bytes, depth_left: usize) -> Result<RespValue, wire::Error> {
    let depth_left = depth_left.checked_sub(1).ok_or(wire::Error::Malformed { what: WHAT })?;
    let items = |input: &mut Bytes| -> Result<Vec<RespValue>, wire::Error> {
        (0..get_varint(input, WHAT)?).map(|_| unpack(input, depth_left)).collect()
    };
    Ok(match get_u8(input, WHAT)? {
        1 => RespValue::Status(get_bytes(input, WHAT)?),
        ERROR_TAG => RespValue::error(String::from_utf8_lossy(&get_bytes(input, WHAT)?)),
        3 => RespValue::Bulk(get_bytes(input, WHAT)?),
        4 => RespValue::BigNumber(get_bytes(input, WHAT)?),
        5 => {
            let text = get_bytes(input, WHAT)?;
            let format = [get_u8(input, WHAT)?, get_u8(input, WHAT)?, get_u8(input, WHAT)?];
            RespValue::Verbatim(format, text)
        }
        6 => RespValue::Integer(from_zigzag(get_varint(input, WHAT)?)),
        7 => RespValue::Double(f64::from_bits(get_u64(input, WHAT)?)),
        8 => RespValue::Null,
        9 => RespValue::NullArray,
        tag @ (10 | 11) => RespValue::Bool(tag == 11),
        12 => RespValue::Array(items(input)?),
        13 => RespValue::Set(items(input)?),
        PUSH_TAG => RespValue::Push(items(input)?),
        tag @ (15 | 16) => {
            let pairs = (0..get_varint(input, WHAT)?)
                .map(|_| Ok((unpack(input, depth_left)?, unpack(input, depth_left)?)));
            let pairs = pairs.collect::<Result<_, wire::Error>>()?;
            if tag == 15 { RespValue::Map(pairs) } else { RespValue::NestedMap(pairs) }
        }
        17 => RespValue::Flat(Box::new(FlatReply::decode(input)?)),
        18 => RespValue::by_protocol(unpack(input, depth_left)?, unpack(input, depth_left)?),
        tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{FlatBuilder, FlatShape};

    #[test]
    fn every_kind_of_value_keeps_its_bytes() {
        let numbers = [0, -1, i64::MIN, i64::MAX].map(RespValue::Integer).to_vec();
        let value = RespValue::Array(vec![
            RespValue::Status("OK".into()),
            RespValue::error("E"),
            RespValue::Map(vec![(RespValue::text("k"), RespValue::BigNumber("1".into()))]),
            RespValue::verbatim("v".to_owned()),
            RespValue::Set(numbers),
            RespValue::Push(vec![RespValue::Double(0.5), RespValue::Null, RespValue::NullArray]),
            RespValue::Bool(false),
            RespValue::Bool(true),
        ]);
        let packed = PackedResp::new(&value);
        assert_eq!(packed.unpack(), value);
        assert_eq!(value.packed_bytes(), packed.encoded().len());
        assert_eq!(
            wire::hex(packed.encoded()),
            "0c0801024f4b0201450f0103016b0401310501767478740d040600060106ffffffffffffffffff01\
             06feffffffffffffffff010e0307000000000000e03f08090a0b"
        );
    }

    #[test]
    fn a_flat_reply_keeps_its_bytes() {
        let mut flat = FlatBuilder::new(FlatShape::Pairs);
        flat.bulk(b"m");
        flat.double(0.5);
        flat.null();
        flat.bulk(&[7; 253]);
        let value = RespValue::NestedMap(vec![(RespValue::text("k"), flat.finish())]);
        let packed = PackedResp::new(&value);
        assert_eq!(packed.unpack(), value);
        assert_eq!(value.packed_bytes(), packed.encoded().len());
        let start = "100103016b11039202016dfe000000000000e03ffffdfd00000000000000";
        assert_eq!(wire::hex(packed.encoded()), format!("{start}{}", "07".repeat(253)));
    }

    #[test]
    fn a_reply_by_protocol_keeps_both_forms() {
        let value = RespValue::by_protocol(RespValue::text("1"), RespValue::Integer(1));
        let packed = PackedResp::new(&value);
        assert_eq!(packed.unpack(), value);
        assert_eq!(wire::hex(packed.encoded()), "120301310602");
    }

    #[test]
    fn a_flat_reply_needs_a_shape_and_whole_elements_and_pairs() {
        for encoded in [&[17, 4, 0][..], &[17, 0, 1, 5], &[17, 0, 2, 254, 0], &[17, 2, 1, 0]] {
            assert!(matches!(PackedResp::copy_of(encoded).unpack(), RespValue::Error(_)));
        }
    }

    #[test]
    fn a_lone_integer_of_any_length_keeps_its_value() {
        for number in (0..64).flat_map(|shift| [i64::MAX >> shift, i64::MIN >> shift, 1 << shift]) {
            let value = RespValue::Integer(number);
            assert_eq!(PackedResp::new(&value).unpack(), value);
        }
    }

    #[test]
    fn a_short_reply_needs_no_allocation() {
        let numbers = [1, 99, 1_700_000_000_000].map(RespValue::Integer).to_vec();
        assert_eq!(PackedResp::new(&RespValue::Array(numbers)).heap_bytes(), 0);
    }

    #[test]
    fn malformed_bytes_are_an_error_reply() {
        for encoded in [&[][..], &[0], &[12, 0xff, 0xff, 0x7f], &[12, 1].repeat(10_000)] {
            assert!(matches!(PackedResp::copy_of(encoded).unpack(), RespValue::Error(_)));
        }
    }
}
