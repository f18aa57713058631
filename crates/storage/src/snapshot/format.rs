//! Bytes of a snapshot file. Append only, guarded by golden bytes.
//!
//! ```text
//! file     header, chunk*, end, trailer
//! header   frame 1: magic, log key, name
//! chunk    frame 2: the chunk
//! end      frame 3: meta, what the reader must have seen
//! trailer  offset of the end frame u64 LE, crc32c of it u32 LE, magic
//! frame    kind u8, length u32 LE, crc32c u32 LE, payload
//! ```
//!
//! The checksum of a header or chunk continues that of the previous frame, so that a missing, duplicated or moved
//! frame is detected; that of the end frame begins with the log key, so that the meta can be trusted before the
//! chunks are read.
//!
//! Every later format must begin with such a header frame and magic, so that this build can tell it from damage.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raftcache_core::types::wire::{get_bytes, get_u32, get_u64, get_varint, put_bytes, put_varint};
use raftcache_core::types::{LogKey, wire};

use crate::key_codec::{get_key, put_key};

/// First and last bytes of a file; the last of them is the version.
pub(crate) const MAGIC: [u8; 8] = *b"rcsnap\0\x01";
pub(crate) const FRAME_HEAD_BYTES: usize = 9;
pub(crate) const TRAILER_BYTES: usize = 20;
/// Longest chunk or meta that a reader accepts, bytes.
pub(crate) const PAYLOAD_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    Header = 1,
    Chunk = 2,
    End = 3,
}

/// Content of the end frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct End {
    pub(crate) meta: Bytes,
    pub(crate) chunks: u64,
    /// Bytes of all chunks.
    pub(crate) bytes: u64,
    /// Running checksum after the last chunk.
    pub(crate) chain: u32,
    /// xxh3 of all chunks' bytes.
    pub(crate) hash: u64,
}

fn checksum(before: u32, kind: Kind, payload: &[u8]) -> u32 {
    let mut head = [kind as u8, 0, 0, 0, 0];
    head[1..].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(before, &head), payload)
}

/// The frame's head and its checksum, which is `before` of the next.
pub(crate) fn frame_head(kind: Kind, before: u32, payload: &[u8]) -> ([u8; 9], u32) {
    let crc = checksum(before, kind, payload);
    let mut head = [0; FRAME_HEAD_BYTES];
    head[0] = kind as u8;
    head[1..5].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    head[5..].copy_from_slice(&crc.to_le_bytes());
    (head, crc)
}

/// Decodes the kind, length and checksum of a frame, not yet verified.
pub(crate) fn read_frame_head(head: [u8; 9]) -> Result<(Kind, usize, u32), wire::Error> {
    let mut input = &head[..];
    let kind = match input.get_u8() {
        1 => Kind::Header,
        2 => Kind::Chunk,
        3 => Kind::End,
        tag => return Err(wire::Error::Tag { what: "frame", tag: tag.into() }),
    };
    let len = input.get_u32_le() as usize;
    if len > PAYLOAD_BYTES_MAX {
        return Err(wire::Error::Malformed { what: "frame length" });
    }
    Ok((kind, len, input.get_u32_le()))
}

/// Fails unless `payload` has the checksum its head claims.
pub(crate) fn check_payload(
    kind: Kind,
    before: u32,
    payload: &[u8],
    crc: u32,
) -> Result<(), wire::Error> {
    if checksum(before, kind, payload) == crc {
        Ok(())
    } else {
        Err(wire::Error::Malformed { what: "frame checksum" })
    }
}

/// The seed of the end frame's checksum.
pub(crate) fn end_seed(key: LogKey) -> u32 {
    let mut bytes = [0; 12];
    bytes[..4].copy_from_slice(&key.group.0.to_le_bytes());
    bytes[4..].copy_from_slice(&key.replica.0.to_le_bytes());
    crc32c::crc32c(&bytes)
}

pub(crate) fn encode_header(key: LogKey, name: &str) -> Bytes {
    let mut out = BytesMut::new();
    out.put_slice(&MAGIC);
    put_key(&mut out, key);
    put_bytes(&mut out, name.as_bytes());
    out.freeze()
}

pub(crate) fn decode_header(mut input: Bytes) -> Result<(LogKey, String), wire::Error> {
    let [name @ .., format] = MAGIC;
    if input.len() < MAGIC.len() || input.split_to(name.len())[..] != name {
        return Err(wire::Error::Malformed { what: "magic" });
    }
    wire::check_format("the file", input.get_u8(), format..=format)?;
    let key = get_key(&mut input)?;
    let name = String::from_utf8(get_bytes(&mut input, "name")?.into())
        .map_err(|_| wire::Error::Malformed { what: "name" })?;
    wire::finish(&input, "header")?;
    Ok((key, name))
}

pub(crate) fn encode_end(end: &End) -> Bytes {
    let mut out = BytesMut::new();
    put_bytes(&mut out, &end.meta);
    put_varint(&mut out, end.chunks);
    put_varint(&mut out, end.bytes);
    out.put_u32_le(end.chain);
    out.put_u64_le(end.hash);
    out.freeze()
}

pub(crate) fn decode_end(mut input: Bytes) -> Result<End, wire::Error> {
    let end = End {
        meta: get_bytes(&mut input, "meta")?,
        chunks: get_varint(&mut input, "chunks")?,
        bytes: get_varint(&mut input, "bytes")?,
        chain: get_u32(&mut input, "chain")?,
        hash: get_u64(&mut input, "hash")?,
    };
    wire::finish(&input, "end")?;
    Ok(end)
}

pub(crate) fn encode_trailer(end_offset: u64) -> [u8; TRAILER_BYTES] {
    let mut out = [0; TRAILER_BYTES];
    out[..8].copy_from_slice(&end_offset.to_le_bytes());
    out[8..12].copy_from_slice(&crc32c::crc32c(&end_offset.to_le_bytes()).to_le_bytes());
    out[12..].copy_from_slice(&MAGIC);
    out
}

pub(crate) fn decode_trailer(trailer: [u8; TRAILER_BYTES]) -> Result<u64, wire::Error> {
    let offset = (&trailer[..8]).get_u64_le();
    if encode_trailer(offset) == trailer {
        Ok(offset)
    } else {
        Err(wire::Error::Malformed { what: "trailer" })
    }
}
