//! The type `MBbloom--` of RedisBloom, in version 4: four integers for the chain, and then eight items for each link.

use super::items::{
    DeferredString, ModuleId, ModuleReader, TAG_END, put_double, put_integer, put_string_length,
};
use crate::bloom::{self, BloomFilter, FilterChain, FilterLink, LINKS_MAX};
use crate::collection::{Collection, RecordsRef};
use crate::rdb::error::{Error, intact};
use crate::rdb::primitives::put_number;

/// Bounds the items of a link without its bits. It also bounds those of the chain, with the footer of a payload.
const FRAMING_BYTES: usize = 80;

impl<'a> ModuleReader<'a> {
    pub(super) fn measure_filter(&mut self, version: u64) -> Result<(), Error> {
        self.chain(version).map(drop)
    }

    pub(super) fn load_filter(&mut self, version: u64, seed: u64) -> Result<Collection, Error> {
        let (chain, bits) = self.chain(version)?;
        let bits = bits.into_iter().map(DeferredString::read).collect::<Result<Vec<_>, _>>()?;
        Ok(bloom::build(&chain, &Vec::from_iter(bits.iter().map(|bits| &bits[..])), seed)?)
    }

    /// The chain, and the bits of each link.
    fn chain(&mut self, version: u64) -> Result<(FilterChain, Vec<DeferredString<'a>>), Error> {
        // No published values confirm how the filters of other versions hash.
        if version != ModuleId::BLOOM.version() {
            return Err(Error::Unsupported("this encoding version of the module type MBbloom--"));
        }
        let (items, count) = (self.integer()?, self.integer::<usize>()?);
        let (options, expansion) = (self.integer()?, self.integer()?);
        if count > LINKS_MAX {
            return Err(Error::Unsupported("a Bloom filter with so many sub-filters"));
        }
        self.elements = count;
        let links = (0..count).map(|_| self.link());
        let (links, bits) = links.collect::<Result<(Vec<_>, Vec<_>), _>>()?;
        self.tag(TAG_END)?;
        let chain = FilterChain::new(items, options, expansion, links)?;
        let lengths = bits.iter().map(|bits| bits.length as u64);
        intact(lengths.eq(chain.links().iter().map(|link| link.bytes())))?;
        Ok((chain, bits))
    }

    fn link(&mut self) -> Result<(FilterLink, DeferredString<'a>), Error> {
        let link = FilterLink {
            capacity: self.integer()?,
            error_rate: self.double()?,
            hashes: self.integer()?,
            bits_per_item: self.double()?,
            bits: self.integer()?,
            power_of_two: self.integer()?,
            items: 0,
        };
        let bits = self.deferred_string()?;
        Ok((FilterLink { items: self.integer()?, ..link }, bits))
    }
}

/// Appends a filter. `charge` gets its size first, which can be far above that of its records.
pub(in crate::rdb) fn put_filter<E: From<Error>>(
    out: &mut Vec<u8>,
    records: RecordsRef<'_>,
    charge: &dyn Fn(usize) -> Result<(), E>,
) -> Result<(), E> {
    let filter = BloomFilter::open(records).map_err(Error::from)?;
    let chain = filter.chain().map_err(Error::from)?;
    let count = chain.links().len();
    let bytes = (chain.bytes() as usize).saturating_add((count + 1) * FRAMING_BYTES);
    charge(bytes)?;
    out.reserve_exact(bytes);
    put_number(out, ModuleId::BLOOM.0);
    for integer in [chain.items(), count as u64, chain.options().into(), chain.expansion().into()] {
        put_integer(out, integer);
    }
    let mut start = 0;
    for link in chain.links() {
        put_integer(out, link.capacity);
        put_double(out, link.error_rate);
        put_integer(out, link.hashes.into());
        put_double(out, link.bits_per_item);
        put_integer(out, link.bits);
        put_integer(out, link.power_of_two.into());
        put_string_length(out, link.bytes());
        filter.read(start..start + link.bytes(), out).map_err(Error::from)?;
        put_integer(out, link.items);
        start += link.bytes();
    }
    out.push(TAG_END);
    Ok(())
}
