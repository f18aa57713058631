//! The bytes of the large replies that migrate with their slots. A format of level 6.
//!
//! They are too long to send behind the fence, and never change. So the leader sends them ahead, in pieces, and the
//! sessions behind the fence refer to them by the version of their write.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use crate::types::limits::MIGRATION_PART_BYTES;
use crate::types::wire::{Error, get_bytes, get_varint, put_bytes, put_varint};

/// The tag in migrations, and among the staged records of a snapshot.
pub const RECORD_MIGRATING_REPLY: u8 = 36;

/// Encoded replies, by the version of their write.
pub type EncodedReplies = BTreeMap<u64, Bytes>;

#[derive(Debug)]
pub struct MigratingPiece {
    version: u64,
    /// The next bytes of the reply. Empty if the source has forgotten the reply.
    bytes: Bytes,
}

impl MigratingPiece {
    pub fn to_record(&self) -> Bytes {
        let mut out = BytesMut::from(&[RECORD_MIGRATING_REPLY][..]);
        put_varint(&mut out, self.version);
        put_bytes(&mut out, &self.bytes);
        out.freeze()
    }

    /// Reads a record after its tag.
    ///
    /// # Errors
    /// If the bytes are malformed.
    pub fn decode(input: &mut Bytes) -> Result<Self, Error> {
        let what = "migrating reply";
        let version = get_varint(input, what)?;
        // A slice would keep the chunk alive.
        Ok(MigratingPiece { version, bytes: Bytes::copy_from_slice(&get_bytes(input, what)?) })
    }
}

/// How many bytes of each reply the leader has sent. Not replicated.
#[derive(Debug, Default)]
pub struct SentReplies(BTreeMap<u64, usize>);

impl SentReplies {
    pub fn unsent_pieces(&self, replies: &EncodedReplies) -> usize {
        let unsent = replies.iter().map(|(version, encoded)| {
            (encoded.len() - self.0.get(version).unwrap_or(&0)).div_ceil(MIGRATION_PART_BYTES)
        });
        unsent.sum()
    }

    /// An empty piece for each sent reply that is no longer among `replies`, and then one unsent piece.
    pub fn next_pieces(&mut self, replies: &EncodedReplies) -> Vec<MigratingPiece> {
        let gone = self.0.extract_if(.., |version, _| !replies.contains_key(version));
        let mut pieces = Vec::from_iter(
            gone.map(|(version, _)| MigratingPiece { version, bytes: Bytes::new() }),
        );
        pieces.extend(replies.iter().find_map(|(&version, encoded)| {
            let sent = self.0.entry(version).or_default();
            let bytes = encoded.slice(*sent..encoded.len().min(*sent + MIGRATION_PART_BYTES));
            *sent += bytes.len();
            (!bytes.is_empty()).then_some(MigratingPiece { version, bytes })
        }));
        pieces
    }
}

/// The pieces that the target has received.
#[derive(Clone, Debug, Default)]
pub struct StagedReplies(BTreeMap<u64, Vec<Bytes>>);

impl StagedReplies {
    pub fn add(&mut self, MigratingPiece { version, bytes }: MigratingPiece) {
        match bytes.is_empty() {
            true => drop(self.0.remove(&version)),
            false => self.0.entry(version).or_default().push(bytes),
        }
    }

    pub fn pieces(&self) -> impl Iterator<Item = MigratingPiece> {
        self.0.iter().flat_map(|(&version, pieces)| {
            pieces.iter().map(move |bytes| MigratingPiece { version, bytes: bytes.clone() })
        })
    }

    pub fn bytes(&self) -> usize {
        self.0.values().flatten().map(Bytes::len).sum()
    }

    /// Removes the pieces of a reply, and joins them.
    pub fn take(&mut self, version: u64) -> Bytes {
        self.0.remove(&version).unwrap_or_default().concat().into()
    }
}
