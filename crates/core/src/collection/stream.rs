//! Streams: entries of fields and values, under ascending ids.

use std::ops::{Bound, Range};

use bytes::Bytes;

use super::element::{Element, take_bytes, take_usize};
use super::element_batch::ElementBatch;
use super::forms::{Collection, CollectionRef, ElementIter, typed_access};
use super::side_tree::SideMut;
use super::stream_id::{StreamId, StreamMeta};
use crate::types::{CollectionType, wire};

typed_access!(Stream, stream -> StreamRef, stream_mut -> StreamMut, read -> (StreamId, StreamFields<'a>));

fn read(element: Element<'_>) -> (StreamId, StreamFields<'_>) {
    let fields = StreamFields::new(element.value).expect("an entry starts with its count");
    (StreamId::from_key(element.key), fields)
}

/// Whether `append` can produce this element.
pub fn is_entry(key: &[u8], value: &[u8]) -> bool {
    let Some(mut fields) = StreamFields::new(value) else { return false };
    let count = fields.len();
    key.len() == 16
        && StreamId::from_key(key) > StreamId::MIN
        && is_pairs(count)
        && fields.by_ref().count() == count
        && fields.rest.is_empty()
}

fn is_pairs(count: usize) -> bool {
    count > 0 && count & 1 == 0
}

/// The fields and values of an entry, alternating.
#[derive(Clone, Debug)]
pub struct StreamFields<'a> {
    left: usize,
    rest: &'a [u8],
}

impl<'a> StreamFields<'a> {
    fn new(mut rest: &'a [u8]) -> Option<Self> {
        Some(StreamFields { left: take_usize(&mut rest)?, rest })
    }
}

impl<'a> Iterator for StreamFields<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        take_bytes(&mut self.rest)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for StreamFields<'_> {}

impl<'a> StreamRef<'a> {
    pub fn get(self, id: StreamId) -> Option<StreamFields<'a>> {
        let CollectionRef::Large(large) = self.0 else { return None };
        large.0.find(&id.key()).1.map(|element| read(element).1)
    }

    pub fn ranks_after(self, id: StreamId) -> Range<usize> {
        self.ranks_by_id(Bound::Excluded(id), Bound::Unbounded)
    }

    pub fn meta(self) -> StreamMeta {
        match self.0 {
            CollectionRef::Large(large) => large.0.meta,
            CollectionRef::Small(_) => StreamMeta::default(),
        }
    }

    pub fn ranks_by_id(self, min: Bound<StreamId>, max: Bound<StreamId>) -> Range<usize> {
        let CollectionRef::Large(large) = self.0 else { return 0..0 };
        self.0.ranks_between(min, max, |id, with_equal| {
            let (rank, found) = large.0.find(&id.key());
            rank + usize::from(with_equal && found.is_some())
        })
    }
}

fn entry_value(fields: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut value = Vec::with_capacity(fields.iter().map(|field| field.as_ref().len() + 4).sum());
    wire::put_varint(&mut value, fields.len() as u64);
    for field in fields {
        wire::put_bytes(&mut value, field.as_ref());
    }
    value
}

impl ElementBatch {
    /// Adds an entry of a stream. `None` unless the fields are pairs.
    pub fn push_entry(&mut self, id: StreamId, fields: &[&[u8]]) -> Option<()> {
        is_pairs(fields.len()).then(|| self.push(&id.key(), &entry_value(fields)))
    }
}

impl StreamMut<'_> {
    pub(super) fn side_mut(&mut self) -> SideMut<'_> {
        self.0.side_mut()
    }

    /// Returns false and changes nothing unless `id` is above the last id and `fields` are one or more pairs.
    pub fn append(&mut self, id: StreamId, fields: &[Bytes]) -> bool {
        if id <= self.view().meta().last_id || !is_pairs(fields.len()) {
            return false;
        }
        let trees = self.0.edit_large();
        trees.put(&id.key(), &entry_value(fields));
        trees.meta.last_id = id;
        trees.meta.entries_added = trees.meta.entries_added.saturating_add(1);
        true
    }

    /// Deletes an entry and raises `max_deleted_id`. Returns whether the entry existed.
    pub fn remove(&mut self, id: StreamId) -> bool {
        let existed = self.0.remove(&id.key());
        if existed {
            let meta = &mut self.0.edit_large().meta;
            meta.max_deleted_id = meta.max_deleted_id.max(id);
        }
        existed
    }

    /// Trims, and returns the number of removed entries. As in Redis, `max_deleted_id` stays.
    pub fn remove_range(&mut self, ranks: Range<usize>) -> usize {
        self.0.remove_range(ranks)
    }

    /// Returns false and changes nothing if an entry is above `meta.last_id`.
    pub fn set_meta(&mut self, meta: StreamMeta) -> bool {
        let is_valid = self.view().iter().next_back().is_none_or(|(id, _)| id <= meta.last_id);
        if is_valid {
            self.0.edit_large().meta = meta;
        }
        is_valid
    }
}
