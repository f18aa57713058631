//! The query that validates a read over several shards.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::CommandBody;
use crate::types::commands::fields::{get_key, put_key};
use crate::types::{SLOTS, Slot, wire};

/// Encoded bytes of one key: its hash and its slot, little-endian.
const KEY_BYTES: usize = 6;

/// Asks for a log index after which none of some keys has changed or expired. Only nodes send it, and no log holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastChange {
    /// One of the keys, for routing.
    key: Bytes,
    /// The seed of the hashes.
    pub hash_seed: u64,
    packed: Bytes,
}

impl LastChange {
    pub fn new(key: Bytes, hash_seed: u64, keys: impl Iterator<Item = (u32, Slot)>) -> Self {
        let mut packed = Vec::with_capacity(keys.size_hint().0 * KEY_BYTES);
        for (hash, slot) in keys {
            packed.put_u32_le(hash);
            packed.put_u16_le(slot.0);
        }
        LastChange { key, hash_seed, packed: packed.into() }
    }

    pub fn hashes(&self) -> impl Iterator<Item = u32> {
        self.records().map(|key| u32::from_le_bytes([key[0], key[1], key[2], key[3]]))
    }

    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.records().map(|key| Slot(u16::from_le_bytes([key[4], key[5]])))
    }

    fn records(&self) -> impl Iterator<Item = &[u8; KEY_BYTES]> {
        self.packed.as_chunks::<KEY_BYTES>().0.iter()
    }
}

impl CommandBody for LastChange {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.packed.len()
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        out.put_u64_le(self.hash_seed);
        wire::put_bytes(out, &self.packed);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let what = "last change";
        let (key, hash_seed) = (get_key(input)?, wire::get_u64(input, what)?);
        let query = LastChange { key, hash_seed, packed: wire::get_bytes(input, what)? };
        let is_valid = query.packed.len().is_multiple_of(KEY_BYTES)
            && query.slots().all(|slot| slot.0 < SLOTS);
        is_valid.then_some(query).ok_or(wire::Error::Malformed { what })
    }
}
