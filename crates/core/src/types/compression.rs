//! The stored form of a compressed string (docs/adr/0008-memory-layout.md), from level 2 on:
//!
//! ```text
//! codec u8 | plain length u32, little-endian | one LZ4 block or Zstandard frame
//! ```
//!
//! It is always shorter than the plain value. Apply never compresses: the output depends on the library's version.
//!
//! The stored length is the logical size, but comparisons, work and reply budgets use the plain length. Decompression
//! must exactly fill that length, at most 1 MiB. Restores and follower clusters verify that before they store a value.

use std::borrow::Cow;
use std::cell::RefCell;

use bytes::Bytes;
use lz4_flex::block::{self as lz4, CompressTable};
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use super::limits::FLAT_VALUE_BYTES_MAX;
use super::{Value, ValueKind, wire};

const HEADER_BYTES: usize = 5;
/// Each read pays for decompression, so a value must shrink by one part in this many.
const SAVED_SHARE_MIN: usize = 8;
const ZSTD_LEVEL: i32 = 1;
const MALFORMED: wire::Error = wire::Error::Malformed { what: "compressed value" };

// Scratch memory, created at a thread's first use. No result depends on earlier calls.
thread_local! {
    static OUTPUT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    // A small table would turn into a large one at the first long value, and change later output.
    static LZ4_TABLE: RefCell<CompressTable> = RefCell::new(CompressTable::large());
    static ZSTD_COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("fails only without memory"));
    static ZSTD_DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// `cache.compression`. The numbers are tags. They differ from those of `CollectionPiece`, which shares an RPC with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Codec {
    Off = 0,
    Lz4 = 0x81,
    Zstd = 0x82,
}

impl Codec {
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// Never `Off`.
    pub fn from_tag(tag: u8) -> Option<Self> {
        [Codec::Lz4, Codec::Zstd].into_iter().find(|codec| codec.tag() == tag)
    }

    /// `None` if the value does not shrink enough.
    fn compress(self, plain: &[u8], output: &mut Vec<u8>) -> Option<Bytes> {
        const FITS: &str = "the output has the codec's worst-case size";
        let bound =
            lz4::get_maximum_output_size(plain.len()).max(zstd::compress_bound(plain.len()));
        output.resize(output.len().max(HEADER_BYTES + bound), 0);
        output[0] = self.tag();
        output[1..HEADER_BYTES].copy_from_slice(&(plain.len() as u32).to_le_bytes());
        let payload = &mut output[HEADER_BYTES..][..bound];
        let payload_bytes = match self {
            Codec::Off => return None,
            Codec::Lz4 => LZ4_TABLE
                .with_borrow_mut(|table| lz4::compress_into_with_table(plain, payload, table))
                .expect(FITS),
            Codec::Zstd => ZSTD_COMPRESSOR
                .with_borrow_mut(|context| context.compress_to_buffer(plain, payload))
                .expect(FITS),
        };
        let stored = &output[..HEADER_BYTES + payload_bytes];
        (stored.len() + plain.len().div_ceil(SAVED_SHARE_MIN) <= plain.len())
            .then(|| Bytes::copy_from_slice(stored))
    }
}

/// The codec and the plain length.
///
/// # Errors
/// If the codec is unknown, or the length is impossible.
pub fn header(stored: &[u8]) -> Result<(Codec, usize), wire::Error> {
    let [tag, length @ ..] = *stored.first_chunk::<HEADER_BYTES>().ok_or(MALFORMED)?;
    let plain_bytes = u32::from_le_bytes(length) as usize;
    let is_possible = stored.len() < plain_bytes && plain_bytes <= FLAT_VALUE_BYTES_MAX;
    Ok((Codec::from_tag(tag).filter(|_| is_possible).ok_or(MALFORMED)?, plain_bytes))
}

/// Both libraries write into the given slice only. Zstandard allocates no window in a single-pass call.
fn decompress(stored: &[u8]) -> Result<Vec<u8>, wire::Error> {
    let (codec, plain_bytes) = header(stored)?;
    let (payload, mut plain) = (&stored[HEADER_BYTES..], vec![0; plain_bytes]);
    let written = match codec {
        Codec::Off => None,
        Codec::Lz4 => lz4::decompress_into(payload, &mut plain).ok(),
        Codec::Zstd => ZSTD_DECOMPRESSOR
            .with_borrow_mut(|context| context.decompress_to_buffer(payload, &mut plain[..]))
            .ok(),
    };
    if written == Some(plain_bytes) { Ok(plain) } else { Err(MALFORMED) }
}

