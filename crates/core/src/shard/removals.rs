//! The approximate version at which each key was last removed. Fills need it for absent keys.
//!
//! A fill may store its value only if the key has not changed since its token was granted (docs/adr/0026). A
//! present key shows that by its version; an absent key has none. So the latest removal is kept for each of a fixed
//! number of buckets of the key hash: a fixed number of bytes, the same on every replica. Keys that share a bucket
//! sometimes refuse each other's fills, which costs a fill and never gives a wrong value. Below level 5, the
//! watches of absent keys use it too.
//!
//! From level 6 on, only flushes are noted here, and `removed_keys.rs` has the keys. The buckets keep the earlier removals.

use bytes::Bytes;

use super::digest::mix;
use crate::types::wire::{Error, get_varint};

/// Buckets, 8 bytes each. Only removals since the key was seen absent count against a fill: a few
/// milliseconds on its way through the log.
pub const BUCKETS: usize = 16 * 1024;
/// Buckets are allocated by pages, at their first use: each entry with scripts makes a machine, and removes few keys.
const PAGE_BUCKETS: usize = 256;
const PAGES: usize = BUCKETS / PAGE_BUCKETS;

type BucketPage = Box<[u64; PAGE_BUCKETS]>;

/// The latest removal of each bucket, as a version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Removals {
    /// Version of the last removal; 0 for none. Invariant: a page has a removal.
    pages: Box<[Option<BucketPage>; PAGES]>,
    /// Version of the last flush, which removed every key.
    floor: u64,
    /// Invariant: the wrapping sum of `of_bucket` over all buckets and the floor.
    digest: u64,
}

/// 0 for version 0: an unused bucket adds nothing to the digest.
fn of_bucket(bucket: u64, version: u64) -> u64 {
    if version == 0 { 0 } else { mix(mix(bucket + 1).wrapping_add(version)) }
}

impl Removals {
    pub fn new() -> Self {
        Removals { pages: Box::new([const { None }; PAGES]), floor: 0, digest: 0 }
    }

    /// A key of this hash was removed by the write with this version, or was written by it and is
    /// gone since.
    pub fn note(&mut self, hash: u32, version: u64) {
        let bucket = hash as usize % BUCKETS;
        self.set(bucket, version);
    }

    #[inline]
    fn get(&self, bucket: usize) -> u64 {
        self.pages[bucket / PAGE_BUCKETS].as_ref().map_or(0, |page| page[bucket % PAGE_BUCKETS])
    }

    fn set(&mut self, bucket: usize, version: u64) {
        let old = self.get(bucket);
        if version > old {
            let page = &mut self.pages[bucket / PAGE_BUCKETS];
            let page = page.get_or_insert_with(|| Box::new([0; PAGE_BUCKETS]));
            page[bucket % PAGE_BUCKETS] = version;
            let bucket = bucket as u64;
            let change = of_bucket(bucket, version).wrapping_sub(of_bucket(bucket, old));
            self.digest = self.digest.wrapping_add(change);
        }
    }

    /// Every key was removed by the write with this version.
    pub fn note_all(&mut self, version: u64) {
        let (at, new) = (BUCKETS as u64, version.max(self.floor));
        let change = of_bucket(at, new).wrapping_sub(of_bucket(at, self.floor));
        self.digest = self.digest.wrapping_add(change);
        self.floor = new;
    }

    /// The latest removal of a key of this hash, or later; 0 for never.
    pub fn last(&self, hash: u32) -> u64 {
        self.get(hash as usize % BUCKETS).max(self.floor)
    }

    /// The latest removal of any key; 0 for never.
    pub fn latest(&self) -> u64 {
        (0..BUCKETS).map(|bucket| self.get(bucket)).fold(self.floor, u64::max)
    }

    /// Order-independent hash; 0 while nothing was removed.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The used buckets, as index and version; the last flush has the index `BUCKETS`.
    pub fn export(&self) -> Vec<(u32, u64)> {
        let all = (0..BUCKETS).map(|bucket| self.get(bucket)).chain([self.floor]);
        (0..).zip(all).filter(|(_, version)| *version != 0).collect()
    }

    /// Imports one element of `export`; false if the index is out of range.
    pub fn import(&mut self, at: u32, version: u64) -> bool {
        match usize::try_from(at) {
            Ok(BUCKETS) => self.note_all(version),
            Ok(bucket) if bucket < BUCKETS => self.set(bucket, version),
            _ => return false,
        }
        true
    }

    /// Most elements that `export` returns.
    pub const EXPORTED_MAX: usize = BUCKETS + 1;
}

impl Default for Removals {
    fn default() -> Self {
        Self::new()
    }
}

/// Reads the record of a snapshot.
pub(super) fn get_removals(input: &mut Bytes) -> Result<Removals, Error> {
    let what = "removals";
    let mut removals = Removals::new();
    let count = get_varint(input, what)?;
    if count > Removals::EXPORTED_MAX as u64 {
        return Err(Error::Malformed { what });
    }
    for _ in 0..count {
        let at = u32::try_from(get_varint(input, what)?).map_err(|_| Error::Malformed { what })?;
        if !removals.import(at, get_varint(input, what)?) {
            return Err(Error::Malformed { what });
        }
    }
    Ok(removals)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_removal_counts_and_others_of_the_bucket_too() {
        let mut removals = Removals::new();
        assert_eq!((removals.last(5), removals.digest()), (0, 0));
        removals.note(5, 30);
        removals.note(5, 20);
        assert_eq!(removals.last(5), 30);
        assert_eq!(removals.last(5 + BUCKETS as u32), 30);
        assert_eq!(removals.last(6), 0);
        removals.note_all(40);
        assert_eq!((removals.last(5), removals.last(6)), (40, 40));
    }

    #[test]
    fn an_import_of_an_export_is_equal() {
        let mut removals = Removals::new();
        (0..5_000u32).for_each(|n| removals.note(n.wrapping_mul(2_654_435_761), u64::from(n)));
        removals.note_all(77);
        let mut copy = Removals::new();
        let exported = removals.export();
        assert!(exported.len() <= Removals::EXPORTED_MAX);
        assert!(exported.iter().rev().all(|(at, version)| copy.import(*at, *version)));
        assert_eq!(copy, removals);
        assert!(!copy.import(BUCKETS as u32 + 1, 1));
    }
}
