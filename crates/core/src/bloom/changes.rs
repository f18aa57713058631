//! The writes of one command. They are collected and measured first, so a command that fails has changed nothing.
//!
//! No write clears a bit, so a filter never forgets an item.

use std::collections::BTreeMap;

use super::Error;
use super::chain::FilterChain;
use super::filter::{
    BLOCK_BYTES, BLOCK_RECORD_BYTES, BlockKey, COUNT_KEY, HEADER_KEY, locate, stored_header,
};
use crate::collection::{Collection, RecordsRef};
use crate::types::CollectionType;

#[derive(Default, Debug)]
pub struct FilterChanges<'a> {
    /// A new header record.
    header: Option<Vec<u8>>,
    /// The bytes that hold the bits of all links.
    pub(super) bit_bytes: u64,
    pub(super) last_items: Option<u64>,
    /// The bits to set, by the index of their 64-bit word.
    pub(super) words: BTreeMap<u64, u64>,
    /// The bits of a dump, and their offset in bytes.
    chunk: (u64, &'a [u8]),
    logical_bytes_max: Option<u64>,
}

impl<'a> FilterChanges<'a> {
    /// Makes a filter without set bits.
    pub fn create(chain: &FilterChain) -> Self {
        let mut changes = FilterChanges::default();
        changes.set_chain(chain, 0);
        changes
    }

    /// Makes a filter that waits for its chunks.
    pub fn begin_load(chain: &FilterChain) -> Self {
        let mut changes = FilterChanges::default();
        changes.set_chain(chain, chain.bytes());
        changes
    }

    /// Sets the bits of a chunk that starts at `offset`. A chunk may come twice.
    pub fn load(records: RecordsRef<'_>, offset: u64, bytes: &'a [u8]) -> Result<Self, Error> {
        let (missing, header) = stored_header(records)?;
        let chain = FilterChain::from_header(header)?;
        let link_end = chain.rest_of_link(offset).ok_or(Error::NoLink)?.end;
        let end = offset + bytes.len() as u64;
        if end > link_end {
            return Err(Error::BeyondLink);
        }
        let bit_bytes = chain.bytes();
        let loaded = bit_bytes.checked_sub(missing).ok_or(Error::Damaged)?;
        if offset > loaded {
            return Err(Error::SkippedChunk);
        }
        let header = (end > loaded).then(|| header_record(bit_bytes - end, header));
        Ok(FilterChanges { header, bit_bytes, chunk: (offset, bytes), ..FilterChanges::default() })
    }

    /// The stored bytes that `load` reads, however short its chunk is.
    pub fn load_work_bytes(records: RecordsRef<'_>) -> usize {
        records.get(HEADER_KEY).map_or(0, <[u8]>::len)
    }

    pub(super) fn set_chain(&mut self, chain: &FilterChain, missing_bytes: u64) {
        self.header =
            Some(header_record(missing_bytes, &chain.clone().with_last_items(0).to_header()));
        self.bit_bytes = chain.bytes();
        self.last_items = Some(chain.last().items);
        self.logical_bytes_max = Some(chain.logical_bytes());
    }

    pub fn is_empty(&self) -> bool {
        self.header.is_none() && self.words.is_empty() && self.chunk.1.is_empty()
    }

    /// If the filter gets a link: the logical size that it will have when that link is full.
    pub fn logical_bytes_max(&self) -> Option<u64> {
        self.logical_bytes_max
    }

    /// Visits each block that gets bits once, with those bits.
    fn for_each_block(&self, visit: &mut dyn FnMut(BlockKey, &[u8; BLOCK_BYTES])) {
        let mut words = self.words.iter().map(|(index, word)| (locate(index * 8), word)).peekable();
        while let Some(&((key, _), _)) = words.peek() {
            let mut bits = [0; BLOCK_BYTES];
            while let Some(((_, at), word)) = words.next_if(|((next, _), _)| *next == key) {
                bits[at..at + 8].copy_from_slice(&word.to_le_bytes());
            }
            visit(key, &bits);
        }
        let (mut offset, mut rest) = self.chunk;
        while !rest.is_empty() {
            let (key, at) = locate(offset);
            let (part, later) = rest.split_at(rest.len().min(BLOCK_BYTES - at));
            let mut bits = [0; BLOCK_BYTES];
            bits[at..at + part.len()].copy_from_slice(part);
            if bits != [0; BLOCK_BYTES] {
                visit(key, &bits);
            }
            offset += part.len() as u64;
            rest = later;
        }
    }

    /// Upper bounds of the records that `apply` adds, and of their bytes.
    pub fn growth(&self, records: RecordsRef<'_>) -> (usize, usize) {
        let mut blocks = 0;
        // A filter soon has all its blocks, besides the header and the count.
        if records.len() as u64 != 2 + self.bit_bytes.div_ceil(BLOCK_BYTES as u64) {
            self.for_each_block(&mut |key, _| blocks += usize::from(records.get(&key).is_none()));
        }
        let bytes = blocks * BLOCK_RECORD_BYTES;
        match &self.header {
            Some(header) if records.get(HEADER_KEY).is_none_or(|old| old.len() != header.len()) => {
                (blocks + 2, bytes + HEADER_KEY.len() + header.len() + COUNT_KEY.len() + 8)
            }
            _ => (blocks, bytes),
        }
    }

    /// `filter` has the type `Bloom`.
    pub fn apply(&self, filter: &mut Collection) {
        let mut records = filter.records_mut().expect("a filter is a record map");
        if let Some(header) = &self.header {
            records.put(HEADER_KEY, header);
        }
        if let Some(items) = self.last_items {
            records.put(COUNT_KEY, &items.to_le_bytes());
        }
        self.for_each_block(&mut |key, bits| {
            if records.edit(&key, &mut |block| set_bits(block, bits)).is_none() {
                records.put(&key, bits);
            }
        });
    }
}

fn header_record(missing_bytes: u64, header: &[u8]) -> Vec<u8> {
    [&missing_bytes.to_le_bytes()[..], header].concat()
}

/// Returns whether a bit was new. A damaged block keeps its length, so reads keep refusing it.
fn set_bits(block: &mut [u8], bits: &[u8; BLOCK_BYTES]) -> bool {
    let mut new_bits = 0;
    const { assert!(BLOCK_BYTES.is_multiple_of(size_of::<u128>())) };
    for (word, added) in block.as_chunks_mut().0.iter_mut().zip(bits.as_chunks().0) {
        let (old, added) = (u128::from_le_bytes(*word), u128::from_le_bytes(*added));
        new_bits |= added & !old;
        *word = (old | added).to_le_bytes();
    }
    new_bits != 0
}

/// Builds a filter from the bits of each link. Equal filters get equal records, however they were made.
pub fn build(chain: &FilterChain, bits: &[&[u8]], seed: u64) -> Result<Collection, Error> {
    if !chain.links().iter().map(|link| link.bytes()).eq(bits.iter().map(|it| it.len() as u64)) {
        return Err(Error::Damaged);
    }
    let mut filter = Collection::new(CollectionType::Bloom, seed);
    FilterChanges::create(chain).apply(&mut filter);
    let mut offset = 0;
    for bytes in bits {
        FilterChanges { chunk: (offset, *bytes), ..FilterChanges::default() }.apply(&mut filter);
        offset += bytes.len() as u64;
    }
    Ok(filter)
}
