//! Scalable Bloom filters with the sizes, hash and bit positions of RedisBloom (ADR 0009). A format of level 4.
//!
//! A filter is a chain of links, which Redis's manual calls sub-filters. A new item sets bits in the last link. When that
//! link is full, a larger one with half its error rate follows.
//!
//! ```text
//! insertion   adds items, and scales
//! changes     the writes of one command, which it measures before it applies them
//! filter      the records, and reads
//! chain       the parameters of the links: sizing, validation and the header of `BF.SCANDUMP`
//! hash        the bit positions of an item
//! ```
//!
//! The one logarithm comes from the pinned crate `libm`, and a golden test fixes its results. It can differ from
//! Redis's C library in the last bit, so a loaded link keeps its own sizes. The defaults are rules of apply, not
//! settings.

mod chain;
mod changes;
mod filter;
mod hash;
mod insertion;
#[cfg(test)]
pub(crate) mod tests;

pub use chain::{FilterChain, FilterLink, FilterSettings, HEADER_ITERATOR, LINKS_MAX};
pub use changes::{FilterChanges, build};
pub use filter::{BloomFilter, logical_bytes_max};
pub use hash::SEED;
pub(crate) use hash::murmur64a;
pub use insertion::Insertion;

/// The texts of `Full`, `NoLink` and `BeyondLink` are those of Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("the Bloom filter is damaged")]
    Damaged,
    #[error("{0} is not supported")]
    Unsupported(&'static str),
    #[error(
        "the Bloom filter is incomplete: send its remaining chunks with BF.LOADCHUNK, or delete it"
    )]
    Loading,
    #[error("non scaling filter is full")]
    Full,
    #[error(
        "the Bloom filter cannot grow: it may have {LINKS_MAX} sub-filters and {} bytes, and its error rate must stay above 0",
        chain::BITS_MAX / 8
    )]
    CannotScale,
    #[error("invalid offset - no link found")]
    NoLink,
    #[error("invalid chunk - Too big for current filter")]
    BeyondLink,
    #[error(
        "invalid offset - an earlier chunk is missing; load the chunks in the order of BF.SCANDUMP"
    )]
    SkippedChunk,
}
