//! The types of values that hold elements.

use super::Level;

/// The type of a collection. The numbers are part of the formats. 6 marks the pages of a string.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CollectionType {
    Hash = 1,
    List = 2,
    Set = 3,
    SortedSet = 4,
    Stream = 5,
    Json = 7,
    Bloom = 8,
}

impl CollectionType {
    pub const ALL: [Self; 7] =
        [Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream, Self::Json, Self::Bloom];
    /// The types whose elements clients see. The others are record maps.
    pub const BASIC: [Self; 5] = [Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    pub const fn tag(self) -> u8 {
        self as u8
    }

    #[inline]
    pub fn from_tag(tag: u8) -> Option<Self> {
        match tag {
            1 => Some(Self::Hash),
            2 => Some(Self::List),
            3 => Some(Self::Set),
            4 => Some(Self::SortedSet),
            5 => Some(Self::Stream),
            7 => Some(Self::Json),
            8 => Some(Self::Bloom),
            _ => None,
        }
    }

    /// Whether the elements are internal records, which only the type's commands interpret.
    pub const fn is_record_map(self) -> bool {
        matches!(self, Self::Json | Self::Bloom)
    }

    /// The lowest level that has the type.
    pub const fn level(self) -> Level {
        if self.is_record_map() { Level::RECORD_MAPS } else { Level::COLLECTIONS }
    }

    /// The reply of `TYPE`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
            Self::Json => "ReJSON-RL",
            Self::Bloom => "MBbloom--",
        }
    }
}
