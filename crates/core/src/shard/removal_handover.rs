//! What the source of a migration knew about keys that have existed or were deleted, for the watches and fills that began there
//! (docs/adr/0014-transactions.md). A format of level 6.
//!
//! Its versions are the source's, which mean nothing beside those of the target's own removed keys. So it is kept apart.

use bytes::{BufMut, Bytes, BytesMut};

use super::digest::fold;
use crate::types::wire::{Error, get_u32, get_varint, put_varint};

const WHAT: &str = "handover of removed keys";
const KEYS_MAX: usize = 2 * 1024;

/// Packed into 12 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(C, packed(4))]
pub struct RemovedKey {
    pub version: u64,
    pub hash: u32,
}

impl RemovedKey {
    pub fn digest(self) -> u64 {
        fold(&[self.version, u64::from(self.hash)])
    }

    pub fn encode(self, out: &mut BytesMut) {
        out.put_u32_le(self.hash);
        put_varint(out, self.version);
    }

    /// # Errors
    /// If the input ends early.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        Ok(RemovedKey { hash: get_u32(input, WHAT)?, version: get_varint(input, WHAT)? })
    }
}

/// The hash under which a handover has the deletes of a key. Watches do not look it up.
pub fn hash_of_delete(hash: u32) -> u32 {
    !hash
}

#[derive(Clone, Debug)]
pub struct RemovalHandover {
    /// The source's version. A fill token has only the low bits of an earlier one.
    pub source_version: u64,
    /// Any key may have existed up to this version.
    floor: u64,
    /// The newest. Invariant: at most `KEYS_MAX`, sorted, and all above the floor.
    keys: Vec<RemovedKey>,
}

impl RemovalHandover {
    /// Raises the floor to the keys that it leaves out.
    pub fn new(
        source_version: u64,
        mut floor: u64,
        keys: impl Iterator<Item = RemovedKey>,
    ) -> Self {
        let mut keys = Vec::from_iter(keys);
        if let Some(at) = keys.len().checked_sub(KEYS_MAX + 1) {
            floor = floor.max(keys.select_nth_unstable(at).1.version);
        }
        let mut keys = Vec::from_iter(keys.iter().copied().filter(|key| key.version > floor));
        keys.sort_unstable();
        RemovalHandover { source_version, floor, keys }
    }

    pub fn with(&self, more: impl Iterator<Item = RemovedKey>) -> Self {
        Self::new(self.source_version, self.floor, self.keys.iter().copied().chain(more))
    }

    /// Whether a key of this hash may have existed with a higher version.
    pub fn has_existed_since(&self, hash: u32, version: u64) -> bool {
        let mut newer = self.keys.iter().rev().take_while(|key| key.version > version);
        self.floor > version || newer.any(|key| key.hash == hash)
    }

    pub fn digest(&self) -> u64 {
        let versions = fold(&[self.source_version, self.floor]);
        self.keys.iter().fold(versions, |digest, key| fold(&[digest, key.digest()]))
    }

    pub fn encode(&self, out: &mut BytesMut) {
        put_varint(out, self.source_version);
        put_varint(out, self.floor);
        self.keys.iter().for_each(|key| key.encode(out));
    }

    /// Reads all of the input.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let source_version = get_varint(input, WHAT)?;
        let (floor, mut keys) = (get_varint(input, WHAT)?, Vec::new());
        while !input.is_empty() {
            keys.push(RemovedKey::decode(input)?);
        }
        Ok(Self::new(source_version, floor, keys.into_iter()))
    }
}
