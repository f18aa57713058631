//! The binary form of a value: a tag, then its contents. A format of level 4.
//!
//! Lengths, ids, serial numbers and the keys in branches are varints. Other numbers are little-endian.
//!
//! | tag | value | followed by |
//! | --- | --- | --- |
//! | `00`-`7f` | string of that length | UTF-8 |
//! | `80`-`df` | integer 0 to 95 | |
//! | `e0`-`e7` | signed integer | 1 to 8 bytes |
//! | `e8`, `e9` | unsigned integer, float | 8 bytes |
//! | `ea` | float | its thousandths, in 3 bytes, signed |
//! | `eb`, `ec`, `ed` | `null`, `false`, `true` | |
//! | `f0` | string | length, UTF-8 |
//! | `f1`, `f2` | array, object | count, bytes, then values, or names and values |
//! | `f3`, `f4` | paged string, paged array | length or count, root page |
//! | `f5` | paged object | count, root page, root page of the index |

use crate::budget::{Error, ensure};
use crate::number::Number;

/// Most bytes of a stored string's or container's contents within its parent. Longer contents are paged.
pub const INLINE_BYTES_MAX: usize = 1536;

const SHORT_STRING_LAST: u8 = 0x7f;
const SMALL_INT: u8 = 0x80;
const SMALL_INT_LAST: u8 = 0xdf;
const INT: u8 = 0xe0;
const INT_LAST: u8 = 0xe7;
const UINT: u8 = 0xe8;
const FLOAT: u8 = 0xe9;
/// Keeps a float such as `0.5` as short as its text.
const THOUSANDTHS: u8 = 0xea;
pub const NULL: u8 = 0xeb;
const FALSE: u8 = 0xec;
const TRUE: u8 = 0xed;
const STRING: u8 = 0xf0;
const ARRAY: u8 = 0xf1;
const OBJECT: u8 = 0xf2;
const PAGED_STRING: u8 = 0xf3;
const PAGED_ARRAY: u8 = 0xf4;
const PAGED_OBJECT: u8 = 0xf5;

const PADDED_VARINT_BYTES: usize = 5;
const OPEN_HEADER_BYTES: usize = 1 + 2 * PADDED_VARINT_BYTES;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    Null,
    Bool,
    Integer,
    Float,
    String,
    Array,
    Object,
}

/// A value whose header is decoded.
#[derive(Clone, Copy)]
pub enum Decoded<'a> {
    Null,
    Bool(bool),
    Number(Number),
    Sequence(Sequence<'a>),
}

/// A string, array or object.
#[derive(Clone, Copy)]
pub struct Sequence<'a> {
    pub kind: Kind,
    /// Bytes, elements or members. Invariant: fits `u32`.
    pub len: usize,
    pub contents: Contents<'a>,
}

#[derive(Clone, Copy)]
pub enum Contents<'a> {
    Inline(&'a [u8]),
    /// Page ids. Only an object has an index.
    Paged {
        root: u64,
        index: u64,
    },
}

impl Decoded<'_> {
    #[inline]
    pub fn kind(&self) -> Kind {
        match self {
            Decoded::Null => Kind::Null,
            Decoded::Bool(_) => Kind::Bool,
            Decoded::Number(Number::Float(_)) => Kind::Float,
            Decoded::Number(_) => Kind::Integer,
            Decoded::Sequence(sequence) => sequence.kind,
        }
    }
}

#[inline]
pub fn take_bytes<'a>(input: &mut &'a [u8], len: usize) -> Result<&'a [u8], Error> {
    let Some((taken, rest)) = input.split_at_checked(len) else { return Err(Error::Damaged) };
    *input = rest;
    Ok(taken)
}

#[inline]
pub fn take_byte(input: &mut &[u8]) -> Result<u8, Error> {
    let [first, rest @ ..] = *input else { return Err(Error::Damaged) };
    *input = rest;
    Ok(*first)
}

