//! Sets: distinct members.

use std::ops::Range;

use smallvec::SmallVec;

use super::element::Element;
use super::forms::{Collection, CollectionRef, ElementIter, Form, IndexedRef, typed_access};
use super::small::{self, Unpacker};
use crate::types::CollectionType;

/// Members that are sorted together for a small set. No call is charged for their scratch memory.
const BATCH_MEMBERS_MAX: usize = 128;

typed_access!(Set, set -> SetRef, set_mut -> SetMut, read -> &'a [u8]);

fn read(element: Element<'_>) -> &[u8] {
    element.key
}

impl<'a> SetRef<'a> {
    pub fn contains(self, member: &[u8]) -> bool {
        self.0.get(member).is_some()
    }

    /// Prepares for about so many searches.
    pub fn indexed(self, searches: usize) -> SetIndex<'a> {
        SetIndex(self.0.indexed(searches))
    }

    /// The next cursor, or 0 at the end, and about `count` members. It has the guarantees of `HashRef::scan`.
    pub fn scan(self, cursor: u64, count: usize) -> (u64, impl ElementIter<&'a [u8]>) {
        let (next, elements) = self.0.scan(cursor, count);
        (next, elements.map(read))
    }
}

/// A set that one command searches many times.
pub struct SetIndex<'a>(IndexedRef<'a>);

impl SetIndex<'_> {
    pub fn contains(&self, member: &[u8]) -> bool {
        match &self.0 {
            IndexedRef::Small(bytes, offsets) => {
                let compare = |offset: &u16| {
                    let own = Unpacker::at_offset(bytes, usize::from(*offset)).next();
                    small::compare_members(own.expect("an offset has an element").key, member)
                };
                offsets.binary_search_by(compare).is_ok()
            }
            IndexedRef::Plain(set) => set.get(member).is_some(),
        }
    }
}

/// The bytes of a member of a small set, or the empty span where it belongs. Moves `offset` forward to there.
fn seek(bytes: &[u8], offset: &mut usize, member: &[u8]) -> Range<usize> {
    let (span, next) =
        small::find(bytes, *offset, |other| small::compare_members(other.key, member).is_ge());
    *offset = span.start;
    if next.is_some_and(|next| next.key == member) { span } else { span.start..span.start }
}

impl SetMut<'_> {
    /// Returns whether the member is new.
    pub fn insert(&mut self, member: &[u8]) -> bool {
        let mut offset = small::HEADER;
        self.insert_from(&mut offset, member)
    }

    /// Returns whether the member existed.
    pub fn remove(&mut self, member: &[u8]) -> bool {
        self.0.remove(member)
    }

    pub fn insert_all<'m>(&mut self, members: impl Iterator<Item = &'m [u8]>) {
        self.edit_all(members, Self::insert_from);
    }

    pub fn remove_all<'m>(&mut self, members: impl Iterator<Item = &'m [u8]>) {
        self.edit_all(members, Self::remove_from);
    }

    /// A small set takes its members in sorted batches, each in one pass. Their order changes neither the set nor its form.
    fn edit_all<'m>(
        &mut self,
        mut members: impl Iterator<Item = &'m [u8]>,
        edit: fn(&mut Self, &mut usize, &[u8]) -> bool,
    ) {
        while let Some(first) = members.next() {
            let mut batch: SmallVec<&[u8], 4> = SmallVec::inline([first]);
            if matches!(self.0.form, Form::Small(_)) {
                batch.extend(members.by_ref().take(BATCH_MEMBERS_MAX - 1));
                batch.sort_unstable_by(|a, b| small::compare_members(a, b));
            }
            let mut offset = small::HEADER;
            for member in batch {
                edit(self, &mut offset, member);
            }
        }
    }

    /// In a small set, all members before `offset` are below this one.
    fn insert_from(&mut self, offset: &mut usize, member: &[u8]) -> bool {
        match &mut self.0.form {
            Form::Small(bytes) => {
                let span = seek(bytes, offset, member);
                if !span.is_empty() {
                    return false;
                }
                if !small::put(bytes, span, member, &[]) {
                    self.0.edit_large().put(member, &[]);
                }
            }
            Form::Large(large) => {
                let (rank, None) = large.0.find(member) else { return false };
                large.edit().insert_found(rank, member, &[]);
            }
        }
        self.0.is_changed = true;
        true
    }

    /// In a small set, all members before `offset` are below this one.
    fn remove_from(&mut self, offset: &mut usize, member: &[u8]) -> bool {
        let Form::Small(bytes) = &mut self.0.form else { return self.remove(member) };
        let span = seek(bytes, offset, member);
        if span.is_empty() {
            return false;
        }
        small::remove(bytes, span, 1);
        self.0.is_changed = true;
        true
    }
}
