//! A counted B+ tree. Clones share their pages, and a write copies the shared pages of its path.
//!
//! Writes name their place by rank, so lists and sorted types use the same code. A branch holds no keys: where two
//! `order`s tie, a search reads the child's first element.
//!
//! Invariant: all leaves have one depth, and only the root may be empty.

pub mod relocate;
mod weights;

use std::hint::black_box;
use std::iter::successors;
use std::ops::Range;
use std::sync::Arc;

use self::weights::LeastWeight;
use super::element::{Element, ValueEdit};
use super::leaf::{LEAF_ELEMENTS_MAX, Leaf};
use super::summary::RunSummary;
use crate::types::CollectionType;

pub const CHILDREN_MAX: usize = 32;
/// Most keys that are searched together. A processor overlaps about so many cache misses.
pub const SEARCH_BATCH: usize = 16;

#[derive(Clone, Debug)]
pub enum TreePage {
    Leaf(Leaf),
    Branch(Vec<Tree>),
}

/// A tree or a subtree.
#[derive(Clone, Debug)]
pub struct Tree {
    pub summary: RunSummary,
    first_order: u64,
    least_weight: LeastWeight,
    pub page: Arc<TreePage>,
}

/// Where a full page splits. A tree that grows at one end leaves full pages behind.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SplitAt {
    Front,
    Middle,
    Back,
}

impl TreePage {
    fn width(&self) -> usize {
        match self {
            TreePage::Leaf(leaf) => leaf.len(),
            TreePage::Branch(children) => children.len(),
        }
    }

    fn width_max(&self) -> usize {
        match self {
            TreePage::Leaf(_) => LEAF_ELEMENTS_MAX,
            #[cfg(not(test))]
            TreePage::Branch(_) => CHILDREN_MAX,
            #[cfg(test)]
            TreePage::Branch(_) => super::tests::FAN_OUT.get(),
        }
    }

    fn first_order(&self) -> u64 {
        match self {
            TreePage::Leaf(leaf) => leaf.locators.first().map_or(0, |first| first.order),
            TreePage::Branch(children) => children.first().map_or(0, |first| first.first_order),
        }
    }

    fn summarize(&self, of: CollectionType) -> RunSummary {
        match self {
            TreePage::Leaf(leaf) => summarize_leaf(leaf, 0..leaf.len(), of),
            TreePage::Branch(children) => {
                children.iter().fold(RunSummary::EMPTY, |sum, child| sum.followed_by(child.summary))
            }
        }
    }
}

fn summarize_leaf(leaf: &Leaf, indices: Range<usize>, of: CollectionType) -> RunSummary {
    indices.fold(RunSummary::EMPTY, |sum, index| sum.followed_by(leaf.get(index).summary(of)))
}

/// The child that holds `rank` of `len` elements, and the rank within it. `len` itself belongs to the last child.
fn locate(children: &[Tree], len: usize, rank: usize) -> (usize, usize) {
    let (mut index, mut start) = (0, 0);
    if rank < len / 2 {
        while start + children[index].len() <= rank {
            start += children[index].len();
            index += 1;
        }
    } else {
        index = children.len() - 1;
        start = len - children[index].len();
        while start > rank {
            index -= 1;
            start -= children[index].len();
        }
    }
    (index, rank - start)
}

/// The child that holds this key or would get it, and the number of elements before that child.
#[inline]
fn child_for(children: &[Tree], order: u64, key: &[u8]) -> (usize, usize) {
    // The count needs these children anyway, and the cache misses of a scan overlap.
    let (mut index, mut before) = (0, 0);
    while children.get(index + 1).is_some_and(|next| next.first_order < order) {
        before += children[index].len();
        index += 1;
    }
    let later = &children[index + 1..];
    let tied = later.iter().take_while(|child| child.first_order == order).count();
    let passed = later[..tied].partition_point(|child| child.leaf_at(0).0.get(0).key <= key);
    (index + passed, before + children[index..index + passed].iter().map(Tree::len).sum::<usize>())
}

