//! The parameters of a filter, and their encoding as the first chunk of `BF.SCANDUMP`.
//!
//! | part | little-endian fields, with their bytes |
//! | --- | --- |
//! | chain | items 8, links 4, options 4, expansion 4 |
//! | each link | bytes 8, bits 8, items 8, error rate 8, bits per item 8, hashes 4, capacity 8, power of two 1 |

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};

use super::Error;
use super::hash::SEED;

/// Each link halves the error rate, so a double has no rate left soon after so many.
pub const LINKS_MAX: usize = 1024;
/// Most bits of all links together.
pub(super) const BITS_MAX: u64 = 1 << 42;
/// The smallest double needs this many.
const HASHES_MAX: u32 = 1075;
/// The sum over all links fits a reply.
const LINK_ITEMS_MAX: u64 = 1 << 52;

/// Most bytes in a chunk of a dump. `BF.LOADCHUNK` takes so many in an ordinary log entry.
const CHUNK_BYTES_MAX: u64 = 512 * 1024;
/// The iterator that comes with the header of a dump. A chunk's iterator is higher by the offset of the chunk's end.
pub const HEADER_ITERATOR: i64 = 1;

pub(super) const CHAIN_BYTES: usize = 20;
pub(super) const LINK_BYTES: usize = 53;

// The options. Without `EXACT_SIZE`, a link's bits are a power of two.
const EXACT_SIZE: u32 = 1;
const SIZE_IN_BITS: u32 = 2;
const HASH_64: u32 = 4;
const NON_SCALING: u32 = 8;
/// Only in a header: a seed follows the links.
const HAS_SEED: u32 = 1 << 31;

#[expect(clippy::approx_constant, reason = "sizes must follow Redis's shorter constants")]
const LN_2: f64 = 0.693_147_180_559_945;
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
/// The error rates of the links form a geometric series, whose sum is the filter's rate.
const TIGHTENING: f64 = 0.5;

/// The arguments of `BF.RESERVE`.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FilterSettings {
    pub error_rate: f64,
    pub capacity: u64,
    /// A filter with 0 does not scale.
    pub expansion: u32,
    pub is_non_scaling: bool,
}

impl FilterSettings {
    /// The defaults of Redis. A rule of apply.
    pub const DEFAULT: Self =
        FilterSettings { error_rate: 0.01, capacity: 100, expansion: 2, is_non_scaling: false };
}

/// The parameters of one sub-filter.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct FilterLink {
    pub capacity: u64,
    pub error_rate: f64,
    pub hashes: u32,
    pub bits_per_item: f64,
    pub bits: u64,
    /// Not 0 only in old filters, which a `FilterChain` refuses.
    pub power_of_two: u8,
    pub items: u64,
}

fn hashes_for(bits_per_item: f64) -> u32 {
    libm::ceil(LN_2 * bits_per_item) as u32
}

impl FilterLink {
    /// `libm` gives the same logarithm on every platform (INV-3).
    fn sized(capacity: u64, error_rate: f64) -> Result<FilterLink, Error> {
        let bits_per_item = -libm::log(error_rate) / LN_2_SQUARED;
        let needed = (capacity as f64 * bits_per_item) as u64;
        let bits = needed.max(1).checked_next_multiple_of(64).ok_or(Error::CannotScale)?;
        let hashes = hashes_for(bits_per_item);
        let link = FilterLink {
            capacity,
            error_rate,
            hashes,
            bits_per_item,
            bits,
            power_of_two: 0,
            items: 0,
        };
        link.is_valid().then_some(link).ok_or(Error::CannotScale)
    }

    pub fn bytes(&self) -> u64 {
        self.bits / 8
    }

    /// Whether an item's positions are defined, and few.
    pub(super) fn is_searchable(&self) -> bool {
        (1..=BITS_MAX).contains(&self.bits) && (1..=HASHES_MAX).contains(&self.hashes)
    }

    fn is_valid(&self) -> bool {
        self.is_searchable()
            && self.bits.is_multiple_of(8)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
            && self.hashes == hashes_for(self.bits_per_item)
            && (1..=LINK_ITEMS_MAX).contains(&self.capacity)
            && self.items <= LINK_ITEMS_MAX
    }

    /// Skips the number of bytes, which the bits imply.
    #[inline(always)]
    pub(super) fn decode(encoded: &[u8; LINK_BYTES]) -> FilterLink {
        let mut fields = &encoded[8..];
        FilterLink {
            bits: fields.get_u64_le(),
            items: fields.get_u64_le(),
            error_rate: fields.get_f64_le(),
            bits_per_item: fields.get_f64_le(),
            hashes: fields.get_u32_le(),
            capacity: fields.get_u64_le(),
            power_of_two: fields.get_u8(),
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.bytes());
        out.put_u64_le(self.bits);
        out.put_u64_le(self.items);
        out.put_f64_le(self.error_rate);
        out.put_f64_le(self.bits_per_item);
        out.put_u32_le(self.hashes);
        out.put_u64_le(self.capacity);
        out.put_u8(self.power_of_two);
    }
}

/// The parameters of a filter. Invariant: it has 1 to `LINKS_MAX` valid links, with at most `BITS_MAX` together.
#[derive(Clone, PartialEq, Debug)]
pub struct FilterChain {
    options: u32,
    expansion: u32,
    links: Vec<FilterLink>,
}

