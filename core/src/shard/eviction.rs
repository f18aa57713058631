//! Chooses the cache entry to evict when the shard is full. The order is replicated state: it changes only inside
//! apply, and every replica chooses the same victim (INV-3).

use super::keyspace::EntryId;

/// A policy's state for one entry. It lies in the entry's record, so a look-up has loaded it already.
#[derive(Clone, Copy, Default)]
pub struct Link {
    /// The replicated part, which goes into snapshots and the digest. 0 for an entry outside the order: a lock.
    pub mark: u64,
    pub older: EntryId,
    pub newer: EntryId,
}

/// Stores a link for each entry.
pub trait Links {
    fn link(&self, id: EntryId) -> Link;
    fn update_link(&mut self, id: EntryId, change: impl FnOnce(&mut Link));
}

/// An eviction policy over entry ids. The ids differ between replicas; the marks and the victims do not.
pub trait Eviction {
    /// Adds a new entry and returns its mark.
    fn insert(&mut self, links: &mut impl Links, id: EntryId) -> u64;
    /// The entry was read (a logged touch) or overwritten. Returns its mark before and after.
    fn touch(&mut self, links: &mut impl Links, id: EntryId) -> (u64, u64);
    /// Whether a read of the entry is worth a logged touch.
    fn wants_touch(&self, links: &impl Links, id: EntryId) -> bool;
    /// Removes an entry and returns its mark.
    fn remove(&mut self, links: &mut impl Links, id: EntryId) -> u64;
    /// An entry has moved to `id`, with its link. The order stays the same.
    fn moved(&mut self, links: &mut impl Links, id: EntryId);
    /// The entry to evict next. Bounded work.
    fn victim(&self) -> Option<EntryId>;
    /// Adds an entry of a snapshot; called in ascending order of marks.
    fn import(&mut self, links: &mut impl Links, id: EntryId, mark: u64);
}

/// Least recently used. The mark is the policy's tick at the entry's last promotion, so the order
/// of marks is the order of recency.
///
/// A doubly linked list through the entries: a hash table would cost two more cache misses per promotion
/// (docs/adr/0004). A property test compares it with the crate `lru`.
#[derive(Debug)]
pub struct Lru {
    oldest: EntryId,
    newest: EntryId,
    len: usize,
    /// Insertions and promotions so far.
    tick: u64,
}

/// The end of the list. No entry has this id.
const END: EntryId = EntryId::MAX;

impl Lru {
    pub fn new() -> Self {
        Lru::at_tick(0)
    }

    /// An empty order that goes on counting from `tick`.
    pub fn at_tick(tick: u64) -> Self {
        Lru { oldest: END, newest: END, len: 0, tick }
    }

    /// Insertions and promotions so far.
    pub fn tick(&self) -> u64 {
        self.tick
    }

    /// Entries and their marks, most recent first.
    pub fn by_recency(&self, links: &impl Links) -> impl Iterator<Item = (EntryId, u64)> {
        let at = |id| (id != END).then(|| (id, links.link(id)));
        std::iter::successors(at(self.newest), move |(_, link)| at(link.older))
            .map(|(id, link)| (id, link.mark))
    }

    #[inline]
    fn set_newer(&mut self, links: &mut impl Links, of: EntryId, newer: EntryId) {
        match of {
            END => self.oldest = newer,
            of => links.update_link(of, |link| link.newer = newer),
        }
    }

    #[inline]
    fn set_older(&mut self, links: &mut impl Links, of: EntryId, older: EntryId) {
        match of {
            END => self.newest = older,
            of => links.update_link(of, |link| link.older = older),
        }
    }

    #[inline]
    fn push_newest(&mut self, links: &mut impl Links, id: EntryId, mark: u64) {
        let older = std::mem::replace(&mut self.newest, id);
        links.update_link(id, |link| {
            assert!(link.mark == 0, "an entry is taken in once");
            *link = Link { mark, older, newer: END };
        });
        self.set_newer(links, older, id);
        self.len += 1;
    }
}

impl Default for Lru {
    fn default() -> Self {
        Self::new()
    }
}

impl Eviction for Lru {
    #[inline]
    fn insert(&mut self, links: &mut impl Links, id: EntryId) -> u64 {
        self.tick += 1;
        self.push_newest(links, id, self.tick);
        self.tick
    }

    #[inline]
    fn touch(&mut self, links: &mut impl Links, id: EntryId) -> (u64, u64) {
        (self.remove(links, id), self.insert(links, id))
    }

