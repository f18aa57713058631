//! The pieces in which a collection is restored. A cluster with any hash seed accepts them.
//!
//! ```text
//! small   0 | packed collection
//! large   1 | digest u64 | logical bytes varint | number varint | page
//! dated   2 | wall time u64 | a large piece with a side tree (level 3)
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use crate::collection::{
    Large, Pages, page_has_side, page_level, small_level, validate_page, validate_small,
};
use crate::types::limits::TRANSFER_PAGE_BYTES;
use crate::types::wire::{self, get_u8, get_u64, get_varint, put_varint};
use crate::types::{Error, Level, Resource};

const WHAT: &str = "piece of a collection";
const DATED: u8 = 2;
/// How often a sender goes back, because the shard lost its upload or the slot moved.
const RESTARTS_MAX: usize = 8;

/// The value of a `RestorePiece`.
#[derive(Clone, Debug)]
pub enum CollectionPiece {
    Small(Bytes),
    Page(NumberedPage),
}

/// A page, with the totals of its whole collection.
#[derive(Clone, Debug)]
pub struct NumberedPage {
    /// Identifies the upload, so that a second sender of the same collection continues it.
    pub digest: u64,
    /// Lets the shard refuse a collection at its first page.
    pub logical_bytes: u64,
    /// From 0.
    pub number: u64,
    pub page: Bytes,
}

impl CollectionPiece {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            CollectionPiece::Small(packed) => {
                out.put_u8(0);
                out.put_slice(packed);
            }
            CollectionPiece::Page(NumberedPage { digest, logical_bytes, number, page }) => {
                out.put_u8(1);
                out.put_u64_le(*digest);
                put_varint(&mut out, *logical_bytes);
                put_varint(&mut out, *number);
                out.put_slice(page);
            }
        }
        out.freeze()
    }

    /// Reads the framing, in constant time.
    ///
    /// # Errors
    /// If that is malformed.
    pub fn decode(mut input: Bytes) -> Result<Self, wire::Error> {
        match get_u8(&mut input, WHAT)? {
            DATED if input.get(8) == Some(&1) => {
                let piece = Self::decode(input.slice(8..))?;
                piece.has_side().then_some(piece).ok_or(wire::Error::Malformed { what: WHAT })
            }
            0 => Ok(CollectionPiece::Small(input)),
            1 => Ok(CollectionPiece::Page(NumberedPage {
                digest: get_u64(&mut input, WHAT)?,
                logical_bytes: get_varint(&mut input, WHAT)?,
                number: get_varint(&mut input, WHAT)?,
                page: input,
            })),
            tag => Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
        }
    }

    /// # Errors
    /// If the elements are malformed.
    pub fn validate(&self) -> Result<(), wire::Error> {
        match self {
            CollectionPiece::Small(packed) => validate_small(packed).map(drop),
            CollectionPiece::Page(numbered) => validate_page(&numbered.page).map(drop),
        }
    }

    /// Whether the collection has a side tree. A shard needs the wall time to store it.
    pub fn has_side(&self) -> bool {
        matches!(self, CollectionPiece::Page(numbered) if page_has_side(&numbered.page))
    }

    /// Adds the sender's wall time to an encoded piece that needs one, for a shard that does not know it.
    pub fn dated(piece: Bytes, wall_ms: u64) -> Bytes {
        match Self::decode(piece.clone()) {
            Ok(decoded) if decoded.has_side() => {
                [&[DATED][..], &wall_ms.to_le_bytes(), &decoded.encode()[..]].concat().into()
            }
            _ => piece,
        }
    }

    /// The wall time that `dated` has added.
    pub fn date_ms(piece: &[u8]) -> Option<u64> {
        piece.strip_prefix(&[DATED])?.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// The lowest level that can store it.
    pub fn level(&self) -> Level {
        match self {
            CollectionPiece::Small(packed) => small_level(packed),
            CollectionPiece::Page(numbered) => page_level(&numbered.page),
        }
    }

    /// Logical bytes of the whole collection.
    pub fn logical_bytes(&self) -> u64 {
        match self {
            CollectionPiece::Small(packed) => packed.len() as u64,
            CollectionPiece::Page(numbered) => numbered.logical_bytes,
        }
    }
}

/// Encodes the pieces of a large collection that a shard asks for.
#[derive(Debug)]
pub struct PieceSource {
    tree: Large,
    pages: Pages,
    /// The number of the next item of `pages`.
    next: u64,
    restarts: usize,
}

impl PieceSource {
    pub fn new(tree: Large) -> Self {
        PieceSource { pages: tree.pages(TRANSFER_PAGE_BYTES), tree, next: 0, restarts: 0 }
    }

    /// Whether the last piece was returned.
    pub fn is_done(&self) -> bool {
        self.pages.is_done()
    }

    /// The piece with this number.
    ///
    /// # Errors
    /// If the shard has asked for an earlier piece too often, or waits for pieces of another sender.
    pub fn piece(&mut self, number: u64) -> Result<Bytes, Error> {
        if number < self.next {
            if self.restarts == RESTARTS_MAX {
                return Err(Error::exhausted(Resource::UploadRestarts, RESTARTS_MAX));
            }
            *self =
                PieceSource { restarts: self.restarts + 1, ..PieceSource::new(self.tree.clone()) };
        }
        let skipped = usize::try_from(number - self.next).unwrap_or(usize::MAX);
        let page =
            self.pages.nth(skipped).ok_or_else(|| Error::exhausted(Resource::KeyUploads, 1))?;
        self.next = number + 1;
        let (digest, logical_bytes) = (self.tree.digest(), self.tree.logical_bytes());
        Ok(CollectionPiece::Page(NumberedPage { digest, logical_bytes, number, page }).encode())
    }
}
