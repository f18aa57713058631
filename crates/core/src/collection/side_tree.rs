//! An ordered map of bytes beside the elements of a large value: the deadlines of a hash's fields, or the consumer groups of
//! a stream. Level 3.
//!
//! Pages check only the framing of its elements, so a typed view must accept any bytes.

use std::ops::{Bound, Range};
use std::sync::LazyLock;

use xxhash_rust::xxh3::xxh3_64;

use super::element::{Blob, Element, clamp};
use super::forms::{Collection, CollectionRef, ElementIter, RankRange, ranks_between};
use super::large::{Large, Trees};
use super::leaf::INLINE_BYTES_MAX;
use super::tree::{Tree, TreeCursor};
use super::value_clock::ValueClock;
use crate::types::CollectionType;

/// Logical size of a side tree without elements. A rule of level 3.
pub const SIDE_TREE_BYTES: u64 = 320;
/// Side elements are counted and hashed as the fields of a hash are.
pub const COUNTED_AS: CollectionType = CollectionType::Hash;

/// Stands for an absent side tree.
static ABSENT: LazyLock<SideTree> = LazyLock::new(SideTree::default);

#[derive(Clone, Default, Debug)]
pub struct SideTree {
    pub elements: Tree,
    pub clock: ValueClock,
}

pub fn may_have_side(of: CollectionType) -> bool {
    matches!(of, CollectionType::Hash | CollectionType::Stream)
}

/// The first bytes of the key, so the tree sorts by the key alone.
pub fn side_order(key: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|at| key.get(at).copied().unwrap_or(0)))
}

impl SideTree {
    pub fn logical_bytes(&self) -> u64 {
        SIDE_TREE_BYTES + self.elements.summary.bytes
    }

    /// `change_page_clock` relies on the exclusive or.
    pub fn digest(&self) -> u64 {
        let numbers = [self.elements.len() as u64, self.elements.summary.digest];
        xxh3_64(numbers.map(u64::to_le_bytes).as_flattened()) ^ self.clock.digest()
    }

    fn find(&self, key: &[u8]) -> (usize, Option<&[u8]>) {
        let (rank, found) = self.elements.search(side_order(key), key);
        (rank, found.map(|element| element.value))
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let (rank, old) = self.find(key);
        self.put_at(rank, key, value, old.is_none());
    }

    fn put_at(&mut self, rank: usize, key: &[u8], value: &[u8], is_new: bool) {
        let blob = (key.len() + value.len() > INLINE_BYTES_MAX).then(|| Blob::new(key, value));
        let element = Element { order: side_order(key), key, value, blob: blob.as_ref() };
        if is_new {
            self.elements.insert(rank, &element, COUNTED_AS);
        } else {
            self.elements.replace(rank, &element, COUNTED_AS);
        }
    }

    pub fn remove_range(&mut self, ranks: Range<usize>) {
        self.elements.remove(clamp(ranks, self.elements.len()), COUNTED_AS);
    }
}

impl Trees {
    pub fn side_elements(&self) -> &Tree {
        &SideRef(self.side.as_deref()).tree().elements
    }

    pub fn edit_side(&mut self) -> &mut SideTree {
        assert!(may_have_side(self.collection_type), "only hashes and streams have a side tree");
        self.side.get_or_insert_default()
    }
}

impl Large {
    /// Whether the value has a side tree, and so a clock.
    #[inline]
    pub fn has_side(&self) -> bool {
        self.0.side.is_some()
    }

    /// Changes the clock, if the value has one. Takes constant time.
    pub fn with_clock(mut self, change: impl FnOnce(ValueClock) -> ValueClock) -> Self {
        if self.has_side() {
            let side = self.edit().edit_side();
            side.clock = change(side.clock);
        }
        self
    }
}

impl<'a> CollectionRef<'a> {
    #[inline]
    pub fn side(self) -> SideRef<'a> {
        match self {
            Self::Small(_) => SideRef(None),
            Self::Large(large) => SideRef(large.0.side.as_deref()),
        }
    }
}

impl Collection {
    /// Only for hashes and streams.
    pub fn side_mut(&mut self) -> SideMut<'_> {
        SideMut(self)
    }
}

/// Reads a side tree. The default is empty.
#[derive(Clone, Copy, Default, Debug)]
pub struct SideRef<'a>(Option<&'a SideTree>);

impl<'a> SideRef<'a> {
    fn tree(self) -> &'a SideTree {
        self.0.unwrap_or_else(|| LazyLock::force(&ABSENT))
    }

    pub(super) fn elements(self) -> &'a Tree {
        &self.tree().elements
    }

    #[inline]
    pub fn len(self) -> usize {
        self.0.map_or(0, |side| side.elements.len())
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub fn get(self, key: &[u8]) -> Option<&'a [u8]> {
        self.0?.find(key).1
    }

    /// Compares by digest, in constant time.
    pub fn has_same_elements(self, other: Self) -> bool {
        self.tree().elements.summary == other.tree().elements.summary
    }

    /// The number of keys below this one.
    pub fn rank(self, key: &[u8]) -> usize {
        self.tree().find(key).0
    }

    pub fn ranks_by_key(self, min: Bound<&[u8]>, max: Bound<&[u8]>) -> Range<usize> {
        ranks_between(self.len(), min, max, |key, with_equal| {
            let (rank, found) = self.tree().find(key);
            rank + usize::from(with_equal && found.is_some())
        })
    }

    pub fn prefix_ranks(self, prefix: &[u8]) -> Range<usize> {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let above = last.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat());
        self.rank(prefix)..above.map_or(self.len(), |above| self.rank(&above))
    }

    pub fn at(self, rank: usize) -> Option<(&'a [u8], &'a [u8])> {
        TreeCursor::new(&self.0?.elements).get(rank).map(|element| (element.key, element.value))
    }

    pub fn range(self, ranks: Range<usize>) -> impl ElementIter<(&'a [u8], &'a [u8])> {
        RankRange::of_tree(&self.tree().elements, ranks).map(|element| (element.key, element.value))
    }

    /// The time to store for this log time. The clock stays the same while a collection is open for writes.
    pub fn value_time_ms(self, log_time_ms: u64) -> u64 {
        self.tree().clock.value_time_ms(log_time_ms)
    }

    /// When a stored time is reached; 0 if that was before the value came to this group. For an age, subtract value times.
    pub fn log_time_ms(self, value_time_ms: u64) -> u64 {
        self.tree().clock.log_time_ms(value_time_ms)
    }
}

/// Writes a side tree. A write without effect leaves the collection unchanged.
#[derive(Debug)]
pub struct SideMut<'a>(&'a mut Collection);

impl SideMut<'_> {
    pub fn view(&self) -> SideRef<'_> {
        self.0.view().side()
    }

    /// Returns whether the key is new. A small value becomes large.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> bool {
        let (rank, old) = self.view().tree().find(key);
        let is_new = old.is_none();
        if old != Some(value) {
            self.0.edit_large().edit_side().put_at(rank, key, value, is_new);
        }
        is_new
    }

    /// Returns whether the key existed.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let (rank, Some(_)) = self.view().tree().find(key) else { return false };
        self.remove_range(rank..rank + 1) == 1
    }

    /// Returns the number of removed keys.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        let count = clamp(ranks.clone(), self.view().len()).len();
        if count > 0 {
            self.0.edit_large().edit_side().remove_range(ranks);
        }
        count
    }
}