impl FilterChain {
    /// Checks the fields of a dump.
    ///
    /// # Errors
    /// `Unsupported` for a variant whose bit positions no published value confirms; otherwise `Damaged`.
    pub fn new(
        items: u64,
        options: u32,
        expansion: u32,
        links: Vec<FilterLink>,
    ) -> Result<FilterChain, Error> {
        if options & !(EXACT_SIZE | SIZE_IN_BITS | HASH_64 | NON_SCALING) != 0 {
            return Err(Error::Damaged);
        }
        if options & HASH_64 == 0 {
            return Err(Error::Unsupported("a Bloom filter with a 32-bit hash"));
        }
        if options & (EXACT_SIZE | SIZE_IN_BITS) != EXACT_SIZE
            || links.iter().any(|link| link.power_of_two != 0)
        {
            return Err(Error::Unsupported(
                "a Bloom filter whose size is rounded to a power of two",
            ));
        }
        let chain = FilterChain { options, expansion, links };
        let is_valid = (1..=LINKS_MAX).contains(&chain.links.len())
            && chain.links.iter().all(FilterLink::is_valid)
            && chain.bytes() <= BITS_MAX / 8
            && chain.items() == items;
        is_valid.then_some(chain).ok_or(Error::Damaged)
    }

    /// The chain of an empty filter.
    ///
    /// # Errors
    /// `CannotScale` if no link has such a rate or size.
    pub fn with_settings(settings: FilterSettings) -> Result<FilterChain, Error> {
        let FilterSettings { error_rate, capacity, expansion, is_non_scaling } = settings;
        let (option, share) =
            if is_non_scaling || expansion == 0 { (NON_SCALING, 1.0) } else { (0, TIGHTENING) };
        let links = vec![FilterLink::sized(capacity, error_rate * share)?];
        Ok(FilterChain { options: EXACT_SIZE | HASH_64 | option, expansion, links })
    }

    /// The chain of an empty filter, which scales unless `expansion` is 0.
    pub fn reserve(error_rate: f64, capacity: u64, expansion: u32) -> Result<FilterChain, Error> {
        FilterChain::with_settings(FilterSettings {
            error_rate,
            capacity,
            expansion,
            is_non_scaling: false,
        })
    }

    pub fn items(&self) -> u64 {
        self.links.iter().map(|link| link.items).sum()
    }

    pub fn capacity(&self) -> u64 {
        self.links.iter().map(|link| link.capacity).sum()
    }

    /// The bytes that hold the bits of all links.
    pub fn bytes(&self) -> u64 {
        self.links.iter().map(FilterLink::bytes).sum()
    }

    pub fn options(&self) -> u32 {
        self.options
    }

    pub fn expansion(&self) -> u32 {
        self.expansion
    }

    pub fn is_scaling(&self) -> bool {
        self.options & NON_SCALING == 0
    }

    pub fn links(&self) -> &[FilterLink] {
        &self.links
    }

    pub(super) fn last(&self) -> &FilterLink {
        self.links.last().expect("a chain has a link")
    }

    /// The offsets from `offset` to the end of its link; `None` behind the last link.
    pub(super) fn rest_of_link(&self, offset: u64) -> Option<Range<u64>> {
        let mut end = 0;
        self.links.iter().find_map(|link| {
            end += link.bytes();
            (offset < end).then_some(offset..end)
        })
    }

    /// The offsets of the chunk of a dump that starts at `offset`; `None` behind the last link. A chunk stays within one link.
    pub fn chunk_at(&self, offset: u64) -> Option<Range<u64>> {
        self.rest_of_link(offset).map(|rest| offset..rest.end.min(offset + CHUNK_BYTES_MAX))
    }

    /// Sets the number of items in the last link.
    pub(super) fn with_last_items(mut self, items: u64) -> FilterChain {
        self.links.last_mut().expect("a chain has a link").items = items.min(LINK_ITEMS_MAX);
        self
    }

    /// Appends an empty link.
    pub(super) fn scaled(mut self) -> Result<FilterChain, Error> {
        if !self.is_scaling() {
            return Err(Error::Full);
        }
        let capacity = self.last().capacity.saturating_mul(self.expansion.into());
        self.links.push(FilterLink::sized(capacity, self.last().error_rate * TIGHTENING)?);
        let fits = self.links.len() <= LINKS_MAX && self.bytes() <= BITS_MAX / 8;
        fits.then_some(self).ok_or(Error::CannotScale)
    }

    pub fn to_header(&self) -> Vec<u8> {
        let mut header = Vec::with_capacity(CHAIN_BYTES + self.links.len() * LINK_BYTES);
        header.put_u64_le(self.items());
        header.put_u32_le(self.links.len() as u32);
        header.put_u32_le(self.options);
        header.put_u32_le(self.expansion);
        self.links.iter().for_each(|link| link.encode(&mut header));
        header
    }

    /// Decodes a header, and checks it as `new` does.
    pub fn from_header(header: &[u8]) -> Result<FilterChain, Error> {
        let (mut fields, rest) = header.split_at_checked(CHAIN_BYTES).ok_or(Error::Damaged)?;
        let items = fields.get_u64_le();
        let count = fields.get_u32_le() as usize;
        let options = fields.get_u32_le();
        let expansion = fields.get_u32_le();
        let (links, seed) = rest.as_chunks::<LINK_BYTES>();
        let seed_bytes = if options & HAS_SEED == 0 { 0 } else { 8 };
        if links.len() != count
            || count > LINKS_MAX
            || seed.len() != seed_bytes
            || !links
                .iter()
                .all(|link| link.starts_with(&FilterLink::decode(link).bytes().to_le_bytes()))
        {
            return Err(Error::Damaged);
        }
        if !seed.is_empty() && seed != SEED.to_le_bytes() {
            return Err(Error::Unsupported("a Bloom filter with its own seed"));
        }
        FilterChain::new(
            items,
            options & !HAS_SEED,
            expansion,
            links.iter().map(FilterLink::decode).collect(),
        )
    }
}
