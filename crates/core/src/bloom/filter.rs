//! A filter as a record map, and its reads. Numbers are little-endian.
//!
//! | key | value |
//! | --- | --- |
//! | `h` | the number of bytes that `BF.LOADCHUNK` has yet to bring (8 bytes); the chain's header, without the last link's items |
//! | `n` | the items in the last link (8 bytes), so that an add does not rewrite the header |
//! | an index (4 bytes) | a block of the bits of all links in sequence; absent if it has only zeros |

use std::ops::Range;

use super::Error;
use super::chain::{BITS_MAX, CHAIN_BYTES, FilterChain, FilterLink, LINK_BYTES, LINKS_MAX};
use super::hash::ItemHash;
use crate::collection::{RecordsRef, elements_bytes};
use crate::types::CollectionType;

pub(super) const HEADER_KEY: &[u8] = b"h";
pub(super) const COUNT_KEY: &[u8] = b"n";
/// A block lies inline in a leaf, and has the longest length that the digest hashes by its short path.
pub(super) const BLOCK_BYTES: usize = 240;
/// A block and its key.
pub(super) const BLOCK_RECORD_BYTES: usize = BLOCK_BYTES + 4;
/// Covers the empty tree, the count and the header without its links.
const FIXED_LOGICAL_BYTES: u64 = 576;
const LINK_LOGICAL_BYTES: u64 = 60;

const _: () = assert!(BITS_MAX / 8 / BLOCK_BYTES as u64 <= u32::MAX as u64);

pub(super) type BlockKey = [u8; 4];

/// The block that holds the byte at `offset`, and the byte's place in it.
pub(super) fn locate(offset: u64) -> (BlockKey, usize) {
    let index = (offset / BLOCK_BYTES as u64) as u32;
    (index.to_le_bytes(), (offset % BLOCK_BYTES as u64) as usize)
}

/// An upper bound of the logical size of a filter whose bits take `bit_bytes`.
pub fn logical_bytes_max(bit_bytes: u64, links: usize) -> u64 {
    let block = elements_bytes(CollectionType::Bloom, 1, BLOCK_RECORD_BYTES as u64);
    let header = FIXED_LOGICAL_BYTES + LINK_LOGICAL_BYTES * links.min(LINKS_MAX) as u64;
    bit_bytes.div_ceil(BLOCK_BYTES as u64).saturating_mul(block).saturating_add(header)
}

impl FilterChain {
    /// An upper bound of the filter's logical size, until it scales.
    pub fn logical_bytes(&self) -> u64 {
        logical_bytes_max(self.bytes(), self.links().len())
    }
}

/// The number of missing bytes, and the chain's header.
pub(super) fn stored_header(records: RecordsRef<'_>) -> Result<(u64, &[u8]), Error> {
    let record = records.get(HEADER_KEY).ok_or(Error::Damaged)?;
    let (missing, header) = record.split_first_chunk().ok_or(Error::Damaged)?;
    Ok((u64::from_le_bytes(*missing), header))
}

pub(super) fn stored_count(records: RecordsRef<'_>) -> Result<u64, Error> {
    let count = records.get(COUNT_KEY).and_then(|count| count.try_into().ok());
    count.map(u64::from_le_bytes).ok_or(Error::Damaged)
}

fn block(records: RecordsRef<'_>, key: BlockKey) -> Result<&[u8; BLOCK_BYTES], Error> {
    records
        .get(&key)
        .map_or(Ok(&[0; BLOCK_BYTES]), |block| block.try_into().or(Err(Error::Damaged)))
}

pub(super) fn has_bit(records: RecordsRef<'_>, position: u64) -> Result<bool, Error> {
    let (key, at) = locate(position / 8);
    Ok(block(records, key)?[at] & (1 << (position % 8)) != 0)
}

/// The links of a header, newest first.
pub(super) fn links_of(header: &[u8]) -> impl ExactSizeIterator<Item = FilterLink> {
    header
        .get(CHAIN_BYTES..)
        .unwrap_or_default()
        .as_chunks::<LINK_BYTES>()
        .0
        .iter()
        .rev()
        .map(FilterLink::decode)
}

/// Whether one link has all bits of the item. The header's links are searchable, and have `bits` together.
pub(super) fn search(
    header: &[u8],
    bits: u64,
    hash: ItemHash,
    mut is_set: impl FnMut(u64) -> Result<bool, Error>,
) -> Result<bool, Error> {
    let mut start = bits;
    'links: for link in links_of(header) {
        start -= link.bits;
        for position in hash.positions(link.hashes, link.bits) {
            if !is_set(start + position)? {
                continue 'links;
            }
        }
        return Ok(true);
    }
    Ok(false)
}

/// A complete filter. Invariant: `header` has 1 to `LINKS_MAX` searchable links, with `bits` together.
#[derive(Clone, Copy, Debug)]
pub struct BloomFilter<'a> {
    pub(super) records: RecordsRef<'a>,
    pub(super) header: &'a [u8],
    pub(super) bits: u64,
}

impl<'a> BloomFilter<'a> {
    /// Checks only the fields that a search needs, and allocates nothing.
    ///
    /// # Errors
    /// `Loading` while chunks are missing, because the filter would deny items that it has; `Damaged`.
    pub fn open(records: RecordsRef<'a>) -> Result<Self, Error> {
        let (0, header) = stored_header(records)? else { return Err(Error::Loading) };
        let mut links = links_of(header);
        if links.len() > LINKS_MAX {
            return Err(Error::Damaged);
        }
        match links.try_fold(0, |bits, link| link.is_searchable().then(|| bits + link.bits)) {
            Some(bits @ 1..=BITS_MAX) => Ok(BloomFilter { records, header, bits }),
            _ => Err(Error::Damaged),
        }
    }

    /// The bytes that `open` and `chain` read.
    pub fn header_bytes(&self) -> usize {
        self.header.len()
    }

    pub fn chain(&self) -> Result<FilterChain, Error> {
        Ok(FilterChain::from_header(self.header)?.with_last_items(stored_count(self.records)?))
    }

    pub fn contains(&self, item: &[u8]) -> Result<bool, Error> {
        self.probe(item, &mut 0)
    }

    /// Whether the filter may have the item. Adds the number of tested bits to `probes`.
    pub fn probe(&self, item: &[u8], probes: &mut usize) -> Result<bool, Error> {
        search(self.header, self.bits, ItemHash::of(item), |position| {
            *probes += 1;
            has_bit(self.records, position)
        })
    }

    /// Appends these bytes of the bits of all links. They can be far more than the records hold, so charge them first.
    pub fn read(&self, mut range: Range<u64>, out: &mut Vec<u8>) -> Result<(), Error> {
        if range.end > self.bits / 8 {
            return Err(Error::NoLink);
        }
        while !range.is_empty() {
            let (key, at) = locate(range.start);
            let length = (range.end - range.start).min((BLOCK_BYTES - at) as u64);
            out.extend_from_slice(&block(self.records, key)?[at..at + length as usize]);
            range.start += length;
        }
        Ok(())
    }

    /// Checks that `read` will find no damaged block.
    pub fn check_blocks(&self) -> Result<(), Error> {
        let mut keys = self.records.iter().filter_map(|(key, _)| BlockKey::try_from(key).ok());
        keys.try_for_each(|key| block(self.records, key).map(drop))
    }
}
