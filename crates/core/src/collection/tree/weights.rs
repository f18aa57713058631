//! Searches a range of ranks by a number in the elements' values, their *weight*, without an index.
//!
//! A subtree remembers its least weight from the first search that covers it until its next change. That is no replicated
//! state: results do not depend on it, nor on the shape of the tree.
//!
//! Invariant: all searches that cover an element weigh it by the same function.

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use super::{Tree, TreePage};
use crate::collection::element::Element;

const UNKNOWN: u64 = u64::MAX;

/// Atomic, because a search fills it in pages that clones share.
#[derive(Debug)]
pub(super) struct LeastWeight(AtomicU64);

impl Default for LeastWeight {
    #[inline]
    fn default() -> Self {
        LeastWeight(UNKNOWN.into())
    }
}

impl Clone for LeastWeight {
    #[inline]
    fn clone(&self) -> Self {
        LeastWeight(self.0.load(Relaxed).into())
    }
}

/// The part of `ranks` that a subtree holds whose first element has the rank `start`.
fn overlap(ranks: &Range<usize>, start: usize, tree: &Tree) -> Range<usize> {
    ranks.start.max(start)..ranks.end.min(start + tree.len())
}

/// The children that hold some of `ranks`, each with its first rank and a lower bound of their weights.
fn bounded_children<'a>(
    children: &'a [Tree],
    mut end: usize,
    ranks: &Range<usize>,
    weigh: fn(&[u8]) -> u64,
) -> impl Iterator<Item = (&'a Tree, usize, u64)> {
    children.iter().filter_map(move |child| {
        let start = end;
        end += child.len();
        match overlap(ranks, start, child).len() {
            0 => None,
            len if len == child.len() => Some((child, start, child.least(weigh))),
            _ => Some((child, start, 0)),
        }
    })
}

impl Tree {
    fn least(&self, weigh: fn(&[u8]) -> u64) -> u64 {
        let known = self.least_weight.0.load(Relaxed);
        if known != UNKNOWN {
            return known;
        }
        let least = match &*self.page {
            TreePage::Leaf(leaf) => (0..leaf.len()).map(|index| weigh(leaf.get(index).value)).min(),
            TreePage::Branch(children) => children.iter().map(|child| child.least(weigh)).min(),
        };
        let least = least.unwrap_or(UNKNOWN);
        self.least_weight.0.store(least, Relaxed);
        least
    }

    /// The elements of `ranks` by their weights, and those of one weight by their ranks.
    pub fn lightest_first(
        &self,
        ranks: Range<usize>,
        weigh: fn(&[u8]) -> u64,
    ) -> impl Iterator<Item = Element<'_>> {
        // Subtrees by a lower bound of the weight and rank of their next element, and then by their first rank.
        let mut queue = BTreeMap::from([(((0, 0), 0), self)]);
        from_fn(move || {
            loop {
                let ((bound @ (weight, rank), start), tree) = queue.pop_first()?;
                let leaf = match &*tree.page {
                    TreePage::Leaf(leaf) => leaf,
                    TreePage::Branch(children) => {
                        let bounded = bounded_children(children, start, &ranks, weigh);
                        queue.extend(bounded.map(|(child, at, least)| (((least, at), at), child)));
                        continue;
                    }
                };
                let own = overlap(&ranks, start, tree);
                let place = |rank: usize| (weigh(leaf.get(rank - start).value), rank);
                if own.contains(&rank) && place(rank) == bound {
                    queue.insert(((weight, rank + 1), start), tree);
                    return Some(leaf.get(rank - start));
                }
                let next = own.map(place).filter(|next| *next > bound).min();
                queue.extend(next.map(|next| ((next, start), tree)));
            }
        })
    }

    /// The first element of `ranks` with at most this weight.
    pub fn first_up_to(
        &self,
        ranks: &Range<usize>,
        weigh: fn(&[u8]) -> u64,
        weight_max: u64,
    ) -> Option<Element<'_>> {
        match &*self.page {
            TreePage::Leaf(leaf) => overlap(ranks, 0, self)
                .map(|index| leaf.get(index))
                .find(|element| weigh(element.value) <= weight_max),
            TreePage::Branch(children) => bounded_children(children, 0, ranks, weigh)
                .filter(|(_, _, least)| *least <= weight_max)
                .find_map(|(child, start, _)| {
                    let within = ranks.start.saturating_sub(start)..ranks.end - start;
                    child.first_up_to(&within, weigh, weight_max)
                }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use crate::collection::side_tree::SideTree;

    thread_local! {
        static WEIGHED: Cell<usize> = const { Cell::new(0) };
    }

    fn weigh(value: &[u8]) -> u64 {
        WEIGHED.set(WEIGHED.get() + 1);
        value[0].into()
    }

    fn side_of(len: u32, weight_of: impl Fn(u32) -> u8) -> SideTree {
        let mut side = SideTree::default();
        (0..len).for_each(|n| side.put(&n.to_be_bytes(), &[weight_of(n)]));
        side
    }

    #[test]
    fn a_search_after_a_change_weighs_few_elements() {
        let mut side = side_of(20_000, |n| if n % 1_000 == 500 { 1 } else { 9 });
        for round in 0..10 {
            WEIGHED.set(0);
            let key = side.elements.lightest_first(7..19_990, weigh).next().unwrap().key.to_vec();
            assert_eq!(key, u32::to_be_bytes(1_000 * round + 500));
            assert!(side.elements.first_up_to(&(7..19_990), weigh, 0).is_none());
            assert!(round == 0 || WEIGHED.get() < 600, "{} in round {round}", WEIGHED.get());
            side.put(&key, &[9]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn searches_agree_with_a_scan_after_any_changes(
            steps in vec((0..1_500u32, 0..40u8, 0..4usize, 0..1_200usize, 0..1_200usize), 1..30),
        ) {
            let mut side = side_of(1_200, |n| 20 + (n / 90 * 7 % 20) as u8);
            for (key, weight, removed, start, len) in steps {
                let before = side.clone();
                side.put(&key.to_be_bytes(), &[weight]);
                side.remove_range(len..len + removed.pow(4));
                for tree in [&before.elements, &side.elements] {
                    let ranks = start.min(tree.len())..(start + len).min(tree.len());
                    let at = |rank| {
                        let (leaf, index) = tree.leaf_at(rank);
                        (leaf.get(index).value[0], leaf.get(index).key)
                    };
                    let mut all = Vec::from_iter(ranks.clone().map(at));
                    let first = all.iter().find(|(own, _)| *own <= weight).map(|(_, key)| *key);
                    let found = tree.first_up_to(&ranks, weigh, weight.into());
                    prop_assert_eq!(found.map(|element| element.key), first);
                    all.sort_unstable();
                    let sorted = tree.lightest_first(ranks, weigh).map(|it| (it.value[0], it.key));
                    prop_assert_eq!(Vec::from_iter(sorted), all);
                }
            }
        }
    }
}
