//! Record maps: JSON documents and Bloom filters, stored as a hash is. A format of level 4.
//!
//! Nothing here interprets a record. Pages and snapshots check only the map, so a type's commands must check what they read.
//! The order of the records depends on the form and on the cluster's seed.

use raftcache_json::RecordSource;

use super::element::{Element, ValueEdit};
use super::forms::{Collection, CollectionRef, ElementIter, Form, typed_access};
use super::large::EMPTY_BYTES;
use super::small;
use super::summary::logical_bytes;
use super::tree::SEARCH_BATCH;
use crate::types::CollectionType;

typed_access!(Json | Bloom, records -> RecordsRef, records_mut -> RecordsMut, read -> (&'a [u8], &'a [u8]));

fn read(record: Element<'_>) -> (&[u8], &[u8]) {
    (record.key, record.value)
}

impl<'a> RecordsRef<'a> {
    #[inline]
    pub fn get(self, key: &[u8]) -> Option<&'a [u8]> {
        self.0.get(key).map(|record| record.value)
    }

    /// Counts the keys without a record. It loads the other records into the processor's cache, for the edits that follow.
    pub fn count_absent<const N: usize>(self, keys: &[[u8; N]]) -> usize {
        let CollectionRef::Large(large) = self.0 else {
            return keys.iter().filter(|key| self.get(&key[..]).is_none()).count();
        };
        let mut absent = 0;
        for batch in keys.chunks(SEARCH_BATCH) {
            let mut searches: [(u64, &[u8]); SEARCH_BATCH] = [(0, &[]); SEARCH_BATCH];
            for (search, key) in searches.iter_mut().zip(batch) {
                *search = (large.0.order_of(key), &key[..]);
            }
            absent += large.0.elements.count_absent(&searches[..batch.len()]);
        }
        absent
    }

    /// The exact logical size after these changes, made in this order. `None` removes a record. No key may repeat.
    pub fn bytes_after<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        self,
        changes: impl IntoIterator<Item = (K, Option<V>)>,
    ) -> u64 {
        let of = self.0.collection_type();
        let in_tree =
            |key: &[u8], value: &[u8]| logical_bytes(of, 1, (key.len() + value.len()) as u64);
        let packed = |key: &[u8], value: &[u8]| {
            small::packed_bytes(key.len()) + small::packed_bytes(value.len())
        };
        let (mut added, mut removed) = (0, 0);
        // The count and the bytes, while the value is small.
        let mut small_size = match self.0 {
            CollectionRef::Small(bytes) => Some((self.len(), bytes.len())),
            CollectionRef::Large(_) => None,
        };
        for (key, new) in changes {
            let key = key.as_ref();
            if let Some(old) = self.get(key) {
                removed += in_tree(key, old);
                small_size = small_size.map(|(len, bytes)| (len - 1, bytes - packed(key, old)));
            }
            if let Some(new) = new {
                added += in_tree(key, new.as_ref());
                small_size = small_size
                    .map(|(len, bytes)| (len + 1, bytes + packed(key, new.as_ref())))
                    .filter(|(len, bytes)| small::fits(of, *len, *bytes));
            }
        }
        let before = match (self.0, small_size) {
            (_, Some((_, bytes))) => return bytes as u64,
            (CollectionRef::Large(large), None) => large.logical_bytes(),
            (CollectionRef::Small(_), None) => {
                EMPTY_BYTES + self.iter().map(|(key, value)| in_tree(key, value)).sum::<u64>()
            }
        };
        before + added - removed
    }
}

impl RecordSource for RecordsRef<'_> {
    fn record(&self, key: &[u8]) -> Option<&[u8]> {
        self.get(key)
    }
}

impl RecordsMut<'_> {
    /// Adds or replaces a record.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.put(key, value);
    }

    /// Removes a record, if it exists.
    pub fn remove(&mut self, key: &[u8]) {
        self.0.remove(key);
    }

    /// Changes a record in place, or adds an absent one as the edit of `N` zeros, with one search. `edit` must return
    /// whether it has changed a byte.
    pub fn edit_or_add<const N: usize>(&mut self, key: &[u8], edit: ValueEdit<'_>) {
        let mut added = [0; N];
        match &mut self.0.form {
            Form::Small(bytes) => {
                let (span, record) = small::find_key(bytes, key);
                match record.map(|record| span.end - record.value.len()) {
                    Some(start) => self.0.is_changed |= edit(&mut bytes[start..span.end]),
                    None => {
                        edit(&mut added);
                        self.put(key, &added);
                    }
                }
            }
            Form::Large(large) => {
                let trees = large.edit();
                let (order, of) = (trees.order_of(key), trees.collection_type);
                match trees.elements.edit_value(order, key, &mut *edit, of) {
                    Ok(digests) => self.0.is_changed |= digests.is_some(),
                    Err(rank) => {
                        edit(&mut added);
                        trees.insert_found(rank, key, &added);
                        self.0.is_changed = true;
                    }
                }
            }
        }
    }
}
