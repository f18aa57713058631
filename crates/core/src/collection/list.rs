//! Lists: elements in the order that their writers gave them.

use std::ops::Range;

use super::element::Element;
use super::forms::{Collection, CollectionRef, ElementIter, Form, typed_access};
use super::small;
use crate::types::CollectionType;

typed_access!(List, list -> ListRef, list_mut -> ListMut, read -> &'a [u8]);

fn read(element: Element<'_>) -> &[u8] {
    element.key
}

impl ListMut<'_> {
    pub fn push_front(&mut self, element: &[u8]) {
        self.insert(0, element);
    }

    pub fn push_back(&mut self, element: &[u8]) {
        self.insert(usize::MAX, element);
    }

    /// The element gets this rank, or the last one.
    pub fn insert(&mut self, rank: usize, element: &[u8]) {
        self.put(rank, element, false);
    }

    /// Replaces an element. Returns false if none has this rank.
    pub fn set(&mut self, rank: usize, element: &[u8]) -> bool {
        let exists = rank < self.view().len();
        if exists {
            self.put(rank, element, true);
        }
        exists
    }

    /// Returns the number of removed elements.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        self.0.remove_range(ranks)
    }

    /// Removes the elements with these ranks, which ascend and lie below the length.
    pub fn remove_ranks(&mut self, ranks: &[usize]) {
        let runs = ranks.chunk_by(|rank, next| rank + 1 == *next);
        if let Form::Large(large) = &mut self.0.form
            && runs.clone().nth(1).is_some()
        {
            large.edit().elements.remove_ranks(ranks, CollectionType::List);
            self.0.is_changed = true;
            return;
        }
        // From the highest rank down, so that the other ranks stay valid.
        for run in runs.rev() {
            self.0.remove_range(run[0]..run[0] + run.len());
        }
    }

    fn put(&mut self, rank: usize, element: &[u8], replaces: bool) {
        self.0.is_changed = true;
        if let Form::Small(bytes) = &mut self.0.form {
            let start = small::offset(bytes, rank);
            let end = if replaces { small::offset(bytes, rank + 1) } else { start };
            if small::put(bytes, start..end, element, &[]) {
                return;
            }
        }
        self.0.edit_large().put_at(rank, element, replaces);
    }
}
