//! Numbers and strings.
//!
//! | first byte | meaning |
//! | --- | --- |
//! | `00nnnnnn`, `01nnnnnn` | a number of 6 or 14 bits; in a string, its length |
//! | `0x80`, `0x81` | the same in the next 4 or 8 bytes, big-endian |
//! | `0xc0` to `0xc2` | a string that is an integer of 1, 2 or 4 bytes, little-endian |
//! | `0xc3` | a string in LZF, after its compressed and its plain length |

use std::borrow::Cow;

use super::error::{Error, intact, within};
use super::lzf;

pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    match number {
        0..0x40 => out.push(number as u8),
        0x40..0x4000 => out.extend((number as u16 | 0x4000).to_be_bytes()),
        0x4000..=0xffff_ffff => out.extend([0x80].into_iter().chain((number as u32).to_be_bytes())),
        _ => out.extend([0x81].into_iter().chain(number.to_be_bytes())),
    }
}

pub fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    put_number(out, string.len() as u64);
    out.extend_from_slice(string);
}

pub(super) fn decimal(number: i64) -> Cow<'static, [u8]> {
    number.to_string().into_bytes().into()
}

/// A cursor over untrusted bytes. A read beyond their end fails with `Damaged`.
#[derive(Clone, Debug)]
pub struct RdbReader<'a> {
    pub(super) rest: &'a [u8],
    /// Plain bytes of the compressed strings so far.
    pub(super) inflated_bytes: usize,
    inflated_bytes_max: usize,
}

impl<'a> RdbReader<'a> {
    /// The limit is for all compressed strings together.
    pub fn new(bytes: &'a [u8], inflated_bytes_max: usize) -> Self {
        RdbReader { rest: bytes, inflated_bytes: 0, inflated_bytes_max }
    }

    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub fn byte(&mut self) -> Result<u8, Error> {
        self.rest.split_off_first().copied().ok_or(Error::Damaged)
    }

    pub(super) fn bytes(&mut self, length: usize) -> Result<&'a [u8], Error> {
        self.rest.split_off(..length).ok_or(Error::Damaged)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.bytes(N)?.try_into().map_err(|_| Error::Damaged)
    }

    /// A little-endian integer of 1 to 8 bytes.
    pub(super) fn signed(&mut self, width: usize) -> Result<i64, Error> {
        let mut bytes = [0; 8];
        bytes[8 - width..].copy_from_slice(self.bytes(width)?);
        Ok(i64::from_le_bytes(bytes) >> (64 - 8 * width))
    }

    pub(super) fn number(&mut self) -> Result<u64, Error> {
        match self.byte()? {
            first @ 0..0x40 => Ok(first.into()),
            first @ 0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(Error::Damaged),
        }
    }

    pub(super) fn length(&mut self) -> Result<usize, Error> {
        self.number()?.try_into().map_err(|_| Error::Damaged)
    }

    pub fn string(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        self.string_within(usize::MAX)
    }

    /// Allocates at most `bytes_max` to decompress.
    pub(super) fn string_within(&mut self, bytes_max: usize) -> Result<Cow<'a, [u8]>, Error> {
        if !matches!(self.rest, [0xc0..=0xc3, ..]) {
            let length = self.length()?;
            return self.bytes(length).map(Cow::Borrowed);
        }
        if let power @ 0..=2 = self.byte()? & 3 {
            return self.signed(1 << power).map(decimal);
        }
        let (compressed, plain) = self.compressed(bytes_max)?;
        lzf::inflate(compressed, plain).map(Cow::Owned)
    }

    /// Passes a string, and returns its declared length. A compressed one counts as if it were read.
    pub(super) fn skip_string(&mut self) -> Result<usize, Error> {
        let [0xc3, rest @ ..] = self.rest else { return Ok(self.string()?.len()) };
        self.rest = rest;
        self.compressed(usize::MAX).map(|(_, plain)| plain)
    }

    /// The bytes of a string in LZF, and its plain length.
    fn compressed(&mut self, bytes_max: usize) -> Result<(&'a [u8], usize), Error> {
        let (stored, plain) = (self.length()?, self.length()?);
        let compressed = self.bytes(stored)?;
        intact(plain <= stored.saturating_mul(lzf::RATIO_MAX))?;
        within(plain, bytes_max.min(self.inflated_bytes_max - self.inflated_bytes))?;
        self.inflated_bytes += plain;
        Ok((compressed, plain))
    }
}
