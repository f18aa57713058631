//! The queues that all policies share: doubly linked lists through the entries. A hash table would cost two more
//! cache misses per promotion (docs/adr/0007).

use crate::shard::keyspace::slab::EntryId;

/// The number of ranks. Each has one queue for the keys that a volatile policy protects, and one for the others.
pub const RANKS: u8 = 32;
pub const USES_MAX: u8 = 3;
const QUEUES: usize = 2 * RANKS as usize;
const TICK_BITS: u32 = 56;
const QUEUE_SHIFT: u32 = TICK_BITS + 2;
/// The queue of the kept keys under `volatile-cache-lru`, and the bits of their marks. Only `volatile-lfu` shares it.
pub(super) const KEPT_QUEUE: usize = QUEUES - 1;
pub(super) const KEPT_BITS: u64 = (KEPT_QUEUE as u64) << QUEUE_SHIFT;
/// The queue of the integers that `volatile-cache-lru` has passed over, and their grade. Shared likewise.
pub(super) const NUMBER_QUEUE: usize = QUEUES - 2;
pub(super) const NUMBER_GRADE: Grade = Grade::ranked(RANKS - 2);

/// The end of a list. No entry has this id.
const END: EntryId = EntryId::MAX;

/// The eviction state of one entry. It lies in the entry's record, so a look-up has loaded it already.
#[derive(Clone, Copy, Default)]
pub struct Link {
    /// The replicated part, which goes into snapshots and the digest. From the highest bit: protected (1), rank (5),
    /// uses (2), and the tick at which the entry joined its queue (56). 0 for a lock, which is in no queue.
    pub mark: u64,
    pub older: EntryId,
    pub newer: EntryId,
}

/// Stores a link for each entry.
pub trait Links {
    fn link(&self, id: EntryId) -> Link;
    fn update_link(&mut self, id: EntryId, change: impl FnOnce(&mut Link));
}

/// The part of a mark that a policy chooses. LRU uses the default, so its marks are plain ticks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Grade {
    /// Below `RANKS`.
    pub rank: u8,
    /// At most `USES_MAX`.
    pub uses: u8,
}

impl Grade {
    pub const fn ranked(rank: u8) -> Self {
        Grade { rank, uses: 0 }
    }

    pub fn of(mark: u64) -> Self {
        Grade { rank: queue_of(mark) as u8 % RANKS, uses: (mark >> TICK_BITS) as u8 & USES_MAX }
    }

    /// A mark without its tick.
    pub(super) fn bits(self, is_protected: bool) -> u64 {
        assert!(self.rank < RANKS && self.uses <= USES_MAX, "a grade fits its bits");
        u64::from(is_protected) << 63
            | u64::from(self.rank) << QUEUE_SHIFT
            | u64::from(self.uses) << TICK_BITS
    }
}

#[inline]
pub fn tick_of(mark: u64) -> u64 {
    mark & ((1 << TICK_BITS) - 1)
}

#[inline]
pub(super) fn queue_of(mark: u64) -> usize {
    (mark >> QUEUE_SHIFT) as usize
}

/// The queues whose bits are set, the highest first.
pub(super) fn queues_in(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let queue = bits.checked_ilog2()?;
        bits ^= 1 << queue;
        Some(queue as usize)
    })
}

#[derive(Clone, Copy, Debug)]
struct QueueEnds {
    oldest: EntryId,
    newest: EntryId,
    len: u64,
}

/// Invariant: each queue is in the order of its ticks, and no two entries share a tick. So the marks alone give the
/// order, whatever ids a replica uses.
#[derive(Debug)]
pub(super) struct RankedQueues {
    ends: Box<[QueueEnds; QUEUES]>,
    /// Invariant: one bit for each queue that has an entry.
    pub(super) occupied: u64,
    pub(super) len: u64,
    /// Insertions and promotions so far.
    pub(super) tick: u64,
}

impl RankedQueues {
    pub(super) fn at_tick(tick: u64) -> Self {
        let ends = Box::new([QueueEnds { oldest: END, newest: END, len: 0 }; QUEUES]);
        RankedQueues { ends, occupied: 0, len: 0, tick }
    }

    /// Entries of rank 0.
    pub(super) fn unranked(&self) -> u64 {
        self.ends[0].len + self.ends[usize::from(RANKS)].len
    }

    pub(super) fn len_of(&self, queue: usize) -> u64 {
        self.ends[queue].len
    }

    /// Ticks since the entry with this mark joined its queue.
    #[inline]
    pub(super) fn age(&self, mark: u64) -> u64 {
        self.tick - tick_of(mark)
    }

