//! The CBOR (RFC 8949) that RedisJSON writes: definite lengths, and little-endian typed arrays (RFC 8746).

use super::document_text::DocumentText;
use crate::rdb::error::{Error, intact};
use crate::rdb::primitives::RdbReader;

const MAJOR_UNSIGNED: u8 = 0;
const MAJOR_NEGATIVE: u8 = 1;
const MAJOR_BYTES: u8 = 2;
const MAJOR_TEXT: u8 = 3;
const MAJOR_ARRAY: u8 = 4;
const MAJOR_MAP: u8 = 5;
const MAJOR_TAG: u8 = 6;
/// RedisJSON's own tag, for arrays of bfloat16.
const TAG_BFLOAT16: u64 = 0x1_0000;

pub(super) fn transcode(cbor: &[u8], text: &mut DocumentText) -> Result<(), Error> {
    let mut input = RdbReader::new(cbor, 0);
    value(&mut input, text)?;
    intact(input.is_empty())
}

/// The first byte of an item, and its argument.
fn head(input: &mut RdbReader<'_>) -> Result<(u8, u64), Error> {
    let first = input.byte()?;
    let argument = match first % 32 {
        short @ ..24 => short.into(),
        long @ 24..28 => {
            let bytes = input.bytes(1 << (long - 24))?;
            bytes.iter().fold(0, |high, byte| high << 8 | u64::from(*byte))
        }
        _ => return Err(Error::Damaged),
    };
    Ok((first, argument))
}

fn string<'a>(input: &mut RdbReader<'a>, major: u8) -> Result<&'a [u8], Error> {
    let (first, length) = head(input)?;
    intact(first >> 5 == major)?;
    input.bytes(length.try_into().map_err(|_| Error::Damaged)?)
}

fn value(input: &mut RdbReader<'_>, text: &mut DocumentText) -> Result<(), Error> {
    if input.rest.first().is_some_and(|first| first >> 5 == MAJOR_TEXT) {
        return text.string(string(input, MAJOR_TEXT)?);
    }
    let (first, argument) = head(input)?;
    match (first >> 5, first) {
        (MAJOR_UNSIGNED, _) => text.formatted(format_args!("{argument}")),
        (MAJOR_NEGATIVE, _) => {
            let below = i64::try_from(argument).map_err(|_| Error::Damaged)?;
            text.formatted(format_args!("{}", -1 - below))
        }
        (MAJOR_ARRAY, _) => text.container(b"[]", argument, &mut |text| value(input, text)),
        (MAJOR_MAP, _) => text.container(b"{}", argument, &mut |text| {
            text.string(string(input, MAJOR_TEXT)?)?;
            text.raw(b":")?;
            value(input, text)
        }),
        (MAJOR_TAG, _) => typed_array(argument, string(input, MAJOR_BYTES)?, text),
        (_, 0xf4) => text.raw(b"false"),
        (_, 0xf5) => text.raw(b"true"),
        (_, 0xf6) => text.raw(b"null"),
        (_, 0xf9) => text.double(half(argument as u16).into()),
        (_, 0xfa) => text.double(f32::from_bits(argument as u32).into()),
        (_, 0xfb) => text.double(f64::from_bits(argument)),
        _ => Err(Error::Damaged),
    }
}

fn typed_array(tag: u64, bytes: &[u8], text: &mut DocumentText) -> Result<(), Error> {
    let width = match tag {
        64 | 72 => 1,
        69 | 77 | 84 | TAG_BFLOAT16 => 2,
        70 | 78 | 85 => 4,
        71 | 79 | 86 => 8,
        _ => return Err(Error::Damaged),
    };
    let mut input = RdbReader::new(bytes, 0);
    text.container(b"[]", bytes.len().div_ceil(width) as u64, &mut |text| {
        let signed = input.signed(width)?;
        let bits = signed.cast_unsigned() & (u64::MAX >> (64 - 8 * width));
        match tag {
            64..=71 => text.formatted(format_args!("{bits}")),
            72..=79 => text.formatted(format_args!("{signed}")),
            84 => text.double(half(bits as u16).into()),
            // RedisJSON shows the shortest text of the single: 0.3, and not 0.30000001192092896.
            85 => text.formatted(format_args!("{:e}", f32::from_bits(bits as u32))),
            86 => text.double(f64::from_bits(bits)),
            _ => text.double(f32::from_bits((bits as u32) << 16).into()),
        }
    })
}

/// Widens a binary16 of IEEE 754, exactly.
fn half(bits: u16) -> f32 {
    let (exponent, fraction) = (u32::from(bits >> 10) % 32, bits % 1024);
    let magnitude = match exponent {
        0 => f32::from(fraction) / 16_777_216.0,
        31 => f32::INFINITY,
        _ => f32::from_bits((exponent + 112) << 23 | u32::from(fraction) << 13),
    };
    if bits < 0x8000 { magnitude } else { -magnitude }
}
