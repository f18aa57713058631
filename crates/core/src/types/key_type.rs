//! What `TYPE`, `SCAN` and `OBJECT ENCODING` know of a value.

use super::{CollectionType, Level};

/// The type of a key: `None` for a string or a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyType(pub Option<CollectionType>);

impl KeyType {
    pub const STRING: KeyType = KeyType(None);

    pub fn all() -> impl Iterator<Item = KeyType> {
        CollectionType::ALL.into_iter().map(Some).chain([None]).map(KeyType)
    }

    /// The type's name, as `TYPE` reports it.
    pub fn name(self) -> &'static str {
        self.0.map_or("string", CollectionType::name)
    }

    /// The lowest level that has keys of this type.
    pub fn level(self) -> Level {
        self.0.map_or(Level::ONE, CollectionType::level)
    }

    /// Never 0.
    pub(super) fn tag(self) -> u8 {
        1 + self.0.map_or(0, CollectionType::tag)
    }
}

/// Redis's names. An index is a tag of the wire format, so the list is append only.
const ENCODINGS: [&str; 8] =
    ["listpack", "hashtable", "intset", "quicklist", "skiplist", "stream", "raw", "unknown"];
/// The index of `unknown`. A tag of level 5.
const OMITTED_ENCODING: u8 = 7;

/// The metadata that only a collection has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CollectionMeta {
    pub of: CollectionType,
    /// Invariant: an index of `ENCODINGS`.
    encoding: u8,
}

impl CollectionMeta {
    /// # Panics
    /// If Redis has no such encoding.
    pub fn new(of: CollectionType, encoding: &str) -> Self {
        let at = ENCODINGS.iter().position(|name| *name == encoding);
        CollectionMeta { of, encoding: at.expect("collections have the encodings of Redis") as u8 }
    }

    pub fn without_encoding(of: CollectionType) -> Self {
        CollectionMeta { of, encoding: OMITTED_ENCODING }
    }

    /// The encoding's name, as `OBJECT ENCODING` reports it.
    pub fn encoding(self) -> &'static str {
        ENCODINGS[usize::from(self.encoding)]
    }

    pub(super) fn to_bytes(self) -> [u8; 2] {
        [self.of.tag(), self.encoding]
    }

    pub(super) fn from_bytes([of, encoding]: [u8; 2]) -> Option<Self> {
        let of = CollectionType::from_tag(of)?;
        (usize::from(encoding) < ENCODINGS.len()).then_some(CollectionMeta { of, encoding })
    }
}
