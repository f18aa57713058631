//! Little-endian and varint primitives shared by the log record, the snapshot and the peer frames.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes};

/// Input that cannot be decoded. It comes from a disk or a peer, so decoding never panics. `what` names the field.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    /// Fewer bytes than a field needs.
    #[error("{what}: input ends early")]
    Short { what: &'static str },
    /// An unknown tag.
    #[error("{what}: unknown tag {tag}")]
    Tag { what: &'static str, tag: u64 },
    /// A number out of range, or bytes left over.
    #[error("{what}: malformed")]
    Malformed { what: &'static str },
    #[error(transparent)]
    Newer(#[from] Newer),
}

/// A format above all that this build reads. This is not damage: the data must stay as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what} has format {found}, but this build reads at most {max}: a newer build wrote it")]
pub struct Newer {
    pub what: &'static str,
    pub found: u64,
    pub max: u64,
}

/// Checks a format number: `Newer` above `known`, `Tag` below. Verify the checksum first, so that damage is not taken
/// for a newer format.
pub fn check_format(what: &'static str, found: u8, known: RangeInclusive<u8>) -> Result<(), Error> {
    if found > *known.end() {
        return Err(Newer { what, found: found.into(), max: (*known.end()).into() }.into());
    }
    if known.contains(&found) { Ok(()) } else { Err(Error::Tag { what, tag: found.into() }) }
}

/// Fails only if the decoder met a newer format. For checks that leave damage to a later reader.
pub fn only_newer<T>(decoded: Result<T, Error>) -> Result<(), Newer> {
    match decoded {
        Err(Error::Newer(newer)) => Err(newer),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Appends `value` as LEB128.
pub fn put_varint(out: &mut impl BufMut, mut value: u64) {
    while value >= 0x80 {
        out.put_u8((value as u8) | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

/// Appends length and bytes.
pub fn put_bytes(out: &mut impl BufMut, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// Reads one byte.
pub fn get_u8(input: &mut Bytes, what: &'static str) -> Result<u8, Error> {
    if input.has_remaining() { Ok(input.get_u8()) } else { Err(Error::Short { what }) }
}

/// Reads a little-endian `u32`.
pub fn get_u32(input: &mut Bytes, what: &'static str) -> Result<u32, Error> {
    if input.remaining() >= 4 { Ok(input.get_u32_le()) } else { Err(Error::Short { what }) }
}

/// Reads a little-endian `u64`.
pub fn get_u64(input: &mut Bytes, what: &'static str) -> Result<u64, Error> {
    if input.remaining() >= 8 { Ok(input.get_u64_le()) } else { Err(Error::Short { what }) }
}

/// Reads a little-endian `u128`.
pub fn get_u128(input: &mut Bytes, what: &'static str) -> Result<u128, Error> {
    input.try_get_u128_le().map_err(|_| Error::Short { what })
}

/// Reads a LEB128 number of at most 64 bits.
pub fn get_varint(input: &mut Bytes, what: &'static str) -> Result<u64, Error> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = get_u8(input, what)?;
        let part = u64::from(byte & 0x7f);
        if shift == 63 && part > 1 {
            return Err(Error::Malformed { what });
        }
        value |= part << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Error::Malformed { what })
}

/// Reads a LEB128 number that must fit `T`.
pub fn get_narrow<T: TryFrom<u64>>(input: &mut Bytes, what: &'static str) -> Result<T, Error> {
    T::try_from(get_varint(input, what)?).map_err(|_| Error::Malformed { what })
}

/// Reads length and bytes, without copying. The result keeps the input's buffer alive.
pub fn get_bytes(input: &mut Bytes, what: &'static str) -> Result<Bytes, Error> {
    let len = usize::try_from(get_varint(input, what)?).map_err(|_| Error::Malformed { what })?;
    if input.remaining() < len {
        return Err(Error::Short { what });
    }
    Ok(input.split_to(len))
}

/// Reads length and bytes, which must be UTF-8.
pub fn get_text(input: &mut Bytes, what: &'static str) -> Result<String, Error> {
    String::from_utf8(get_bytes(input, what)?.to_vec()).map_err(|_| Error::Malformed { what })
}

/// Fails unless everything was read.
pub fn finish(input: &Bytes, what: &'static str) -> Result<(), Error> {
    if input.is_empty() { Ok(()) } else { Err(Error::Malformed { what }) }
}

/// Lower-case hex, the notation of golden bytes in tests.
#[cfg(any(test, feature = "testing"))]
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn varint_round_trips(value in any::<u64>()) {
            let mut out = BytesMut::new();
            put_varint(&mut out, value);
            let mut input = out.freeze();
            prop_assert_eq!(get_varint(&mut input, "v"), Ok(value));
            prop_assert!(input.is_empty());
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let mut input = Bytes::from(bytes);
            while !input.is_empty() {
                if get_bytes(&mut input, "b").is_err() { break; }
            }
        }
    }

    #[test]
    fn only_a_format_above_the_known_ones_is_newer() {
        let check = |found| check_format("file", found, 6..=7);
        assert_eq!((check(6), check(7)), (Ok(()), Ok(())));
        assert_eq!(check(5), Err(Error::Tag { what: "file", tag: 5 }));
        assert_eq!(only_newer(check(5)), Ok(()));
        assert_eq!(only_newer(check(8)), Err(Newer { what: "file", found: 8, max: 7 }));
    }

    #[test]
    fn varint_of_more_than_64_bits_is_refused() {
        let mut input = Bytes::from_static(&[0xff; 10]);
        assert_eq!(get_varint(&mut input, "v"), Err(Error::Malformed { what: "v" }));
    }
}
