//! Sorted sets: distinct members, ordered by score and then by their bytes.

use std::ops::{Bound, Range};

use super::element::{Element, score_order};
use super::forms::{Collection, CollectionRef, ElementIter, Form, typed_access};
use super::small;
use crate::types::CollectionType;

typed_access!(SortedSet, sorted_set -> SortedSetRef, sorted_set_mut -> SortedSetMut, read -> (&'a [u8], f64));

fn read(element: Element<'_>) -> (&[u8], f64) {
    (element.key, element.score())
}

impl<'a> SortedSetRef<'a> {
    pub fn score(self, member: &[u8]) -> Option<f64> {
        self.0.get(member).map(|element| element.score())
    }

    pub fn rank(self, member: &[u8]) -> Option<usize> {
        self.score(member).map(|score| self.count_below(score_order(score), member))
    }

    pub fn ranks_by_score(self, min: Bound<f64>, max: Bound<f64>) -> Range<usize> {
        self.0.ranks_between(min, max, |score, with_equal| {
            self.count_below(score_order(score).saturating_add(with_equal.into()), &[])
        })
    }

    /// Meaningful if all scores are equal. The search is over ranks and not over pages, so that replicas also agree if
    /// the scores differ (INV-3).
    pub fn ranks_by_lex(self, min: Bound<&[u8]>, max: Bound<&[u8]>) -> Range<usize> {
        self.0.ranks_between(min, max, |bound, with_equal| {
            let (mut low, mut high) = (0, self.len());
            while low < high {
                let middle = low.midpoint(high);
                match self.at(middle) {
                    Some((member, _)) if member < bound || (with_equal && member == bound) => {
                        low = middle + 1;
                    }
                    _ => high = middle,
                }
            }
            low
        })
    }

    /// The next cursor and about `count` members, as in `HashRef::scan`. A new score does not move a member within a scan.
    pub fn scan(self, cursor: u64, count: usize) -> (u64, impl ElementIter<(&'a [u8], f64)>) {
        let (next, elements) = self.0.scan(cursor, count);
        (next, elements.map(read))
    }

    fn count_below(self, order: u64, member: &[u8]) -> usize {
        if let CollectionRef::Large(large) = self.0 {
            return large.0.ranked().search(order, member).0;
        }
        self.iter().take_while(|(own, score)| (score_order(*score), *own) < (order, member)).count()
    }
}

impl SortedSetMut<'_> {
    /// Returns the old score. An equal score changes nothing. Commands refuse NaN; here it counts as 0, so that no
    /// write makes a value that a restore would refuse.
    pub fn insert(&mut self, member: &[u8], score: f64) -> Option<f64> {
        let score = if score.is_nan() { 0.0 } else { score };
        let (old, value) = (self.view().score(member), score.to_le_bytes());
        if old == Some(score) {
            return old;
        }
        self.0.is_changed = true;
        if let Form::Small(bytes) = &mut self.0.form {
            if old.is_some() {
                let span = small::find_key(bytes, member).0;
                small::remove(bytes, span, 1);
            }
            let new = Element::new(0, member, &value);
            let follows = |other: &Element<'_>| small::compare_scored(other, &new).is_gt();
            let at = small::find(bytes, small::HEADER, follows).0.start;
            if small::put(bytes, at..at, member, &value) {
                return old;
            }
        }
        self.0.edit_large().put(member, &value);
        old
    }

    /// Returns whether it was a member.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        self.0.remove(member)
    }

    /// Returns the number of removed members. Each costs at most as much as a search.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        self.0.remove_range(ranks)
    }
}