/// The length that clients see. Never less than the stored length, even if the header is malformed.
#[inline]
pub fn plain_len(kind: ValueKind, stored: &[u8]) -> usize {
    match kind.is_compressed() {
        true => header(stored).map_or(stored.len(), |(_, plain_bytes)| plain_bytes),
        false => stored.len(),
    }
}

/// The bytes that clients see of a cache entry's value.
///
/// # Panics
/// If the value is damaged. It was checked when it entered the cluster, and checksums covered each later transfer.
#[inline]
pub fn plain(kind: ValueKind, stored: &[u8]) -> Cow<'_, [u8]> {
    match kind.is_compressed() {
        true => decompress(stored).expect("memory holds what was written to it").into(),
        false => stored.into(),
    }
}

impl Value {
    /// Leaves a value unchanged if it is compressed already, too long, or does not shrink enough.
    pub fn compress(&mut self, codec: Codec) {
        if !self.kind.is_compressed()
            && self.data.len() <= FLAT_VALUE_BYTES_MAX
            && let Some(data) = OUTPUT.with_borrow_mut(|output| codec.compress(&self.data, output))
        {
            *self = Value { data, kind: self.kind.compressed() };
        }
    }

    /// The length that clients see.
    #[inline]
    pub fn plain_len(&self) -> usize {
        plain_len(self.kind, &self.data)
    }

    /// The value that clients see.
    ///
    /// # Errors
    /// If it does not decompress to exactly its recorded length.
    pub fn into_plain(self) -> Result<Value, wire::Error> {
        match self.kind.is_compressed() {
            true => Ok(Value { data: decompress(&self.data)?.into(), kind: self.kind.plain() }),
            false => Ok(self),
        }
    }
}

#[cfg(test)]
mod tests {
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    const CODECS: [Codec; 2] = [Codec::Lz4, Codec::Zstd];

    fn text(bytes: usize) -> Value {
        Value { data: "ab".repeat(bytes / 2).into(), kind: ValueKind::Text }
    }

    fn compressed(mut value: Value, codec: Codec) -> Value {
        value.compress(codec);
        value
    }

    #[test]
    fn a_value_is_compressed_once_and_comes_back() {
        for codec in CODECS {
            for bytes in [64, FLAT_VALUE_BYTES_MAX, 2_000] {
                let stored = compressed(text(bytes), codec);
                assert_eq!(header(&stored.data), Ok((codec, bytes)));
                assert_eq!(compressed(stored.clone(), Codec::Zstd), stored);
                assert!(stored.into_plain() == Ok(text(bytes)), "{codec:?}, {bytes}");
            }
        }
    }

    #[test]
    fn a_value_that_hardly_shrinks_stays_plain() {
        let noise = (0..500u64).flat_map(|n| xxh3_64(&n.to_le_bytes()).to_le_bytes());
        let noise = Value { data: noise.chain([0; 300]).collect(), kind: ValueKind::Bytes };
        for value in [noise, text(0), text(8)] {
            for codec in CODECS {
                assert_eq!(compressed(value.clone(), codec), value);
            }
        }
    }

    #[test]
    fn a_wrong_length_or_a_cut_payload_is_refused() {
        for codec in CODECS {
            let stored = compressed(text(4_000), codec).data;
            for length in [0, 100, 3_999, 4_001, FLAT_VALUE_BYTES_MAX as u32 + 1, u32::MAX] {
                let changed = [&stored[..1], &length.to_le_bytes(), &stored[HEADER_BYTES..]];
                assert_eq!(decompress(&changed.concat()), Err(MALFORMED), "{codec:?}, {length}");
            }
            for end in 0..stored.len() {
                assert_eq!(decompress(&stored[..end]), Err(MALFORMED), "{codec:?}, {end}");
            }
            assert_eq!(decompress(&stored).unwrap(), text(4_000).data, "the context still works");
        }
    }

    /// These bytes belong to level 2.
    #[test]
    fn golden_bytes_stay_readable() {
        let lz4 = b"\x81\x40\0\0\0\x1fa\x01\0\x27\x50aaaaa";
        let zstd = b"\x82\x40\0\0\0\x28\xb5\x2f\xfd\x20\x40\x03\x02\0a";
        assert_eq!(decompress(lz4).unwrap(), [b'a'; 64]);
        assert_eq!(decompress(zstd).unwrap(), [b'a'; 64]);
    }
}
