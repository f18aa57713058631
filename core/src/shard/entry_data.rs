//! The data of a cache entry that lies outside the slab's pages.

use std::sync::Arc;

use bytes::Bytes;

use crate::collection::Large;

/// A clone shares the data.
#[derive(Clone, Debug)]
pub enum EntryData {
    /// Key and value in one allocation.
    Flat(Bytes),
    Tree {
        key: Arc<[u8]>,
        tree: Large,
    },
}

// Long strings do not pay for collections.
const _: () = assert!(size_of::<EntryData>() == size_of::<Bytes>());

impl Default for EntryData {
    fn default() -> Self {
        EntryData::Flat(Bytes::new())
    }
}

impl EntryData {
    /// The stored key, followed by the value unless that is a tree.
    #[inline(always)]
    pub fn bytes(&self) -> &[u8] {
        match self {
            EntryData::Flat(data) => data,
            EntryData::Tree { key, .. } => key,
        }
    }
}
