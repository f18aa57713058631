//! Sets: distinct members.

use super::element::Element;
use super::forms::{Collection, CollectionRef, ElementIter, Form, typed_access};
use super::small;
use crate::types::CollectionType;

typed_access!(Set, set -> SetRef, set_mut -> SetMut, read -> &'a [u8]);

fn read(element: Element<'_>) -> &[u8] {
    element.key
}

impl<'a> SetRef<'a> {
    pub fn contains(self, member: &[u8]) -> bool {
        self.0.get(member).is_some()
    }

    /// The next cursor, or 0 at the end, and about `count` members. It has the guarantees of `HashRef::scan`.
    pub fn scan(self, cursor: u64, count: usize) -> (u64, impl ElementIter<&'a [u8]>) {
        let (next, elements) = self.0.scan(cursor, count);
        (next, elements.map(read))
    }
}

impl SetMut<'_> {
    /// Returns whether the member is new.
    pub fn insert(&mut self, member: &[u8]) -> bool {
        match &mut self.0.form {
            Form::Small(bytes) => {
                let (span, next) =
                    small::find(bytes, |other| small::compare_members(other.key, member).is_ge());
                if next.is_some_and(|next| next.key == member) {
                    return false;
                }
                if !small::put(bytes, span.start..span.start, member, &[]) {
                    self.0.edit_large().put(member, &[]);
                }
            }
            Form::Large(large) => {
                let (rank, None) = large.0.find(member) else { return false };
                large.edit().insert_member(rank, member);
            }
        }
        self.0.is_changed = true;
        true
    }

    /// Returns whether the member existed.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        self.0.remove(member)
    }
}