/// Loads the cache lines of an inline element with a short key. Safe Rust has no instruction for that, so it reads them.
#[inline]
fn prefetch(element: &Element<'_>) {
    let Element { key, value, .. } = element;
    let at = |offset: usize| value.get(offset).copied().unwrap_or(0);
    black_box((key.first().copied(), at(48) ^ at(112) ^ at(176), value.last().copied()));
}

impl Default for Tree {
    fn default() -> Self {
        let page = Arc::new(TreePage::Leaf(Leaf::default()));
        Tree {
            summary: RunSummary::EMPTY,
            first_order: 0,
            least_weight: LeastWeight::default(),
            page,
        }
    }
}

impl Tree {
    fn from_page(page: TreePage, of: CollectionType) -> Self {
        let (summary, first_order) = (page.summarize(of), page.first_order());
        Tree { summary, first_order, least_weight: LeastWeight::default(), page: Arc::new(page) }
    }

    /// Every change of the elements goes through here.
    #[inline]
    fn page_mut(&mut self) -> &mut TreePage {
        self.least_weight = LeastWeight::default();
        Arc::make_mut(&mut self.page)
    }

    /// Builds full pages from the leaves up. The elements are in the order of their ranks.
    pub fn from_sorted<'a>(
        mut elements: impl Iterator<Item = Element<'a>>,
        of: CollectionType,
    ) -> Self {
        let (mut level, mut page) = (Vec::<Tree>::new(), Vec::with_capacity(LEAF_ELEMENTS_MAX));
        while let Some(first) = elements.next() {
            page.push(first);
            page.extend(elements.by_ref().take(LEAF_ELEMENTS_MAX - 1));
            level.push(Tree::from_page(TreePage::Leaf(Leaf::of(&page)), of));
            page.clear();
        }
        while level.len() > 1 {
            let groups = level.chunks(TreePage::Branch(Vec::new()).width_max());
            level = groups
                .map(|children| Tree::from_page(TreePage::Branch(children.to_vec()), of))
                .collect();
        }
        level.pop().unwrap_or_default()
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.summary.len
    }

    fn child_at(&self, rank: usize) -> Option<(&Tree, usize)> {
        let TreePage::Branch(children) = &*self.page else { return None };
        let (index, rank) = locate(children, self.len(), rank);
        Some((&children[index], rank))
    }

    /// The subtrees that hold `rank`, from the root down, each with the rank within it.
    fn path(&self, rank: usize) -> impl Iterator<Item = (&Tree, usize)> {
        successors(Some((self, rank)), |(tree, rank)| tree.child_at(*rank))
    }

    pub fn leaf_at(&self, rank: usize) -> (&Leaf, usize) {
        match &*self.page {
            TreePage::Leaf(leaf) => (leaf, rank),
            TreePage::Branch(children) => {
                let (index, rank) = locate(children, self.len(), rank);
                children[index].leaf_at(rank)
            }
        }
    }

    /// The rank that this key has or would get, and its element.
    pub fn search(&self, order: u64, key: &[u8]) -> (usize, Option<Element<'_>>) {
        #[cfg(test)]
        super::tests::count_search();
        let (mut tree, mut before) = (self, 0);
        loop {
            let children = match &*tree.page {
                TreePage::Branch(children) => children,
                TreePage::Leaf(leaf) => match leaf.search(order, key) {
                    Ok(index) => return (before + index, Some(leaf.get(index))),
                    Err(index) => return (before + index, None),
                },
            };
            let (index, skipped) = child_for(children, order, key);
            (tree, before) = (&children[index], before + skipped);
        }
    }

    /// Counts the absent ones among at most `SEARCH_BATCH` keys, each with its `order`.
    ///
    /// A search in a large tree mostly waits for memory. So all searches take each step together, and short loops load the
    /// memory of the next step: their cache misses overlap.
    pub fn count_absent(&self, keys: &[(u64, &[u8])]) -> usize {
        let pages = &mut [&*self.page; SEARCH_BATCH][..keys.len()];
        while let Some(TreePage::Branch(_)) = pages.first() {
            for (page, &(order, key)) in pages.iter_mut().zip(keys) {
                if let TreePage::Branch(children) = *page {
                    *page = &*children[child_for(children, order, key).0].page;
                }
            }
            black_box(pages.iter().fold(0, |loaded, page| loaded ^ page.first_order()));
        }
        let candidates = &mut [None; SEARCH_BATCH][..keys.len()];
        for (index, page) in pages.iter().enumerate() {
            if let TreePage::Leaf(leaf) = page {
                candidates[index] = leaf.first_with_order(keys[index].0);
            }
        }
        candidates.iter().flatten().for_each(prefetch);
        let absent = candidates.iter().zip(keys).filter(|&(candidate, &(order, key))| {
            // Two keys can have one order.
            candidate.is_none_or(|first| first.key != key && self.search(order, key).1.is_none())
        });
        absent.count()
    }

    /// The number of elements from these ranks on that lie in one subtree of both trees.
    pub fn shared_run(&self, rank: usize, other: &Tree, other_rank: usize) -> usize {
        let shared = self.path(rank).find(|(own, own_rank)| {
            let mut path = other.path(other_rank);
            path.any(|(tree, rank)| Arc::ptr_eq(&own.page, &tree.page) && rank == *own_rank)
        });
        shared.map_or(0, |(tree, rank)| tree.len() - rank)
    }

    /// Whether the pages that hold `rank` match their summaries.
    pub fn is_path_intact(&self, rank: usize, of: CollectionType) -> bool {
        !matches!(&*self.page, TreePage::Leaf(leaf) if !leaf.is_readable())
            && self.page.summarize(of) == self.summary
            && self.page.first_order() == self.first_order
            && self.child_at(rank).is_none_or(|(child, rank)| child.is_path_intact(rank, of))
    }

    /// Whether all pages match their summaries, and all long elements their hashes.
    pub fn is_intact(&self, of: CollectionType) -> bool {
        let has_intact_parts = match &*self.page {
            TreePage::Leaf(leaf) => {
                leaf.is_readable() && (0..leaf.len()).all(|index| leaf.get(index).is_intact())
            }
            TreePage::Branch(children) => children.iter().all(|child| child.is_intact(of)),
        };
        has_intact_parts && self.page.summarize(of) == self.summary
    }

    /// `rank` is at most the length.
    pub fn insert(&mut self, rank: usize, element: &Element<'_>, of: CollectionType) {
        let split_at = match rank {
            0 => SplitAt::Front,
            _ if rank == self.len() => SplitAt::Back,
            _ => SplitAt::Middle,
        };
        if let Some(right) = self.insert_below(rank, element, &element.summary(of), split_at, of) {
            *self = Tree::from_page(TreePage::Branch(vec![self.clone(), right]), of);
        }
    }

    /// Returns the right part if the page has split.
    fn insert_below(
        &mut self,
        rank: usize,
        element: &Element<'_>,
        added: &RunSummary,
        split_at: SplitAt,
        of: CollectionType,
    ) -> Option<Tree> {
        let len = self.len();
        match self.page_mut() {
            TreePage::Leaf(leaf) => leaf.insert(rank, element),
            TreePage::Branch(children) => {
                let (index, rank) = locate(children, len, rank);
                let child = &mut children[index];
                if let Some(right) = child.insert_below(rank, element, added, split_at, of) {
                    children.reserve_exact(1);
                    children.insert(index + 1, right);
                }
            }
        }
        self.on_change(rank, RunSummary::EMPTY, *added, of);
        (self.page.width() > self.page.width_max()).then(|| self.split(split_at, of))
    }

    /// Only a change inside a list reads the whole page.
    #[inline(always)]
    fn on_change(
        &mut self,
        rank: usize,
        removed: RunSummary,
        added: RunSummary,
        of: CollectionType,
    ) {
        self.summary = if rank == 0 {
            self.first_order = self.page.first_order();
            added.followed_by(self.summary.without_prefix(removed))
        } else if of != CollectionType::List || rank + removed.len == self.len() {
            self.summary.without_suffix(removed).followed_by(added)
        } else {
            self.page.summarize(of)
        };
    }

    fn split(&mut self, at: SplitAt, of: CollectionType) -> Tree {
        let width = self.page.width();
        let moved = match at {
            SplitAt::Front => 0..1,
            SplitAt::Middle => width / 2..width,
            SplitAt::Back => width - 1..width,
        };
        let page = match self.page_mut() {
            TreePage::Leaf(leaf) => TreePage::Leaf(leaf.extract(moved)),
            TreePage::Branch(children) => TreePage::Branch(children.drain(moved).collect()),
        };
        let part = Tree::from_page(page, of);
        if at == SplitAt::Front {
            self.on_change(0, part.summary, RunSummary::EMPTY, of);
            return std::mem::replace(self, part);
        }
        self.summary = self.summary.without_suffix(part.summary);
        part
    }

    /// `rank` is below the length. Returns the summaries of the old element and the new one.
    pub fn replace(
        &mut self,
        rank: usize,
        element: &Element<'_>,
        of: CollectionType,
    ) -> (RunSummary, RunSummary) {
        let len = self.len();
        let (removed, added) = match self.page_mut() {
            TreePage::Leaf(leaf) => {
                let removed = leaf.get(rank).summary(of);
                leaf.replace(rank, element);
                (removed, element.summary(of))
            }
            TreePage::Branch(children) => {
                let (index, rank) = locate(children, len, rank);
                children[index].replace(rank, element, of)
            }
        };
        self.on_change(rank, removed, added, of);
        (removed, added)
    }

    /// Changes the value of a key in one descent. Not for lists. Returns the element's digests before and after, or `None`
    /// if nothing has changed.
    ///
    /// # Errors
    /// The rank that the absent key would get.
    pub fn edit_value(
        &mut self,
        order: u64,
        key: &[u8],
        edit: ValueEdit<'_>,
        of: CollectionType,
    ) -> Result<Option<(u64, u64)>, usize> {
        let digests = match self.page_mut() {
            TreePage::Leaf(leaf) => {
                let index = leaf.search(order, key)?;
                let old = leaf.get(index).summary(of).digest;
                leaf.edit_value(index, edit).then(|| (old, leaf.get(index).summary(of).digest))
            }
            TreePage::Branch(children) => {
                let (index, before) = child_for(children, order, key);
                children[index].edit_value(order, key, edit, of).map_err(|rank| before + rank)?
            }
        };
        if let Some((old, new)) = digests {
            self.summary.replace_digest(old, new);
        }
        Ok(digests)
    }

    /// `ranks` lie within the tree. Subtrees within them are dropped unread.
    pub fn remove(&mut self, ranks: Range<usize>, of: CollectionType) {
        if ranks.len() == self.len() {
            *self = Tree::default();
        } else if !ranks.is_empty() {
            self.remove_below(ranks, of);
        }
        self.lower_root();
    }

    /// Removes some elements but not all, by their ascending ranks. Each changed page is summarized once. With `remove`, a
    /// list would hash a whole leaf for each of them.
    pub fn remove_ranks(&mut self, ranks: &[usize], of: CollectionType) {
        self.remove_ranks_below(ranks, 0, of);
        self.lower_root();
    }

    /// `start` is the rank of this subtree's first element.
    fn remove_ranks_below(&mut self, mut ranks: &[usize], mut start: usize, of: CollectionType) {
        match self.page_mut() {
            TreePage::Leaf(leaf) => {
                for run in ranks.chunk_by(|rank, next| rank + 1 == *next).rev() {
                    leaf.remove(run[0] - start..run[0] - start + run.len());
                }
            }
            TreePage::Branch(children) => {
                children.retain_mut(|child| {
                    let len = child.len();
                    let (own, later) =
                        ranks.split_at(ranks.partition_point(|at| *at < start + len));
                    if (1..len).contains(&own.len()) {
                        child.remove_ranks_below(own, start, of);
                    }
                    ranks = later;
                    start += len;
                    own.len() < len
                });
                (0..children.len()).rev().for_each(|index| merge_if_underfull(children, index));
            }
        }
        self.summary = self.page.summarize(of);
        self.first_order = self.page.first_order();
    }

    /// Replaces a root that has one child by that child.
    fn lower_root(&mut self) {
        while let TreePage::Branch(children) = &*self.page {
            let [only] = &children[..] else { break };
            *self = only.clone();
        }
    }

    /// Removes some elements but not all, and returns their summary.
    fn remove_below(&mut self, ranks: Range<usize>, of: CollectionType) -> RunSummary {
        let len = self.len();
        let mut removed = RunSummary::EMPTY;
        match self.page_mut() {
            TreePage::Leaf(leaf) => {
                removed = summarize_leaf(leaf, ranks.clone(), of);
                leaf.remove(ranks.clone());
            }
            TreePage::Branch(children) => {
                let (first, mut start) = locate(children, len, ranks.start);
                let mut next = first;
                while removed.len < ranks.len() {
                    let child = &mut children[next];
                    let end = child.len().min(start + ranks.len() - removed.len);
                    removed = removed.followed_by(if end - start == child.len() {
                        children.remove(next).summary
                    } else {
                        next += 1;
                        child.remove_below(start..end, of)
                    });
                    start = 0;
                }
                for index in (first..next.max(first + 1)).rev() {
                    merge_if_underfull(children, index);
                }
            }
        }
        self.on_change(ranks.start, removed, RunSummary::EMPTY, of);
        removed
    }

    fn append_sibling(&mut self, right: &Tree) {
        match (self.page_mut(), &*right.page) {
            (TreePage::Leaf(own), TreePage::Leaf(other)) => own.extend(other, 0..other.len()),
            (TreePage::Branch(own), TreePage::Branch(other)) => {
                let seam = own.len();
                own.extend_from_slice(other);
                merge_if_underfull(own, seam);
            }
            _ => unreachable!("all leaves have one depth"),
        }
        self.summary = self.summary.followed_by(right.summary);
    }
}

