//! Strings of up to 1 MiB that an edit has written, from level 5 on (docs/adr/0009-values.md).
//!
//! Such an entry is hashed in chunks, and its clones share the chunks. Nothing else is replicated: limits, the tier, the
//! feed and all transfers treat it as a flat string. A value that comes back from the tier is flat until its next edit.
//!
//! So no reply and no charge may depend on whether the value is in chunks. The first edit after a `SET` or a load
//! copies the value once. A slot move sends it whole again after a change.

use super::cache_entry::{Entry, EntryParts, EntryRef};
use super::shape::Shape;
use crate::collection::{PagedString, StringValue};

/// With its headers, a chunk fills an allocation of 4 KiB. A format of level 5.
pub const EDITED_CHUNK_BYTES: u16 = 4 * 1024 - 32;

impl StringValue {
    /// The chunks of an edited string. A paged value must come from one.
    pub(in crate::shard) fn into_edited(self, seed: u64) -> PagedString {
        match self {
            StringValue::Flat(bytes) => PagedString::new(&bytes, EDITED_CHUNK_BYTES, seed),
            StringValue::Paged(string) => string,
        }
    }
}

impl Entry {
    /// An entry that holds an edited string. It ignores the value of `parts`.
    pub(in crate::shard) fn of_edited(
        seed: u64,
        parts: EntryParts<'_>,
        string: PagedString,
    ) -> Self {
        let EntryParts { key, kind, deadline_ms, version, is_kept, .. } = parts;
        Entry::of_tree(seed, key, string.into_tree(kind), deadline_ms, version)
            .with_shape(Shape::Edited)
            .with_kept(is_kept)
    }

    /// The entry of a record that has the stored bytes in `parts`, followed by `rest`.
    pub(super) fn of_stored(seed: u64, parts: EntryParts<'_>, rest: &[u8], shape: Shape) -> Self {
        if shape != Shape::Edited {
            return Entry::new(seed, parts, &[rest]).with_shape(shape);
        }
        Entry::of_edited(seed, parts, PagedString::new(parts.value, EDITED_CHUNK_BYTES, seed))
    }
}

impl EntryRef<'_> {
    #[inline]
    pub fn is_edited(&self) -> bool {
        self.shape == Shape::Edited
    }

    /// An edited string under another key and version. It shares the chunks.
    pub(super) fn edited_as(
        &self,
        seed: u64,
        key: &[u8],
        version: u64,
        value: StringValue,
    ) -> Entry {
        let EntryRef { kind, deadline_ms, is_kept_string: is_kept, .. } = *self;
        let parts = EntryParts { key, value: &[], kind, deadline_ms, version, is_kept };
        Entry::of_edited(seed, parts, value.into_edited(seed))
    }

    /// Whether an edited string with this value still has its hash.
    pub(super) fn is_intact_with(&self, seed: u64, value: StringValue) -> bool {
        let now = self.edited_as(seed, self.key(), self.version, value);
        now.view().data_hash() == self.data_hash()
            && now.view().paged().is_some_and(|string| string.is_intact())
    }
}
