//! The writes of one command. They are collected and measured first, so a command that fails has changed nothing.
//!
//! No write clears a bit, so a filter never forgets an item.
//!
//! A command searches 16 blocks at a time, so that they reach the processor's cache together. That saves 10 % of an add
//! in a filter for 10 million items, and costs 13 % in one for 100,000. These are medians of 100 alternating turns of
//! the core alone, in a release build on a busy machine.

use std::collections::BTreeMap;

use super::Error;
use super::chain::{BITS_MAX, FilterChain};
use super::filter::{
    BLOCK_BYTES, BLOCK_RECORD_BYTES, BlockKey, COUNT_KEY, HEADER_KEY, locate, stored_header,
};
use crate::collection::{Collection, RecordsRef, ordering_hash};
use crate::types::CollectionType;

/// The index of a 64-bit word fits these bits.
const WORD_INDEX_MASK: u64 = BITS_MAX / 64 - 1;
const BLOCK_WORDS: usize = BLOCK_BYTES / 8;

const _: () = assert!(BITS_MAX.is_power_of_two() && BLOCK_BYTES.is_multiple_of(8));

/// The index of a word in its block, and the bits to set in that word.
type BlockWord = (usize, u64);

/// The key in `FilterChanges::words` for the bit at `position`. The words of a block are adjacent, and the blocks sort as in the
/// tree. So a command with many items passes each leaf once.
pub(super) fn word_key(position: u64, seed: u64) -> u64 {
    let (block, _) = locate(position / 8);
    (ordering_hash(&block, seed) & !WORD_INDEX_MASK) | (position / 64)
}

#[derive(Default, Debug)]
pub struct FilterChanges<'a> {
    /// A new header record.
    header: Option<Vec<u8>>,
    pub(super) last_items: Option<u64>,
    /// The bits to set, by `word_key`.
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
        Ok(FilterChanges { header, chunk: (offset, bytes), ..FilterChanges::default() })
    }

    /// The stored bytes that `load` reads, however short its chunk is.
    pub fn load_work_bytes(records: RecordsRef<'_>) -> usize {
        records.get(HEADER_KEY).map_or(0, <[u8]>::len)
    }

    pub(super) fn set_chain(&mut self, chain: &FilterChain, missing_bytes: u64) {
        self.header =
            Some(header_record(missing_bytes, &chain.clone().with_last_items(0).to_header()));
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
    fn for_each_block(&self, visit: &mut dyn FnMut(BlockKey, &[BlockWord])) {
        let mut in_block = [(0, 0); BLOCK_WORDS];
        let place = |key: &u64| locate((key & WORD_INDEX_MASK) * 8);
        let mut words = self.words.iter().map(|(key, word)| (place(key), *word)).peekable();
        while let Some(&((key, _), _)) = words.peek() {
            let mut count = 0;
            while let Some(((_, at), word)) = words.next_if(|((next, _), _)| *next == key) {
                in_block[count] = (at / 8, word);
                count += 1;
            }
            visit(key, &in_block[..count]);
        }
        let (mut offset, mut rest) = self.chunk;
        while !rest.is_empty() {
            let (key, at) = locate(offset);
            let (part, later) = rest.split_at(rest.len().min(BLOCK_BYTES - at));
            let mut bits = [0; BLOCK_BYTES];
            bits[at..at + part.len()].copy_from_slice(part);
            if bits != [0; BLOCK_BYTES] {
                for (index, word) in bits.as_chunks().0.iter().enumerate() {
                    in_block[index] = (index, u64::from_le_bytes(*word));
                }
                visit(key, &in_block);
            }
            offset += part.len() as u64;
            rest = later;
        }
    }

    /// Upper bounds of the records that `apply` adds, and of their bytes.
    pub fn growth(&self, records: RecordsRef<'_>) -> (usize, usize) {
        let mut keys = Vec::with_capacity(self.words.len());
        self.for_each_block(&mut |key, _| keys.push(key));
        // This also pays when the filter has all its blocks: `apply` then finds them in the processor's cache.
        let blocks = records.count_absent(&keys);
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
            records.edit_or_add::<8>(COUNT_KEY, &mut |count| set_count(count, items));
        }
        self.for_each_block(&mut |key, words| {
            records.edit_or_add::<BLOCK_BYTES>(&key, &mut |block| set_bits(block, words));
        });
    }
}

fn header_record(missing_bytes: u64, header: &[u8]) -> Vec<u8> {
    [&missing_bytes.to_le_bytes()[..], header].concat()
}

/// Returns whether the count has changed.
fn set_count(record: &mut [u8], items: u64) -> bool {
    let new = items.to_le_bytes();
    record.first_chunk_mut().is_some_and(|count| std::mem::replace(count, new) != new)
}

/// Returns whether a bit was new. A damaged block keeps its length, so reads keep refusing it.
fn set_bits(block: &mut [u8], words: &[BlockWord]) -> bool {
    let mut new_bits = 0;
    for &(index, added) in words {
        if let Some(word) = block.as_chunks_mut().0.get_mut(index) {
            let old = u64::from_le_bytes(*word);
            new_bits |= added & !old;
            *word = (old | added).to_le_bytes();
        }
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