    /// Only if its last promotion is older than a quarter of the capacity's worth of promotions:
    /// an entry that recent is far from the cold end.
    #[inline]
    fn wants_touch(&self, links: &impl Links, id: EntryId) -> bool {
        self.tick - links.link(id).mark > self.len as u64 / 4
    }

    #[inline]
    fn remove(&mut self, links: &mut impl Links, id: EntryId) -> u64 {
        let mut taken = Link::default();
        links.update_link(id, |link| std::mem::swap(link, &mut taken));
        assert!(taken.mark > 0, "every entry has a mark");
        self.set_newer(links, taken.older, taken.newer);
        self.set_older(links, taken.newer, taken.older);
        self.len -= 1;
        taken.mark
    }

    fn moved(&mut self, links: &mut impl Links, id: EntryId) {
        let Link { mark, older, newer } = links.link(id);
        if mark > 0 {
            self.set_newer(links, older, id);
            self.set_older(links, newer, id);
        }
    }

    fn victim(&self) -> Option<EntryId> {
        (self.oldest != END).then_some(self.oldest)
    }

    fn import(&mut self, links: &mut impl Links, id: EntryId, mark: u64) {
        assert!(mark <= self.tick, "marks are ticks of the past");
        let newest = if self.newest == END { 0 } else { links.link(self.newest).mark };
        assert!(mark > newest, "entries are imported in the order of their marks");
        self.push_newest(links, id, mark);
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

    fn no_links() -> Vec<Link> {
        vec![Link::default(); 100]
    }

    fn coldest_first(order: &Lru, links: &impl Links) -> Vec<EntryId> {
        let mut ids: Vec<_> = order.by_recency(links).map(|(id, _)| id).collect();
        ids.reverse();
        ids
    }

    #[test]
    fn the_victim_is_the_least_recently_inserted_or_touched() {
        let (mut order, links) = (Lru::new(), &mut no_links());
        assert_eq!(order.victim(), None);
        for id in [5, 3, 9] {
            order.insert(links, id);
        }
        assert_eq!(order.touch(links, 5), (1, 4));
        assert_eq!(coldest_first(&order, links), [3, 9, 5]);
        assert_eq!(order.victim(), Some(3));
        assert_eq!(order.remove(links, 3), 2);
        assert_eq!(order.victim(), Some(9));
    }

    proptest::proptest! {
        #[test]
        fn the_order_is_that_of_the_crate_lru(
            steps in proptest::collection::vec((0..24_u32, proptest::bool::ANY), 0..300),
        ) {
            let (mut order, mut oracle) = (Lru::new(), lru::LruCache::unbounded());
            let links = &mut no_links();
            for (id, removes) in steps {
                let next = order.tick() + 1;
                match oracle.pop(&id) {
                    Some(mark) if removes => assert_eq!(order.remove(links, id), mark),
                    Some(mark) => assert_eq!(order.touch(links, id), (mark, *oracle.get_or_insert(id, || next))),
                    None => assert_eq!(order.insert(links, id), *oracle.get_or_insert(id, || next)),
                }
                assert!(order.by_recency(links).eq(oracle.iter().map(|(id, mark)| (*id, *mark))));
                assert_eq!(order.victim(), oracle.peek_lru().map(|(id, _)| *id));
                assert_eq!(order.len, oracle.len());
            }
        }
    }

    #[test]
    fn a_touch_is_wanted_after_a_quarter_of_the_capacity() {
        let (mut order, links) = (Lru::new(), &mut no_links());
        (0..100).for_each(|id| {
            order.insert(links, id);
        });
        assert!(order.wants_touch(links, 0));
        assert!(order.wants_touch(links, 73), "26 promotions old");
        assert!(!order.wants_touch(links, 74));
        order.touch(links, 0);
        assert!(!order.wants_touch(links, 0));
        assert!(order.wants_touch(links, 74));
    }

    #[test]
    fn an_export_imported_goes_on_alike() {
        let (mut order, links) = (Lru::new(), &mut no_links());
        for id in [5, 3, 9, 4] {
            order.insert(links, id);
        }
        order.touch(links, 3);
        let (mut copy, copied) = (Lru::at_tick(order.tick()), &mut no_links());
        for id in coldest_first(&order, links) {
            copy.import(copied, id, links.link(id).mark);
        }
        for (order, links) in [(&mut order, &mut *links), (&mut copy, &mut *copied)] {
            order.touch(links, 9);
            order.insert(links, 7);
        }
        assert!(order.by_recency(links).eq(copy.by_recency(copied)));
    }
}
