//! The data of a cache entry that lies outside the slab's pages.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use crate::collection::Large;
use crate::shard::tiered::TieredValue;

/// A clone shares the data.
#[derive(Clone, Debug)]
pub enum EntryData {
    /// Key and value in one allocation.
    Flat(Bytes),
    Split(SplitData),
}

/// A key and a value in separate allocations. An enum of its own, because `Bytes` has a niche for one variant only.
#[derive(Clone, Debug)]
pub enum SplitData {
    /// A large collection, a paged string, or the chunks of an edited string.
    Tree { key: Arc<[u8]>, tree: Large },
    Tiered {
        value: TieredValue,
        /// `Refill::soft_ms` of a filled entry. A migration changes it, and keeps the value.
        soft_ms: u64,
    },
}

// Long strings do not pay for collections or for the tier.
const _: () = assert!(size_of::<EntryData>() == size_of::<Bytes>());

impl Default for EntryData {
    fn default() -> Self {
        EntryData::Flat(Bytes::new())
    }
}

impl EntryData {
    /// The stored key, followed by the value unless that is a tree or tiered.
    #[inline(always)]
    pub fn bytes(&self) -> &[u8] {
        match self {
            EntryData::Flat(data) => data,
            EntryData::Split(SplitData::Tree { key, .. }) => key,
            EntryData::Split(SplitData::Tiered { value, .. }) => value.head(),
        }
    }
}

/// The bytes of a value. They are borrowed from the entry, unless it is tiered or they were decompressed.
#[derive(Clone, Debug)]
pub enum ValueBytes<'a> {
    Borrowed(&'a [u8]),
    Shared(Bytes),
}

impl ValueBytes<'_> {
    pub const EMPTY: Self = ValueBytes::Borrowed(&[]);
}

impl Deref for ValueBytes<'_> {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            ValueBytes::Borrowed(bytes) => bytes,
            ValueBytes::Shared(bytes) => bytes,
        }
    }
}

impl<T: AsRef<[u8]>> PartialEq<T> for ValueBytes<'_> {
    fn eq(&self, other: &T) -> bool {
        **self == *other.as_ref()
    }
}
