//! The hashes of recently evicted keys, oldest first. They are replicated state.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::shard::digest::{fold, mix};
use crate::shard::keyspace::bucket_set::BucketSet;

const PAGE: usize = if cfg!(test) { 4 } else { 1024 };
/// Stands for a key that has returned. The hash 0 is stored as 1.
const HOLE: u32 = 0;
/// Most hashes and holes that one `trim` drops: more than an eviction adds.
const TRIM_STEP: usize = 16;

/// A page, and the index of its first hash that counts.
pub type GhostPage = (Arc<Vec<u32>>, usize);

#[derive(Debug, Default)]
pub struct Ghosts {
    /// All but the last are full. Shared so that a snapshot is a list of pointers.
    pages: VecDeque<Arc<Vec<u32>>>,
    /// Hashes at the start of the first page that were dropped.
    dropped: usize,
    /// The sequence number of the oldest hash. It wraps.
    first: u32,
    /// Hashes and holes.
    span: u32,
    /// Invariant: `item` of each hash. No hash table: its growth would stall apply.
    index: BucketSet<u64>,
    /// Invariant: the wrapping sum of `mix` over the index.
    sum: u64,
}

fn item(hash: u32, sequence: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(sequence)
}

impl Ghosts {
    pub(super) fn starting_at(first: u32) -> Self {
        Ghosts { first, ..Ghosts::default() }
    }

    pub(super) fn first(&self) -> u32 {
        self.first
    }

    pub(super) fn count(&self) -> u64 {
        self.index.len() as u64
    }

    pub(super) fn push(&mut self, hash: u32) {
        self.import(hash.max(1));
    }

    /// Appends a hash or a hole.
    pub(super) fn import(&mut self, hash: u32) {
        match self.pages.back_mut().filter(|page| page.len() < PAGE) {
            Some(page) => Arc::make_mut(page).push(hash),
            None => self.pages.push_back(Arc::new(vec![hash])),
        }
        if hash != HOLE {
            let item = item(hash, self.first.wrapping_add(self.span));
            self.index.insert(item);
            self.sum = self.sum.wrapping_add(mix(item));
        }
        self.span += 1;
    }

    /// Counts a hash or a hole as appended, without storing it. Only `digest` is valid afterwards.
    pub(super) fn add_to_digest(&mut self, hash: u32) {
        if hash != HOLE {
            self.sum = self.sum.wrapping_add(mix(item(hash, self.first.wrapping_add(self.span))));
        }
        self.span = self.span.wrapping_add(1);
    }

    /// Removes a hash; false if it is absent.
    pub(super) fn take(&mut self, hash: u32) -> bool {
        let least = item(hash.max(1), 0);
        let next = self.index.iter_from(least).next();
        let Some(found) = next.filter(|next| next >> 32 == least >> 32) else { return false };
        self.forget(found);
        let at = self.dropped + (found as u32).wrapping_sub(self.first) as usize;
        Arc::make_mut(&mut self.pages[at / PAGE])[at % PAGE] = HOLE;
        true
    }

    fn forget(&mut self, item: u64) {
        if self.index.remove(item) {
            self.sum = self.sum.wrapping_sub(mix(item));
        }
    }

    /// Drops the oldest hashes beyond `count_max`. Holes are bounded by the `keys` of the shard.
    pub(super) fn trim(&mut self, count_max: u64, keys: u64) {
        for _ in 0..TRIM_STEP {
            if self.count() <= count_max && u64::from(self.span) <= 2 * keys {
                return;
            }
            self.forget(item(self.pages[0][self.dropped], self.first));
            (self.first, self.span) = (self.first.wrapping_add(1), self.span - 1);
            self.dropped = (self.dropped + 1) % PAGE;
            if self.dropped == 0 {
                self.pages.pop_front();
            }
        }
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = GhostPage> {
        self.pages.iter().cloned().zip([self.dropped].into_iter().chain(std::iter::repeat(0)))
    }

    pub(super) fn digest(&self) -> u64 {
        fold(&[self.sum, self.first.into(), self.span.into()])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_and_holes_stay_bounded_while_the_sequence_wraps() {
        let mut ghosts = Ghosts::starting_at(u32::MAX - 20);
        for hash in 1..=30 {
            ghosts.push(hash);
            ghosts.trim(15, 15);
        }
        assert_eq!([15, 16, 30, 30].map(|hash| ghosts.take(hash)), [false, true, true, false]);
        for _ in 0..100 {
            ghosts.push(0);
            ghosts.trim(15, 15);
            assert!(ghosts.take(0) && ghosts.span <= 30);
        }
        assert_eq!((ghosts.count(), ghosts.sum), (0, 0));
    }
}
