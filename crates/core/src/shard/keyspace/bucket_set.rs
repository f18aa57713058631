//! An ordered set of small items, in sorted buckets that have little spare capacity. It takes about half the memory
//! of a `BTreeSet`, whose nodes are small and a third empty.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use crate::collection::Relocator;

const BUCKET_MAX: usize = if cfg!(test) { 16 } else { 128 };
/// A smaller bucket joins the next one.
const BUCKET_MIN: usize = BUCKET_MAX / 4;
/// Items by which the capacity of a bucket changes.
const GROWTH: usize = BUCKET_MAX / 8;

#[derive(Debug, Default)]
pub struct BucketSet<T> {
    /// Invariant: a bucket is not empty. Its items are at most its key, and above the key before.
    buckets: BTreeMap<T, Vec<T>>,
    /// The items above all keys.
    last: Vec<T>,
    len: usize,
}

impl<T: Ord + Copy> BucketSet<T> {
    /// The items must ascend strictly.
    pub fn from_sorted(items: &[T]) -> Self {
        debug_assert!(items.is_sorted_by(|a, b| a < b), "the items ascend");
        // As full as buckets are on average, so that the next inserts do not split them all.
        let (chunks, rest) = items.as_chunks::<{ BUCKET_MAX / 4 * 3 }>();
        let last = joined(rest, &[]);
        let buckets =
            chunks.iter().map(|chunk| (chunk[chunk.len() - 1], joined(chunk, &[]))).collect();
        BucketSet { buckets, last, len: items.len() }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn first(&self) -> Option<T> {
        self.buckets.first_key_value().map_or(&self.last, |(_, bucket)| bucket).first().copied()
    }

    /// The items from `first` on, in order.
    pub fn iter_from(&self, first: T) -> impl Iterator<Item = T> {
        let buckets = self.buckets.range(first..).map(|(_, bucket)| bucket).chain([&self.last]);
        buckets
            .flat_map(move |bucket| &bucket[bucket.partition_point(|item| *item < first)..])
            .copied()
    }

    /// False if the set has the item already.
    pub fn insert(&mut self, item: T) -> bool {
        let (_, bucket) = self.bucket_of(item);
        let Err(at) = bucket.binary_search(&item) else { return false };
        if bucket.len() == bucket.capacity() {
            bucket.reserve_exact(GROWTH);
        }
        bucket.insert(at, item);
        let lower = split_if_full(bucket);
        self.buckets.extend(lower);
        self.len += 1;
        true
    }

    /// False if the set lacks the item.
    pub fn remove(&mut self, item: T) -> bool {
        let (key, bucket) = self.bucket_of(item);
        let Ok(at) = bucket.binary_search(&item) else { return false };
        bucket.remove(at);
        if let Some(key) = key.filter(|_| bucket.len() < BUCKET_MIN) {
            let small = self.buckets.remove(&key).unwrap_or_default();
            let next = self.buckets.range_mut((Excluded(key), Unbounded)).next();
            let next = next.map_or(&mut self.last, |(_, bucket)| bucket);
            *next = joined(&small, next);
            let lower = split_if_full(next);
            self.buckets.extend(lower);
        } else if bucket.capacity() >= bucket.len() + 2 * GROWTH {
            *bucket = joined(bucket, &[]);
        }
        self.len -= 1;
        true
    }

    /// Moves the buckets from that of `first` on to new allocations. Returns the item to continue with.
    pub fn relocate(&mut self, first: T, step: &mut Relocator) -> Option<T> {
        for (key, bucket) in self.buckets.range_mut(first..) {
            if step.is_spent() {
                return Some(*key);
            }
            step.move_vec(bucket);
        }
        step.move_vec(&mut self.last);
        None
    }

    fn bucket_of(&mut self, item: T) -> (Option<T>, &mut Vec<T>) {
        let found = self.buckets.range_mut(item..).next();
        found.map_or((None, &mut self.last), |(key, bucket)| (Some(*key), bucket))
    }
}

/// A new allocation: an allocator may keep the whole of one that shrinks.
fn joined<T: Copy>(lower: &[T], upper: &[T]) -> Vec<T> {
    let mut bucket = Vec::with_capacity((lower.len() + upper.len()).next_multiple_of(GROWTH));
    bucket.extend_from_slice(lower);
    bucket.extend_from_slice(upper);
    bucket
}

/// Takes the lower half of a full bucket, with its key.
fn split_if_full<T: Copy>(bucket: &mut Vec<T>) -> Option<(T, Vec<T>)> {
    if bucket.len() < BUCKET_MAX {
        return None;
    }
    let half = bucket.len() / 2;
    let lower = joined(&bucket[..half], &[]);
    *bucket = joined(&bucket[half..], &[]);
    Some((lower[half - 1], lower))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;

    use super::*;

    proptest::proptest! {
        #[test]
        fn it_acts_as_a_btree_set(first in vec(0..200_u16, 0..60), phases in vec(vec(0..200_u16, 0..300), 0..5)) {
            let mut oracle = BTreeSet::from_iter(first);
            let mut set = BucketSet::from_sorted(&Vec::from_iter(oracle.iter().copied()));
            for (phase, items) in phases.into_iter().enumerate() {
                for item in items {
                    match phase % 2 {
                        0 => assert_eq!(set.insert(item), oracle.insert(item)),
                        _ => assert_eq!(set.remove(item), oracle.remove(&item)),
                    }
                    assert_eq!((set.len(), set.first()), (oracle.len(), oracle.first().copied()));
                    assert!(set.iter_from(item).take(20).eq(oracle.range(item..).take(20).copied()));
                }
                assert!(set.iter_from(0).eq(oracle.iter().copied()));
                for bucket in set.buckets.values() {
                    assert!((BUCKET_MIN..BUCKET_MAX).contains(&bucket.len()));
                    assert!(bucket.capacity() < bucket.len() + 2 * GROWTH);
                }
            }
        }
    }
}
