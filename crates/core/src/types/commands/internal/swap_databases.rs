//! `SwapDatabases`: a shard's part of `SWAPDB`. It takes effect only as a write of a prepared batch, in that batch's slots.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::Database;
use crate::types::commands::body::CommandBody;
use crate::types::database::split_stored_key;
use crate::types::wire::{Error, get_u8};

/// Invariant: the two databases differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SwapDatabases([Database; 2]);

impl SwapDatabases {
    /// `None` if there is nothing to swap.
    pub fn new(first: Database, second: Database) -> Option<Self> {
        (first != second).then_some(SwapDatabases([first, second]))
    }

    pub fn databases(self) -> [Database; 2] {
        self.0
    }

    /// The stored keys with this key's name in both databases; `None` if the key is in neither.
    pub fn pair_of(self, stored: &[u8]) -> Option<[Bytes; 2]> {
        let (database, name) = split_stored_key(stored);
        let stored_in = |database: Database| database.stored_key(Bytes::copy_from_slice(name));
        self.0.contains(&database).then(|| self.0.map(stored_in))
    }
}

impl CommandBody for SwapDatabases {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn encode(&self, out: &mut BytesMut) {
        out.put_slice(&self.0.map(Database::number));
    }

    fn decode(input: &mut Bytes) -> Result<Self, Error> {
        const WHAT: &str = "databases to swap";
        let both = Database::new(get_u8(input, WHAT)?).zip(Database::new(get_u8(input, WHAT)?));
        both.and_then(|(first, second)| Self::new(first, second))
            .ok_or(Error::Malformed { what: WHAT })
    }
}