/// Merges a page that is less than half full with a sibling. The result keeps room, so it does not split again at once.
fn merge_if_underfull(children: &mut Vec<Tree>, index: usize) {
    let Some(child) = children.get(index) else { return };
    let (width, width_max) = (child.page.width(), child.page.width_max());
    if width >= width_max / 2 {
        return;
    }
    let fits = |sibling: &Tree| width + sibling.page.width() <= width_max * 7 / 8;
    let left = if children[..index].last().is_some_and(fits) {
        index - 1
    } else if children.get(index + 1).is_some_and(fits) {
        index
    } else {
        return;
    };
    let right = children.remove(left + 1);
    children[left].append_sibling(&right);
}

/// Reads by rank, and descends only when it leaves its leaf.
#[derive(Clone)]
pub struct TreeCursor<'a> {
    tree: &'a Tree,
    /// With the rank of its first element.
    leaf: Option<(&'a Leaf, usize)>,
}

impl<'a> TreeCursor<'a> {
    pub fn new(tree: &'a Tree) -> Self {
        TreeCursor { tree, leaf: None }
    }

    #[inline]
    pub fn get(&mut self, rank: usize) -> Option<Element<'a>> {
        let (leaf, index) = match self.leaf {
            Some((leaf, start)) if rank.wrapping_sub(start) < leaf.len() => (leaf, rank - start),
            _ if rank < self.tree.len() => self.tree.leaf_at(rank),
            _ => return None,
        };
        self.leaf = Some((leaf, rank - index));
        Some(leaf.get(index))
    }

    pub fn shares_leaf(&self, other: &TreeCursor<'_>) -> bool {
        self.leaf.zip(other.leaf).is_some_and(|(own, other)| std::ptr::eq(own.0, other.0))
    }
}
