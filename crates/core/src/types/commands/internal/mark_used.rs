//! The query by which a follower reports its reads.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{get_bool, get_count};
use crate::types::wire;

/// Ends the idle times of keys. Only nodes send it, and no log holds it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MarkUsed {
    /// The hashes of the keys. Invariant: at most `HASHES_MAX`.
    pub hashes: Vec<u32>,
    /// The follower has served more keys than it can name.
    pub is_all: bool,
}

impl MarkUsed {
    pub const HASHES_MAX: usize = 32 * 1024;
}

impl CommandBody for MarkUsed {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        size_of_val(&self.hashes[..])
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.is_all.into());
        wire::put_varint(out, self.hashes.len() as u64);
        self.hashes.iter().for_each(|hash| out.put_u32_le(*hash));
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "used keys";
        let is_all = get_bool(input, what)?;
        let count = get_count(input, what, Self::HASHES_MAX)?;
        let hashes = (0..count).map(|_| wire::get_u32(input, what)).collect::<Result<_, _>>()?;
        Ok(MarkUsed { hashes, is_all })
    }
}