#[inline]
pub fn take_u64(input: &mut &[u8]) -> Result<u64, Error> {
    let Some((bytes, rest)) = input.split_first_chunk() else { return Err(Error::Damaged) };
    *input = rest;
    Ok(u64::from_le_bytes(*bytes))
}

/// Reads 1 to 8 bytes of two's complement.
fn take_signed(input: &mut &[u8], width: usize) -> Result<i64, Error> {
    let bytes = take_bytes(input, width)?;
    let high = bytes.iter().fold(0, |high: u64, byte| (high >> 8) | (u64::from(*byte) << 56));
    Ok(high as i64 >> (64 - 8 * width))
}

#[inline]
pub fn take_varint(input: &mut &[u8]) -> Result<u64, Error> {
    let mut value = 0;
    let mut shift = 0;
    while shift < 64 {
        let byte = take_byte(input)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
        shift += 7;
    }
    Err(Error::Damaged)
}

#[inline]
pub fn take_len(input: &mut &[u8]) -> Result<usize, Error> {
    let len = take_varint(input)?;
    ensure(len <= u32::MAX.into())?;
    Ok(len as usize)
}

/// Splits off one packed value, in constant time.
#[inline]
pub fn take_value<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let mut rest = *input;
    let len = match take_byte(&mut rest)? {
        tag @ ..=SHORT_STRING_LAST => 1 + usize::from(tag),
        SMALL_INT..=SMALL_INT_LAST | NULL | FALSE | TRUE => 1,
        tag @ INT..=INT_LAST => 2 + usize::from(tag - INT),
        UINT | FLOAT => 9,
        THOUSANDTHS => 4,
        tag => {
            take_sequence(tag, &mut rest)?;
            input.len() - rest.len()
        }
    };
    take_bytes(input, len)
}

fn take_sequence<'a>(tag: u8, input: &mut &'a [u8]) -> Result<Sequence<'a>, Error> {
    let kind = match tag {
        STRING | PAGED_STRING => Kind::String,
        ARRAY | PAGED_ARRAY => Kind::Array,
        OBJECT | PAGED_OBJECT => Kind::Object,
        _ => return Err(Error::Damaged),
    };
    let len = take_len(input)?;
    let contents = if tag >= PAGED_STRING {
        ensure(len > 0)?;
        let root = take_varint(input)?;
        let index = if tag == PAGED_OBJECT { take_varint(input)? } else { 0 };
        Contents::Paged { root, index }
    } else {
        let bytes = if tag == STRING { len } else { take_len(input)? };
        ensure(len <= bytes)?;
        Contents::Inline(take_bytes(input, bytes)?)
    };
    Ok(Sequence { kind, len, contents })
}

pub fn decode(mut value: &[u8]) -> Result<Decoded<'_>, Error> {
    let input = &mut value;
    Ok(match take_byte(input)? {
        tag @ ..=SHORT_STRING_LAST => {
            let len = usize::from(tag);
            let contents = Contents::Inline(take_bytes(input, len)?);
            Decoded::Sequence(Sequence { kind: Kind::String, len, contents })
        }
        tag @ SMALL_INT..=SMALL_INT_LAST => Decoded::Number(Number::Int((tag - SMALL_INT).into())),
        tag @ INT..=INT_LAST => {
            Decoded::Number(take_signed(input, usize::from(tag - INT) + 1)?.into())
        }
        UINT => Decoded::Number(take_u64(input)?.into()),
        FLOAT => {
            let float = f64::from_bits(take_u64(input)?);
            ensure(float.is_finite())?;
            Decoded::Number(Number::Float(float))
        }
        THOUSANDTHS => Decoded::Number(Number::Float(take_signed(input, 3)? as f64 / 1000.0)),
        NULL => Decoded::Null,
        tag @ (FALSE | TRUE) => Decoded::Bool(tag == TRUE),
        tag => Decoded::Sequence(take_sequence(tag, input)?),
    })
}

/// `None` for a value of another kind.
pub fn decode_as(value: &[u8], kind: Kind) -> Result<Option<Sequence<'_>>, Error> {
    Ok(match decode(value)? {
        Decoded::Sequence(sequence) if sequence.kind == kind => Some(sequence),
        _ => None,
    })
}

