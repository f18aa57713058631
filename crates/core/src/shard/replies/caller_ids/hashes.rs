//! The hashes of the ids that were applied: eight bytes for each id and slot. An old id of many slots has one for all.

use std::sync::Arc;

use super::clock::{IdTime, TICK_BITS, TICK_MASK};
use crate::shard::digest::mix;
use crate::types::{SLOTS, Slot};

/// The first bits of an id's hash choose its bucket, and are not stored.
const BUCKET_BITS: u32 = 12;
pub const BUCKETS: usize = 1 << BUCKET_BITS;
const SLOT_BITS: u32 = 15;
const LOW_BITS: u32 = SLOT_BITS + TICK_BITS;
/// In place of a slot: a wide hash, which stands for all slots of its id.
const WIDE: u16 = SLOTS + 1;
/// An id with more hashes keeps them only for `EXACT_TICKS`, and then gets a wide one.
pub const NARROW_SLOTS_MAX: usize = 8;
/// It covers the retries of a library.
const EXACT_TICKS: u8 = 2;

pub fn bucket_of(hash: u64) -> usize {
    (hash >> (u64::BITS - BUCKET_BITS)) as usize
}

/// From the top: 42 further bits of an id's hash, a slot that its write has used, and the tick of its last use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotHash(pub u64);

impl SlotHash {
    /// No `slot` stands for a write to the whole group.
    pub fn new(hash: u64, slot: Option<Slot>, tick: u8) -> Self {
        let slot = u64::from(slot.map_or(SLOTS, |slot| slot.0));
        SlotHash(Self::shorten(hash) << LOW_BITS | slot << TICK_BITS | u64::from(tick))
    }

    fn shorten(hash: u64) -> u64 {
        hash << BUCKET_BITS >> LOW_BITS
    }

    /// `None` if the hash holds for every slot.
    pub fn slot(self) -> Option<Slot> {
        (self.slot_bits() < SLOTS).then_some(Slot(self.slot_bits()))
    }

    /// Unlike the hash of a write to the whole group, a wide one goes with every migration.
    pub fn is_wide(self) -> bool {
        self.slot_bits() == WIDE
    }

    fn widened(self) -> Self {
        SlotHash(self.id() << LOW_BITS | u64::from(WIDE) << TICK_BITS | u64::from(self.tick()))
    }

    fn id(self) -> u64 {
        self.0 >> LOW_BITS
    }

    fn slot_bits(self) -> u16 {
        (self.0 >> TICK_BITS) as u16 & ((1 << SLOT_BITS) - 1)
    }

    pub fn tick(self) -> u8 {
        self.0 as u8 & TICK_MASK
    }

    #[must_use]
    pub fn with_tick(self, tick: u8) -> Self {
        SlotHash(self.key() << TICK_BITS | u64::from(tick))
    }

    /// All but the tick.
    fn key(self) -> u64 {
        self.0 >> TICK_BITS
    }

    fn digest(self, bucket: usize) -> u64 {
        mix(self.0.wrapping_add(mix(bucket as u64 + 1)))
    }
}

/// Sorted buckets. Unlike a hash table they need no spare room and never rehash, and their order is the same on all
/// replicas.
#[derive(Debug, Default)]
pub struct IdHashes {
    /// None until the first hash. A snapshot shares them. Invariant: each ascends strictly by `SlotHash::key`.
    buckets: Vec<Arc<Vec<SlotHash>>>,
    /// Invariant: the number of all hashes.
    len: usize,
    /// Invariant: the wrapping sum of their digests.
    digest: u64,
}

impl IdHashes {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn digest(&self) -> u64 {
        self.digest
    }

    pub fn bucket(&self, bucket: usize) -> &[SlotHash] {
        self.buckets.get(bucket).map_or(&[], |hashes| &hashes[..])
    }

    /// The buckets that are not empty.
    pub fn shared(&self) -> impl Iterator<Item = (usize, &Arc<Vec<SlotHash>>)> {
        self.buckets.iter().enumerate().filter(|(_, hashes)| !hashes.is_empty())
    }

