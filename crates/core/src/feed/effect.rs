//! The changes that applying a log entry makes to keys.

use bytes::Bytes;

use super::value_delta::ValueDelta;
use crate::collection::{STRING_CHUNK_BYTES, page_has_side, page_level};
use crate::redis::cause::Cause;
use crate::types::{CollectionType, Database, Deadline, SLOTS, Slot, SlotSet, Value, Version};

/// A follower copies this many bytes of an edited value in about the time that one byte of an effect takes.
const COPIED_BYTES_PER_BYTE: usize = 64;
/// The causes of `JSON.*` and `BF.*`.
const RECORD_MAP_CAUSE_TAGS: std::ops::Range<u8> = 120..150;

/// One change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    Key(KeyEffect),
    /// A flush removed the keys of these slots, in one database or in all.
    Flush {
        slots: SlotSet,
        database: Option<Database>,
    },
}

/// The change of one key, or one key of a listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyEffect {
    pub kind: EffectKind,
    /// The stored key, which includes the database.
    pub key: Bytes,
    /// The key's position in a scan (docs/adr/0010-listings.md).
    pub scan_position: u32,
    /// The version of the stored value, or of the removed one.
    pub version: Version,
    pub value_type: ValueType,
    /// For a value with a side tree, it has the wall offset even if the key never expires.
    pub deadline: Deadline,
    /// The key was absent before this `Set`.
    pub is_new: bool,
    /// The value after this `Set` is a kept string. Level 6.
    pub is_kept: bool,
    pub cause: Cause,
    pub content: Content,
}

impl KeyEffect {
    /// Whether its type or its cause is one that builds without `Level::RECORD_MAPS` cannot decode.
    pub fn needs_record_maps(&self) -> bool {
        matches!(self.value_type, ValueType::Collection(of) if of.is_record_map())
            || RECORD_MAP_CAUSE_TAGS.contains(&self.cause.tag())
    }

    pub fn slot(&self) -> Slot {
        Slot((self.scan_position >> (u32::BITS - SLOTS.trailing_zeros())) as u16)
    }
}

/// What happened to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EffectKind {
    /// The key has a new value or a new deadline.
    Set,
    Delete,
    Expire,
    Evict,
}

impl EffectKind {
    pub fn name(self) -> &'static str {
        match self {
            EffectKind::Set => "set",
            EffectKind::Delete => "delete",
            EffectKind::Expire => "expire",
            EffectKind::Evict => "evict",
        }
    }
}

/// The type of a key. Unlike `TYPE`, the feed tells locks from strings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueType {
    String,
    Lock,
    Collection(CollectionType),
}

impl ValueType {
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Lock => "lock",
            ValueType::Collection(of) => of.name(),
        }
    }
}

/// The value after a `Set`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// A removal, a lock, or a value that the reader did not ask for.
    None,
    String(Value),
    /// A small collection in its packed form.
    Small(Bytes),
    /// Pages for `Large::absorb` that change the key's previous large collection. Empty if only the deadline changed.
    Patch(Vec<Bytes>),
    /// A whole large collection. A `TreeRequest` fetches its pages.
    Tree {
        digest: u64,
        logical_bytes: u64,
    },
    /// A string or a small collection, by its previous value. Only at `Detail::Deltas`.
    Delta(Box<ValueDelta>),
}

impl Content {
    /// Whether these are pages of a value with a side tree.
    pub fn patches_side(&self) -> bool {
        matches!(self, Content::Patch(pages) if pages.last().is_some_and(|page| page_has_side(page)))
    }

    /// The bytes that travel with the effect. A compressed string counts as plain, because its receiver decompresses it.
    pub fn inline_bytes(&self) -> usize {
        match self {
            Content::None | Content::Tree { .. } => 0,
            Content::String(value) => value.plain_len(),
            Content::Small(packed) => packed.len(),
            Content::Patch(pages) => pages.iter().map(Bytes::len).sum(),
            Content::Delta(delta) => delta.edits.len(),
        }
    }

    /// Counts towards a batch besides the encoded size. A delta is short, but its receiver copies the whole value.
    pub fn work_bytes(&self) -> usize {
        match self {
            Content::Delta(delta) => delta.value_bytes as usize / COPIED_BYTES_PER_BYTE,
            // Of a paged string it copies a chunk, and of a side tree a few pages.
            Content::Patch(pages)
                if pages.iter().any(|page| page_level(page).has_paged_strings()) =>
            {
                usize::from(STRING_CHUNK_BYTES) / COPIED_BYTES_PER_BYTE
            }
            _ => 0,
        }
    }
}
