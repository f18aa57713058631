//! Divides a node's memory (docs/adr/0020-quotas.md).
//!
//! `shares.rs` divides the memory limit, and `sizing.rs` finds how much data and how large a request the node can take.
//! `replica_shares.rs` gives each replica its part, with a ring of the size that `feed_rings.rs` chooses.
//! Log entries and cold values that exceed their share go to the
//! files of `spill_storage.rs`. On a node with a tier or little memory, `page_cache.rs` keeps logs and snapshots out of
//! the page cache.
//!
//! `guards::memory_guard` acts if the process still nears its limit.

pub(crate) mod feed_rings;
pub(crate) mod page_cache;
pub(crate) mod replica_shares;
pub(crate) mod shares;
pub(crate) mod sizing;
pub(crate) mod spill_storage;