    /// The hashes of one id.
    pub fn of(&self, hash: u64) -> &[SlotHash] {
        let (all, short) = (self.bucket(bucket_of(hash)), SlotHash::shorten(hash));
        let later = &all[all.partition_point(|one| one.id() < short)..];
        &later[..later.iter().take_while(|one| one.id() == short).count()]
    }

    /// Adds a hash, or replaces its tick.
    pub fn insert(&mut self, bucket: usize, new: SlotHash) {
        let hashes = self.bucket_mut(bucket);
        let old = match hashes.binary_search_by_key(&new.key(), |one| one.key()) {
            Ok(at) => Some(std::mem::replace(&mut hashes[at], new)),
            Err(at) => {
                if hashes.len() == hashes.capacity() {
                    hashes.reserve_exact(spare(hashes.len()));
                }
                hashes.insert(at, new);
                None
            }
        };
        self.len += usize::from(old.is_none());
        let old_digest = old.map_or(0, |old| old.digest(bucket));
        self.digest = self.digest.wrapping_add(new.digest(bucket)).wrapping_sub(old_digest);
    }

    pub fn remove(&mut self, bucket: usize, matches: impl Fn(SlotHash) -> bool) {
        let removed = self.bucket(bucket).iter().filter(|one| matches(**one));
        let (count, digest) = totals(bucket, removed);
        if count > 0 {
            let hashes = self.bucket_mut(bucket);
            hashes.retain(|one| !matches(*one));
            if hashes.capacity() > hashes.len() + 2 * spare(hashes.len()) {
                hashes.shrink_to_fit();
            }
            (self.len, self.digest) = (self.len - count, self.digest.wrapping_sub(digest));
        }
    }

    /// Replaces the hashes of each old id with many slots by a wide one.
    pub fn widen(&mut self, bucket: usize, now: IdTime) {
        let ids = self.bucket(bucket).chunk_by(|a, b| a.id() == b.id());
        let last_uses = ids
            .filter(|hashes| hashes.len() > NARROW_SLOTS_MAX)
            .filter_map(|hashes| hashes.iter().min_by_key(|one| now.ticks_since(one.tick())));
        let old = last_uses.filter(|one| now.ticks_since(one.tick()) > EXACT_TICKS);
        let wide = Vec::from_iter(old.map(|one| one.widened()));
        if !wide.is_empty() {
            self.remove(bucket, |one| wide.binary_search_by_key(&one.id(), |it| it.id()).is_ok());
            wide.into_iter().for_each(|one| self.insert(bucket, one));
        }
    }

    /// Adds hashes in any order. Of two for one id and slot, the later use stays.
    pub fn merge(&mut self, bucket: usize, new: &[SlotHash], now: IdTime) {
        if new.is_empty() {
            return;
        }
        let mut all = [self.bucket(bucket), new].concat();
        // This sort takes linear time for a few ascending runs.
        all.sort_by_key(|one| one.with_tick(now.ticks_since(one.tick())).0);
        all.dedup_by_key(|one| one.key());
        let (old_count, old_digest) = totals(bucket, self.bucket(bucket).iter());
        let (count, digest) = totals(bucket, all.iter());
        self.len = self.len + count - old_count;
        self.digest = self.digest.wrapping_add(digest).wrapping_sub(old_digest);
        *self.bucket_mut(bucket) = all;
    }

    fn bucket_mut(&mut self, bucket: usize) -> &mut Vec<SlotHash> {
        if self.buckets.is_empty() {
            self.buckets = std::iter::repeat_n(Arc::default(), BUCKETS).collect();
        }
        Arc::make_mut(&mut self.buckets[bucket])
    }
}

/// The places that a full bucket adds.
fn spare(len: usize) -> usize {
    4 + len / 16
}

/// The number of hashes, and the sum of their digests.
fn totals<'a>(bucket: usize, hashes: impl Iterator<Item = &'a SlotHash>) -> (usize, u64) {
    hashes.fold((0, 0), |(count, sum), one| (count + 1, sum.wrapping_add(one.digest(bucket))))
}