/// The bytes of a short string, from a result of `take_value`.
#[inline]
pub fn short_string(value: &[u8]) -> Option<&[u8]> {
    match value {
        [..=SHORT_STRING_LAST, text @ ..] => Some(text),
        _ => None,
    }
}

/// Whether the value is a container or a paged string.
#[inline]
pub fn may_have_pages(value: &[u8]) -> bool {
    matches!(value, [ARRAY..=u8::MAX, ..])
}

pub fn utf8(bytes: &[u8]) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(|_| Error::Damaged)
}

pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub fn bool_tag(value: bool) -> u8 {
    if value { TRUE } else { FALSE }
}

pub fn put_number(out: &mut Vec<u8>, number: Number) {
    let (tag, bits, width) = match number {
        Number::Int(n) if (0..=i64::from(SMALL_INT_LAST - SMALL_INT)).contains(&n) => {
            return out.push(SMALL_INT + n as u8);
        }
        Number::Int(n) => {
            let width = (65 - (n ^ (n >> 63)).leading_zeros()).div_ceil(8) as u8;
            (INT + width - 1, n as u64, width)
        }
        Number::UInt(n) => (UINT, n, 8),
        Number::Float(float) => {
            let scaled = (float * 1000.0 + 0.5_f64.copysign(float)) as i64;
            let is_exact = (scaled as f64 / 1000.0).to_bits() == float.to_bits();
            match is_exact && scaled.unsigned_abs() < 1 << 23 {
                true => (THOUSANDTHS, scaled as u64, 3),
                false => (FLOAT, float.to_bits(), 8),
            }
        }
    };
    out.push(tag);
    out.extend_from_slice(&bits.to_le_bytes()[..usize::from(width)]);
}

/// Writes an inline string of any length.
pub fn put_string(out: &mut Vec<u8>, text: &[u8]) {
    if text.len() > usize::from(SHORT_STRING_LAST) {
        out.push(STRING);
    }
    put_varint(out, text.len() as u64);
    out.extend_from_slice(text);
}

pub fn put_paged(out: &mut Vec<u8>, kind: Kind, len: usize, root: u64, index: Option<u64>) {
    out.push(match kind {
        Kind::String => PAGED_STRING,
        Kind::Array => PAGED_ARRAY,
        _ => PAGED_OBJECT,
    });
    put_varint(out, len as u64);
    put_varint(out, root);
    if let Some(index) = index {
        put_varint(out, index);
    }
}

/// An inline array or object at the end of a buffer, whose entries are being appended.
pub struct OpenContainer {
    pub kind: Kind,
    pub start: usize,
}

impl OpenContainer {
    pub fn new(out: &mut Vec<u8>, kind: Kind) -> Self {
        let start = out.len();
        out.extend_from_slice(
            &[if kind == Kind::Array { ARRAY } else { OBJECT }; OPEN_HEADER_BYTES],
        );
        OpenContainer { kind, start }
    }

    pub fn entries_start(&self) -> usize {
        self.start + OPEN_HEADER_BYTES
    }

    pub fn fits_inline(&self, out: &[u8]) -> bool {
        out.len() - self.entries_start() <= INLINE_BYTES_MAX
    }

    /// Writes the header. A container that is too long to be stored inline gets padded varints, so that parsing does not
    /// move its entries once for each level of nesting.
    pub fn close(self, out: &mut Vec<u8>, len: usize) {
        let bytes = out.len() - self.entries_start();
        let is_padded = !self.fits_inline(out);
        let mut at = self.start + 1;
        for mut value in [len, bytes] {
            let width =
                if is_padded { PADDED_VARINT_BYTES } else { 1 + usize::from(value >= 0x80) };
            for byte in &mut out[at..at + width] {
                *byte = value as u8 | 0x80;
                value >>= 7;
            }
            at += width;
            out[at - 1] &= 0x7f;
        }
        if !is_padded {
            out.copy_within(self.entries_start().., at);
            out.truncate(at + bytes);
        }
    }
}
