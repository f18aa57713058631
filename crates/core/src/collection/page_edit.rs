//! One edit of a page: a tag and its fields.

use super::element::{has_values, is_score, take_bytes, take_usize};
use super::fragments::put_fragment;
use super::large::Trees;
use super::stream::is_entry;
use super::summary::logical_bytes;
use crate::types::CollectionType;
use crate::types::wire::{put_bytes, put_varint};

const PUT: u8 = 1;
const DELETE: u8 = 2;
const INSERT: u8 = 3;
const REMOVE: u8 = 4;
const OVERWRITE: u8 = 5;
const SIDE_PUT: u8 = 6;
const SIDE_REMOVE: u8 = 7;

#[derive(Clone, Copy)]
pub enum Edit<'a> {
    /// For all types but lists.
    Put { key: &'a [u8], value: &'a [u8] },
    /// For types whose ranks depend on the seed.
    Delete { key: &'a [u8] },
    /// For lists.
    Insert { rank: usize, key: &'a [u8] },
    /// For lists and streams.
    Remove { rank: usize, count: usize },
    /// For strings: a part of one chunk, which may grow.
    Overwrite { rank: usize, offset: usize, bytes: &'a [u8] },
    /// Sets the value of a key in the side tree.
    SidePut { key: &'a [u8], value: &'a [u8] },
    /// Removes `count` elements of the side tree, from `rank` on.
    SideRemove { rank: usize, count: usize },
}

pub fn is_seeded(collection_type: CollectionType) -> bool {
    !matches!(collection_type, CollectionType::List | CollectionType::Stream)
}

impl<'a> Edit<'a> {
    fn tag(self) -> u8 {
        match self {
            Edit::Put { .. } => PUT,
            Edit::Delete { .. } => DELETE,
            Edit::Insert { .. } => INSERT,
            Edit::Remove { .. } => REMOVE,
            Edit::Overwrite { .. } => OVERWRITE,
            Edit::SidePut { .. } => SIDE_PUT,
            Edit::SideRemove { .. } => SIDE_REMOVE,
        }
    }

    pub fn payload_bytes(self) -> usize {
        match self {
            Edit::Put { key, value } | Edit::SidePut { key, value } => key.len() + value.len(),
            Edit::Delete { key } | Edit::Insert { key, .. } => key.len(),
            Edit::Remove { .. } | Edit::SideRemove { .. } => 0,
            Edit::Overwrite { bytes, .. } => bytes.len(),
        }
    }

    /// An upper bound of the logical bytes that it adds; `None` if it is invalid for a value with these chunks, or without.
    pub fn growth(self, of: CollectionType, chunk_bytes: Option<usize>) -> Option<u64> {
        let len = self.payload_bytes();
        let within = |offset: usize, max| {
            (len > 0 && offset.saturating_add(len) <= max).then_some(max as u64)
        };
        match (self, chunk_bytes) {
            (Edit::Insert { .. }, Some(max)) => within(0, max),
            (Edit::Overwrite { offset, .. }, _) => within(offset, chunk_bytes?).map(|_| len as u64),
            (Edit::Put { .. } | Edit::Insert { .. } | Edit::SidePut { .. }, _) => {
                Some(logical_bytes(of, 1, len as u64))
            }
            (Edit::Delete { .. } | Edit::Remove { .. } | Edit::SideRemove { .. }, _) => Some(0),
        }
    }

    pub fn encode(self, of: CollectionType, out: &mut Vec<u8>) {
        out.push(self.tag());
        match self {
            Edit::Put { key, value } | Edit::SidePut { key, value } => {
                put_bytes(out, key);
                if has_values(of) {
                    put_bytes(out, value);
                }
            }
            Edit::Delete { key } => put_bytes(out, key),
            Edit::Insert { rank, key } => {
                put_varint(out, rank as u64);
                put_bytes(out, key);
            }
            Edit::Remove { rank, count } | Edit::SideRemove { rank, count } => {
                put_varint(out, rank as u64);
                put_varint(out, count as u64);
            }
            Edit::Overwrite { rank, offset, bytes } => {
                put_varint(out, rank as u64);
                put_varint(out, offset as u64);
                put_bytes(out, bytes);
            }
        }
    }

    /// Appends the fragment at `offset` of the encoded edit, and returns its length.
    pub fn encode_fragment(self, of: CollectionType, offset: usize, out: &mut Vec<u8>) -> usize {
        let (mut head, mut value_head) = (vec![self.tag()], Vec::new());
        let (key, value) = match self {
            Edit::Put { key, value } | Edit::SidePut { key, value } => {
                if has_values(of) {
                    put_varint(&mut value_head, value.len() as u64);
                }
                (key, value)
            }
            Edit::Delete { key } => (key, &[][..]),
            Edit::Insert { rank, key } => {
                put_varint(&mut head, rank as u64);
                (key, &[][..])
            }
            Edit::Remove { .. } | Edit::Overwrite { .. } | Edit::SideRemove { .. } => {
                unreachable!("these fit a page")
            }
        };
        put_varint(&mut head, key.len() as u64);
        put_fragment(out, &[&head[..], key, &value_head[..], value], offset)
    }

    pub fn decode(of: CollectionType, has_side: bool, input: &mut &'a [u8]) -> Option<Self> {
        match *input.split_off_first()? {
            PUT => {
                let key = take_bytes(input)?;
                let value = if has_values(of) { take_bytes(input)? } else { &[] };
                let is_valid = match of {
                    CollectionType::Hash
                    | CollectionType::Set
                    | CollectionType::Json
                    | CollectionType::Bloom => true,
                    CollectionType::List => false,
                    CollectionType::SortedSet => is_score(value),
                    CollectionType::Stream => is_entry(key, value),
                };
                is_valid.then_some(Edit::Put { key, value })
            }
            DELETE if is_seeded(of) => Some(Edit::Delete { key: take_bytes(input)? }),
            INSERT if of == CollectionType::List => {
                Some(Edit::Insert { rank: take_usize(input)?, key: take_bytes(input)? })
            }
            OVERWRITE => Some(Edit::Overwrite {
                rank: take_usize(input)?,
                offset: take_usize(input)?,
                bytes: take_bytes(input)?,
            }),
            REMOVE if !is_seeded(of) => {
                Some(Edit::Remove { rank: take_usize(input)?, count: take_usize(input)? })
            }
            SIDE_PUT if has_side => {
                Some(Edit::SidePut { key: take_bytes(input)?, value: take_bytes(input)? })
            }
            SIDE_REMOVE if has_side => {
                Some(Edit::SideRemove { rank: take_usize(input)?, count: take_usize(input)? })
            }
            _ => None,
        }
    }

    /// An edit that was made for another value is not detected here, but by the digest.
    pub fn apply(self, trees: &mut Trees) {
        match self {
            Edit::Put { key, value } => _ = trees.put(key, value),
            Edit::Delete { key } => {
                if let (rank, Some(_)) = trees.find(key) {
                    trees.remove_found(rank);
                }
            }
            Edit::Insert { rank, key } => trees.put_at(rank, key, false),
            Edit::Remove { rank, count } => trees.remove_range(rank..rank.saturating_add(count)),
            Edit::SidePut { key, value } => trees.edit_side().put(key, value),
            Edit::SideRemove { rank, count } => {
                trees.edit_side().remove_range(rank..rank.saturating_add(count))
            }
            Edit::Overwrite { rank, offset, bytes } => {
                if rank < trees.elements.len() && offset <= trees.chunk(rank).len() {
                    let end = offset + bytes.len();
                    trees.edit_chunk(rank, end, |chunk| chunk[offset..end].copy_from_slice(bytes));
                }
            }
        }
    }
}
