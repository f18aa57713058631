//! Stores and edits the strings that are too long for one allocation or one record of a transfer.
//!
//! They are trees, so they are neither compressed nor spilled to the disk tier. From level 5 on, an edit leaves a shorter
//! string in chunks too (`core/shard/keyspace/edited.rs`).

use crate::collection::{Large, PagedString, STRING_CHUNK_BYTES, StringValue};
use crate::shard::keyspace::{Entry, EntryId, EntryParts, Refill};
use crate::shard::machine::Machine;
use crate::shard::machine::capacity::evict::Footprint;
use crate::testing::tiny;
use crate::types::limits::{COPIED_VALUE_BYTES_MAX, FLAT_VALUE_BYTES_MAX};
use crate::types::{Reply, SetRange, ValueKind, Version};

/// The longest flat string, and the bytes of a longer one's chunks.
#[inline]
fn paging() -> (usize, u16) {
    tiny::or((FLAT_VALUE_BYTES_MAX, STRING_CHUNK_BYTES), (24, 11))
}

/// Whether a byte of UTF-8 lies inside a character.
fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

impl Machine {
    /// Whether a plain string of this length is stored as a tree.
    #[inline]
    pub(in crate::shard::machine) fn needs_pages(&self, value_len: usize) -> bool {
        value_len > paging().0 && self.level.has_paged_strings()
    }

    /// Whether an edit leaves a string of this length in chunks, instead of copying it.
    #[inline]
    pub(in crate::shard::machine) fn edits_chunks(&self, value_len: usize) -> bool {
        self.needs_pages(value_len)
            || (value_len > tiny::or(COPIED_VALUE_BYTES_MAX, 8) && self.level.has_edited_strings())
    }

    /// Replaces the entry at `found`, or inserts a new one, for a plain value that `needs_pages`.
    #[cold]
    pub(in crate::shard::machine) fn put_paged(
        &mut self,
        found: Option<EntryId>,
        parts: EntryParts<'_>,
        refill: Option<Refill>,
    ) {
        let EntryParts { value, kind, .. } = parts;
        let seed = self.keyspace.seed();
        let tree = PagedString::new(value, paging().1, seed).into_tree(kind);
        let tree = tree.with_refill(refill.map(Refill::to_bytes));
        self.put_tree(found, parts, tree);
    }

    /// Replaces the entry at `found`, or inserts a new one, with a string that `needs_pages`. `parts` has no value.
    pub(in crate::shard::machine) fn build_paged(
        &mut self,
        found: Option<EntryId>,
        parts: EntryParts<'_>,
        length: usize,
        fill: &dyn Fn(usize, &mut [u8]),
    ) {
        let seed = self.keyspace.seed();
        let tree = PagedString::build(length, paging().1, seed, fill).into_tree(parts.kind);
        self.put_tree(found, parts, tree);
    }

    fn put_tree(&mut self, found: Option<EntryId>, parts: EntryParts<'_>, tree: Large) {
        let EntryParts { key, deadline_ms, version, is_kept, .. } = parts;
        let entry = Entry::of_tree(self.keyspace.seed(), key, tree, deadline_ms, version);
        self.put(found, &entry.with_kept(is_kept).view());
    }

    /// The entry after an edit of the string at `found`, or of an empty one. `parts` has no value.
    pub(in crate::shard::machine) fn edited_string(
        &self,
        found: Option<EntryId>,
        parts: EntryParts<'_>,
        edit: impl FnOnce(&mut PagedString),
    ) -> Entry {
        let old = found.map(|id| self.keyspace.get(id)).map(|old| match old.is_paged() {
            true => StringValue::Flat(old.value()),
            false => self.string_of(&old),
        });
        let mut string = old.unwrap_or_default().into_edited(self.keyspace.seed());
        edit(&mut string);
        Entry::of_edited(self.keyspace.seed(), parts, string)
    }

    /// Changes the string at `found`, or an empty one, to a `length` that `edits_chunks`. `parts` has no value, and the
    /// deadline of the key.
    pub(in crate::shard::machine) fn edit_paged(
        &mut self,
        found: Option<EntryId>,
        parts: EntryParts<'_>,
        length: usize,
        edit: impl FnOnce(&mut PagedString),
    ) {
        if !self.needs_pages(length) {
            let entry = self.edited_string(found, parts, edit);
            return self.put(found, &entry.view());
        }
        let EntryParts { kind, version, .. } = parts;
        let edited = |mut string: PagedString| {
            edit(&mut string);
            string.into_tree(kind)
        };
        if let Some(id) = found.filter(|id| self.keyspace.get(*id).is_paged()) {
            let before = self.footprint();
            self.change_tree(id, |tree| {
                (edited(tree.into_string().expect("the entry is paged")), version)
            });
            return self.evict_to_fit(before, Footprint::default(), Some(id));
        }
        let seed = self.keyspace.seed();
        let old = found.map(|id| self.keyspace.get(id).value()).unwrap_or_default();
        let tree = edited(PagedString::new(&old, paging().1, seed));
        self.put_tree(found, parts, tree);
    }

    /// `SETRANGE` or `APPEND`, after its checks, if the resulting `value_len` `edits_chunks`.
    pub(in crate::shard::machine) fn set_paged_range(
        &mut self,
        found: Option<EntryId>,
        range: &SetRange,
        value_len: usize,
        version: u64,
    ) -> Reply {
        let (offset, data) = (range.offset as usize, &range.value.data);
        let old = found.map(|id| self.keyspace.get(id));
        let cuts_character = |old: StringValue| {
            is_continuation(old.byte(offset)) || is_continuation(old.byte(offset + data.len()))
        };
        let is_text = range.value.kind == ValueKind::Text
            && old.is_none_or(|old| {
                old.kind.plain() == ValueKind::Text && !cuts_character(old.string_value())
            });
        let parts = EntryParts {
            key: &range.key,
            value: &[],
            kind: if is_text { ValueKind::Text } else { ValueKind::Bytes },
            deadline_ms: old.map_or(self.deadline_after(range.new_ttl_ms), |old| old.deadline_ms),
            version,
            is_kept: self.keeps_edited(),
        };
        self.edit_paged(found, parts, value_len, |string| string.write(offset, data));
        Reply::Length { version: Version(version), value_bytes: value_len as u64 }
    }
}
