//! Adds items to a filter without writing it. Each item sees the earlier ones.

use std::borrow::Cow;

use super::Error;
use super::chain::{FilterChain, FilterLink};
use super::changes::{FilterChanges, word_key};
use super::filter::{BloomFilter, has_bit, links_of, search, stored_count};
use super::hash::ItemHash;
use crate::collection::RecordsRef;

/// Scratch memory for one changed word, in a half-filled page of a B-tree.
const WORD_SCRATCH_BYTES: usize = 40;

/// The adds of one command. Invariant: `header` has 1 to `LINKS_MAX` searchable links, with `bits` together.
#[derive(Debug)]
pub struct Insertion<'a> {
    records: RecordsRef<'a>,
    header: Cow<'a, [u8]>,
    bits: u64,
    seed: u64,
    changes: FilterChanges<'static>,
}

impl<'a> Insertion<'a> {
    /// Starts from a stored filter. `seed` is the cluster's, and only orders the writes.
    pub fn of(filter: BloomFilter<'a>, seed: u64) -> Self {
        let BloomFilter { records, header, bits } = filter;
        Insertion { records, header: header.into(), bits, seed, changes: FilterChanges::default() }
    }

    /// Starts from an empty filter, for an absent key.
    pub fn of_new(chain: &FilterChain, seed: u64) -> Self {
        Insertion {
            records: RecordsRef::default(),
            header: chain.to_header().into(),
            bits: chain.bytes() * 8,
            seed,
            changes: FilterChanges::create(chain),
        }
    }

    /// Returns whether the item is new. Adds the number of tested and set bits to `probes`.
    ///
    /// # Errors
    /// `Full`, `CannotScale` or `Damaged`. The item was not added, and the earlier ones stay.
    pub fn add(&mut self, item: &[u8], probes: &mut usize) -> Result<bool, Error> {
        let hash = ItemHash::of(item);
        let is_present = search(&self.header, self.bits, hash, |position| {
            *probes += 1;
            let word = self.changes.words.get(&word_key(position, self.seed)).copied().unwrap_or(0);
            Ok(word & (1 << (position % 64)) != 0 || has_bit(self.records, position)?)
        })?;
        if is_present {
            return Ok(false);
        }
        let link = self.link_with_room()?;
        let start = self.bits - link.bits;
        for position in hash.positions(link.hashes, link.bits).map(|position| start + position) {
            *self.changes.words.entry(word_key(position, self.seed)).or_default() |=
                1 << (position % 64);
        }
        *probes += link.hashes as usize;
        self.changes.last_items = Some(link.items + 1);
        Ok(true)
    }

    /// The last link, or a new one if that is full.
    fn link_with_room(&mut self) -> Result<FilterLink, Error> {
        let items = self.changes.last_items.map_or_else(|| stored_count(self.records), Ok)?;
        let last = links_of(&self.header).next().ok_or(Error::Damaged)?;
        if items < last.capacity {
            return Ok(FilterLink { items, ..last });
        }
        let chain = FilterChain::from_header(&self.header)?.with_last_items(items).scaled()?;
        self.changes.set_chain(&chain, 0);
        self.header = chain.to_header().into();
        self.bits = chain.bytes() * 8;
        Ok(*chain.last())
    }

    /// The memory that the collected bits take.
    pub fn scratch_bytes(&self) -> usize {
        self.changes.words.len() * WORD_SCRATCH_BYTES
    }

    pub fn finish(self) -> FilterChanges<'static> {
        self.changes
    }
}
