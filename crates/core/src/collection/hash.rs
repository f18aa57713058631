//! Hashes: fields with values.

use super::element::Element;
use super::forms::{Collection, CollectionRef, ElementIter, Form, typed_access};
use super::small;
use crate::types::CollectionType;

typed_access!(Hash, hash -> HashRef, hash_mut -> HashMut, read -> (&'a [u8], &'a [u8]));

fn read(element: Element<'_>) -> (&[u8], &[u8]) {
    (element.key, element.value)
}

impl<'a> HashRef<'a> {
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        self.0.get(field).map(|element| element.value)
    }

    /// The next cursor, or 0 at the end, and about `count` fields. A field that exists during the whole scan comes
    /// once. The small form gives all fields in one step.
    pub fn scan(self, cursor: u64, count: usize) -> (u64, impl ElementIter<(&'a [u8], &'a [u8])>) {
        let (next, elements) = self.0.scan(cursor, count);
        (next, elements.map(read))
    }
}

impl HashMut<'_> {
    /// Returns whether the field is new.
    pub fn insert(&mut self, field: &[u8], value: &[u8]) -> bool {
        self.0.is_changed = true;
        if let Form::Small(bytes) = &mut self.0.form {
            let span = small::find_key(bytes, field).0;
            if small::put(bytes, span.clone(), field, value) {
                return span.is_empty();
            }
        }
        self.0.edit_large().put(field, value)
    }

    /// Returns whether the field existed.
    pub fn remove(&mut self, field: &[u8]) -> bool {
        self.0.remove(field)
    }
}