    /// The oldest entry of a queue, other than `spared`.
    #[inline]
    pub(super) fn oldest(
        &self,
        links: &impl Links,
        queue: usize,
        spared: Option<EntryId>,
    ) -> Option<EntryId> {
        let first = self.ends[queue].oldest;
        let id = if Some(first) == spared { links.link(first).newer } else { first };
        (id != END).then_some(id)
    }

    /// All entries, the highest tick first.
    pub(super) fn by_recency(&self, links: &impl Links) -> impl Iterator<Item = EntryId> {
        let mut next = Vec::from_iter(self.ends.iter().map(|ends| ends.newest));
        std::iter::from_fn(move || {
            next.retain(|id| *id != END);
            let newest = next.iter_mut().max_by_key(|id| tick_of(links.link(**id).mark))?;
            Some(std::mem::replace(newest, links.link(*newest).older))
        })
    }

    #[inline]
    fn set_newer(&mut self, links: &mut impl Links, queue: usize, of: EntryId, newer: EntryId) {
        match of {
            END => {
                self.ends[queue].oldest = newer;
                self.occupied = self.occupied & !(1 << queue) | u64::from(newer != END) << queue;
            }
            of => links.update_link(of, |link| link.newer = newer),
        }
    }

    #[inline]
    fn set_older(&mut self, links: &mut impl Links, queue: usize, of: EntryId, older: EntryId) {
        match of {
            END => self.ends[queue].newest = older,
            of => links.update_link(of, |link| link.older = older),
        }
    }

    /// Adds an entry with the next tick and these `Grade::bits`, and returns its mark.
    #[inline]
    pub(super) fn push(&mut self, links: &mut impl Links, id: EntryId, bits: u64) -> u64 {
        self.tick += 1;
        self.append(links, id, bits | self.tick);
        bits | self.tick
    }

    /// Adds an entry whose tick is the highest of its queue.
    #[inline]
    pub(super) fn append(&mut self, links: &mut impl Links, id: EntryId, mark: u64) {
        let queue = queue_of(mark);
        let older = std::mem::replace(&mut self.ends[queue].newest, id);
        self.ends[queue].len += 1;
        self.len += 1;
        links.update_link(id, |link| {
            assert!(link.mark == 0, "an entry is taken in once");
            *link = Link { mark, older, newer: END };
        });
        self.set_newer(links, queue, older, id);
    }

    /// Returns the entry's mark.
    #[inline]
    pub(super) fn remove(&mut self, links: &mut impl Links, id: EntryId) -> u64 {
        let mut taken = Link::default();
        links.update_link(id, |link| std::mem::swap(link, &mut taken));
        assert!(taken.mark > 0, "every entry has a mark");
        let queue = queue_of(taken.mark);
        self.set_newer(links, queue, taken.older, taken.newer);
        self.set_older(links, queue, taken.newer, taken.older);
        self.ends[queue].len -= 1;
        self.len -= 1;
        taken.mark
    }

    /// An entry has moved to `id`, with its link.
    pub(super) fn moved(&mut self, links: &mut impl Links, id: EntryId) {
        let Link { mark, older, newer } = links.link(id);
        if mark > 0 {
            self.set_newer(links, queue_of(mark), older, id);
            self.set_older(links, queue_of(mark), newer, id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Links for Vec<Link> {
        fn link(&self, id: EntryId) -> Link {
            self[id as usize]
        }

        fn update_link(&mut self, id: EntryId, change: impl FnOnce(&mut Link)) {
            change(&mut self[id as usize]);
        }
    }

    proptest::proptest! {
        #[test]
        fn the_order_is_that_of_the_crate_lru(
            steps in proptest::collection::vec((0..24_u32, proptest::bool::ANY, 0..3_u8, proptest::bool::ANY), 0..150),
        ) {
            let (mut queues, mut oracle) = (RankedQueues::at_tick(0), ::lru::LruCache::unbounded());
            let links = &mut vec![Link::default(); 24];
            for (id, removes, rank, is_protected) in steps {
                if let Some(mark) = oracle.pop(&id) {
                    assert_eq!(queues.remove(links, id), mark);
                }
                if !removes {
                    oracle.put(id, queues.push(links, id, Grade::ranked(rank).bits(is_protected)));
                }
                assert!(queues.by_recency(links).eq(oracle.iter().map(|(id, _)| *id)));
                let oldest = oracle.iter().rfind(|(other, mark)| queue_of(**mark) == 0 && **other != id);
                assert_eq!(queues.oldest(links, 0, Some(id)), oldest.map(|(id, _)| *id));
                assert_eq!(queues.occupied, oracle.iter().fold(0, |bits, (_, mark)| bits | 1 << queue_of(*mark)));
                assert_eq!(queues.len, oracle.len() as u64);
            }
        }
    }
}
