//! Chooses the cache entry to evict when the shard is full. The order is replicated state: it changes only inside
//! apply, and every replica chooses the same victim (INV-3).

use super::keyspace::EntryId;

/// An eviction policy over slab ids. A mark is the policy's state for one entry. The ids differ between replicas;
/// the marks and the victims do not.
pub trait Eviction {
    /// Adds a new entry and returns its mark.
    fn insert(&mut self, id: EntryId) -> u64;
    /// The entry was read (a logged touch) or overwritten. Returns its mark before and after.
    fn touch(&mut self, id: EntryId) -> (u64, u64);
    /// Whether a read of the entry is worth a logged touch.
    fn wants_touch(&self, id: EntryId) -> bool;
    /// Removes an entry and returns its mark.
    fn remove(&mut self, id: EntryId) -> u64;
    /// The entry to evict next. Bounded work.
    fn victim(&self) -> Option<EntryId>;
    /// The entry's mark, for the snapshot and the digest.
    fn export(&self, id: EntryId) -> u64;
    /// Adds an entry of a snapshot; called in ascending order of marks.
    fn import(&mut self, id: EntryId, mark: u64);
}

/// Least recently used. The mark is the policy's tick at the entry's last promotion, so the order
/// of marks is the order of recency.
///
/// A doubly linked list whose nodes are indexed by slab id: a hash table would cost two more cache misses per
/// promotion (docs/adr/0004). A property test compares it with the crate `lru`.
pub struct Lru {
    /// By slab id, in chunks: growing never moves them.
    links: Vec<Box<[LruLink]>>,
    oldest: EntryId,
    newest: EntryId,
    len: usize,
    /// Insertions and promotions so far.
    tick: u64,
}

/// Links in one chunk.
const CHUNK: usize = 1024;
/// The end of the list. No entry has this id.
const END: EntryId = EntryId::MAX;

#[derive(Clone, Copy, Default)]
struct LruLink {
    /// 0: the entry is not in the list. Invariant: grows from `older` to `newer`.
    mark: u64,
    older: EntryId,
    newer: EntryId,
}

impl Lru {
    pub fn new() -> Self {
        Lru::at_tick(0)
    }

    /// An empty order that goes on counting from `tick`.
    pub fn at_tick(tick: u64) -> Self {
        Lru { links: Vec::new(), oldest: END, newest: END, len: 0, tick }
    }

    /// Insertions and promotions so far.
    pub fn tick(&self) -> u64 {
        self.tick
    }

    /// Entries, most recent first.
    pub fn by_recency(&self) -> impl Iterator<Item = (EntryId, u64)> {
        let at = |id| Some((id, self.link(id)?));
        std::iter::successors(at(self.newest), move |(_, link)| at(link.older))
            .map(|(id, link)| (id, link.mark))
    }

    /// Loads an entry's link into the processor's cache.
    pub fn prefetch(&self, id: EntryId) {
        std::hint::black_box(self.link(id));
    }

    fn link(&self, id: EntryId) -> Option<LruLink> {
        let link = self.links.get(id as usize / CHUNK)?[id as usize % CHUNK];
        (link.mark > 0).then_some(link)
    }

    fn link_mut(&mut self, id: EntryId) -> &mut LruLink {
        &mut self.links[id as usize / CHUNK][id as usize % CHUNK]
    }

    fn push_newest(&mut self, id: EntryId, mark: u64) {
        assert!(self.link(id).is_none(), "an entry is taken in once");
        while self.links.len() <= id as usize / CHUNK {
            self.links.push(vec![LruLink::default(); CHUNK].into());
        }
        let older = std::mem::replace(&mut self.newest, id);
        *self.link_mut(id) = LruLink { mark, older, newer: END };
        match older {
            END => self.oldest = id,
            older => self.link_mut(older).newer = id,
        }
        self.len += 1;
    }
}

impl Default for Lru {
    fn default() -> Self {
        Self::new()
    }
}

impl std::fmt::Debug for Lru {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Lru({} entries at tick {})", self.len, self.tick)
    }
}

