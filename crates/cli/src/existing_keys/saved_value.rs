//! The value of an exported entry, in pages that fit one request.

use std::ops::Range;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use raftcache_core::collection::{CollectionRef, Large, PagedString};
use raftcache_core::rdb::RdbClock;
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::CollectionPiece;
use raftcache_core::types::CollectionType;
use raftcache_core::types::double::DoubleText;

use super::ValueSummary;
use crate::cluster_clock;

/// A page ends with the element that reaches either limit. Lua unpacks fewer than 8,000 words.
pub(super) const PAGE_ELEMENTS: usize = 2_048;
pub(super) const PAGE_BYTES: usize = 256 << 10;

pub(crate) enum SavedValue {
    String(Bytes),
    PagedString(PagedString),
    Small(Bytes),
    Large(Large),
}

pub(crate) struct SavedElement {
    /// A list's element, a member or a field.
    pub name: Bytes,
    /// A field's value, or a member's score. Otherwise empty.
    pub value: Bytes,
    /// Of a field.
    pub expire_at_ms: Option<u64>,
}

impl SavedElement {
    fn new(name: &[u8], value: &[u8]) -> Self {
        let (name, value) = (Bytes::copy_from_slice(name), Bytes::copy_from_slice(value));
        SavedElement { name, value, expire_at_ms: None }
    }
}

impl SavedValue {
    /// # Errors
    /// If the entry has only a part of its value, or a damaged one.
    pub fn decode(entry: &ExportedEntry) -> anyhow::Result<Self> {
        let tree = match &entry.form {
            ExportedForm::String => {
                return Ok(Self::String(entry.value.clone().into_plain()?.data));
            }
            ExportedForm::Tree(tree) => tree.clone(),
            ExportedForm::Piece => match CollectionPiece::decode(entry.value.data.clone())? {
                CollectionPiece::Small(packed) => return Ok(Self::Small(packed)),
                CollectionPiece::Page(numbered) => {
                    let mut tree = Large::for_page(&numbered.page, 0)?;
                    ensure!(tree.absorb(&numbered.page)?, "a value lacks its later pages");
                    tree
                }
            },
        };
        match tree.is_string() {
            true => tree.into_string().map(Self::PagedString).context("a string is damaged"),
            false => Ok(Self::Large(tree)),
        }
    }

    /// The times of an exported value are Unix times.
    pub fn clock(&self) -> RdbClock {
        let now_ms = cluster_clock::now_ms();
        RdbClock { log_time_ms: now_ms, wall_ms: now_ms }
    }

    pub fn collection(&self) -> Option<CollectionRef<'_>> {
        match self {
            Self::String(_) | Self::PagedString(_) => None,
            Self::Small(packed) => Some(CollectionRef::Small(packed)),
            Self::Large(tree) => Some(tree.view()),
        }
    }

    /// `None` for a string.
    pub fn collection_type(&self) -> Option<CollectionType> {
        self.collection().map(CollectionRef::collection_type)
    }

    /// The bytes of a string, or the elements of a collection with the expired ones.
    pub fn len(&self) -> usize {
        match self {
            Self::String(string) => string.len(),
            Self::PagedString(string) => string.len(),
            _ => self.collection().map_or(0, CollectionRef::len),
        }
    }

    pub fn summary(&self) -> ValueSummary {
        let Some(value) = self.collection() else {
            return ValueSummary::new("string", self.len() as u64);
        };
        let size = match value.hash() {
            Some(hash) => hash.live_at(self.clock().log_time_ms).len() as u64,
            None if value.records().is_some() => value.logical_bytes(),
            None => value.len() as u64,
        };
        ValueSummary::new(value.collection_type().name(), size)
    }

    /// Empty for a collection.
    pub fn string(&self, range: Range<usize>) -> Bytes {
        match self {
            Self::String(string) => string.slice(range),
            Self::PagedString(string) => string.copy(range),
            Self::Small(_) | Self::Large(_) => Bytes::new(),
        }
    }

    /// The page of a list, set, hash or sorted set after the first `start` elements, and the start of the next page. It
    /// leaves out expired fields. `is_reversed` reads a list from its end.
    pub fn page(&self, start: usize, is_reversed: bool) -> (Vec<SavedElement>, usize) {
        let (mut page, mut bytes, mut end) = (Vec::new(), 0, start);
        let now_ms = self.clock().wall_ms;
        while end < self.len().min(start + PAGE_ELEMENTS) && bytes < PAGE_BYTES {
            let rank = if is_reversed { self.len() - 1 - end } else { end };
            if let Some(element) = self.element(rank, now_ms) {
                bytes += element.name.len() + element.value.len();
                page.push(element);
            }
            end += 1;
        }
        (page, end)
    }

    fn element(&self, rank: usize, now_ms: u64) -> Option<SavedElement> {
        let value = self.collection()?;
        if let Some(hash) = value.hash() {
            let ((field, text), live) = (hash.at(rank)?, hash.live_at(now_ms));
            let expire_at_ms = live.ttl_ms(field).map(|ttl_ms| now_ms.saturating_add(ttl_ms));
            let element = SavedElement { expire_at_ms, ..SavedElement::new(field, text) };
            return (!live.is_expired(field)).then_some(element);
        }
        if let Some(sorted_set) = value.sorted_set() {
            let (member, score) = sorted_set.at(rank)?;
            return Some(SavedElement::new(member, DoubleText::new(score).as_bytes()));
        }
        let name = value.list().and_then(|list| list.at(rank)).or_else(|| value.set()?.at(rank));
        Some(SavedElement::new(name?, b""))
    }
}