impl Eviction for Lru {
    fn insert(&mut self, id: EntryId) -> u64 {
        self.tick += 1;
        self.push_newest(id, self.tick);
        self.tick
    }

    fn touch(&mut self, id: EntryId) -> (u64, u64) {
        (self.remove(id), self.insert(id))
    }

    /// Only if its last promotion is older than a quarter of the capacity's worth of promotions:
    /// an entry that recent is far from the cold end.
    fn wants_touch(&self, id: EntryId) -> bool {
        self.tick - self.export(id) > self.len as u64 / 4
    }

    fn remove(&mut self, id: EntryId) -> u64 {
        let LruLink { mark, older, newer } = std::mem::take(self.link_mut(id));
        assert!(mark > 0, "every entry has a mark");
        match older {
            END => self.oldest = newer,
            older => self.link_mut(older).newer = newer,
        }
        match newer {
            END => self.newest = older,
            newer => self.link_mut(newer).older = older,
        }
        self.len -= 1;
        mark
    }

    fn victim(&self) -> Option<EntryId> {
        (self.oldest != END).then_some(self.oldest)
    }

    fn export(&self, id: EntryId) -> u64 {
        self.link(id).expect("every entry has a mark").mark
    }

    fn import(&mut self, id: EntryId, mark: u64) {
        assert!(mark <= self.tick, "marks are ticks of the past");
        let newest = self.link(self.newest).map_or(0, |link| link.mark);
        assert!(mark > newest, "entries are imported in the order of their marks");
        self.push_newest(id, mark);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coldest_first(order: &Lru) -> Vec<EntryId> {
        let mut ids: Vec<_> = order.by_recency().map(|(id, _)| id).collect();
        ids.reverse();
        ids
    }

    #[test]
    fn the_victim_is_the_least_recently_inserted_or_touched() {
        let mut order = Lru::new();
        assert_eq!(order.victim(), None);
        for id in [5, 3, 9] {
            order.insert(id);
        }
        assert_eq!(order.touch(5), (1, 4));
        assert_eq!(coldest_first(&order), [3, 9, 5]);
        assert_eq!(order.victim(), Some(3));
        assert_eq!(order.remove(3), 2);
        assert_eq!(order.victim(), Some(9));
    }

    proptest::proptest! {
        #[test]
        fn the_order_is_that_of_the_crate_lru(
            steps in proptest::collection::vec((0..24_u32, proptest::bool::ANY), 0..300),
        ) {
            let (mut order, mut oracle) = (Lru::new(), lru::LruCache::unbounded());
            for (number, removes) in steps {
                // Over several chunks.
                let id = number * 200;
                let next = order.tick() + 1;
                match oracle.pop(&id) {
                    Some(mark) if removes => assert_eq!(order.remove(id), mark),
                    Some(mark) => assert_eq!(order.touch(id), (mark, *oracle.get_or_insert(id, || next))),
                    None => assert_eq!(order.insert(id), *oracle.get_or_insert(id, || next)),
                }
                assert!(order.by_recency().eq(oracle.iter().map(|(id, mark)| (*id, *mark))));
                assert_eq!(order.victim(), oracle.peek_lru().map(|(id, _)| *id));
                assert_eq!(order.len, oracle.len());
            }
        }
    }

    #[test]
    fn a_touch_is_wanted_after_a_quarter_of_the_capacity() {
        let mut order = Lru::new();
        (0..100).for_each(|id| {
            order.insert(id);
        });
        assert!(order.wants_touch(0));
        assert!(order.wants_touch(73), "26 promotions old");
        assert!(!order.wants_touch(74));
        order.touch(0);
        assert!(!order.wants_touch(0));
        assert!(order.wants_touch(74));
    }

    #[test]
    fn an_export_imported_goes_on_alike() {
        let mut order = Lru::new();
        for id in [5, 3, 9, 4] {
            order.insert(id);
        }
        order.touch(3);
        let mut copy = Lru::at_tick(order.tick());
        for id in coldest_first(&order) {
            copy.import(id, order.export(id));
        }
        for order in [&mut order, &mut copy] {
            order.touch(9);
            order.insert(7);
        }
        assert!(order.by_recency().eq(copy.by_recency()));
    }
}
