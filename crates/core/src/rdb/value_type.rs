//! The byte that names a value's type and layout.

use super::error::Error;
use crate::types::CollectionType;

/// From this version on, Valkey numbers the types above 21 by itself.
const VALKEY_VERSION_MIN: u16 = 80;

/// Each layout of a stream adds fields to the one before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum RdbType {
    String = 0,
    List = 1,
    Set = 2,
    Hash = 4,
    SortedSet = 5,
    ListZiplist = 10,
    SetIntset = 11,
    SortedSetZiplist = 12,
    HashZiplist = 13,
    ListOfZiplists = 14,
    Stream = 15,
    HashListpack = 16,
    SortedSetListpack = 17,
    ListOfListpacks = 18,
    StreamWithCounters = 19,
    SetListpack = 20,
    StreamWithActiveTimes = 21,
    ValkeyHashWithDeadlines = 22,
    HashWithDeadlines = 24,
    HashListpackWithDeadlines = 25,
    StreamWithProducers = 26,
    StreamWithReleased = 27,
    /// The types of modules share `MODULE_BYTE`. `ModuleId::layout` tells them apart.
    Json = 256,
    Bloom = 257,
}

impl RdbType {
    pub const MODULE_BYTE: u8 = 7;

    /// # Errors
    /// `Unsupported` for the value of any module, and for a known type that raftcache lacks. Otherwise `Damaged`.
    pub fn new(byte: u8, version: u16) -> Result<Self, Error> {
        let is_valkey = version >= VALKEY_VERSION_MIN;
        Ok(match byte {
            0 => Self::String,
            1 => Self::List,
            2 => Self::Set,
            3 | 9 => return Err(Error::Unsupported("an encoding from before Redis 4")),
            4 => Self::Hash,
            5 => Self::SortedSet,
            6 | 7 | 243 => return Err(Error::MODULE_DATA),
            10 => Self::ListZiplist,
            11 => Self::SetIntset,
            12 => Self::SortedSetZiplist,
            13 => Self::HashZiplist,
            14 => Self::ListOfZiplists,
            15 => Self::Stream,
            16 => Self::HashListpack,
            17 => Self::SortedSetListpack,
            18 => Self::ListOfListpacks,
            19 => Self::StreamWithCounters,
            20 => Self::SetListpack,
            21 => Self::StreamWithActiveTimes,
            22 if is_valkey => Self::ValkeyHashWithDeadlines,
            _ if is_valkey => return Err(Error::Damaged),
            24 => Self::HashWithDeadlines,
            25 => Self::HashListpackWithDeadlines,
            26 => Self::StreamWithProducers,
            27 => Self::StreamWithReleased,
            28 => return Err(Error::Unsupported("an array")),
            _ => return Err(Error::Damaged),
        })
    }

    pub fn is_of_module(self) -> bool {
        matches!(self, Self::Json | Self::Bloom)
    }

    /// The byte before the value.
    pub fn byte(self) -> u8 {
        if self.is_of_module() { Self::MODULE_BYTE } else { self as u8 }
    }

    /// The oldest version that has this type, from Redis 6 on.
    pub fn version(self) -> u16 {
        match self.byte() {
            ..=15 => 9,
            16..=19 => 10,
            20 | 21 => 11,
            22 => VALKEY_VERSION_MIN,
            23..=25 => 12,
            26 => 13,
            27.. => 14,
        }
    }

    /// `None` for a string.
    pub fn collection_type(self) -> Option<CollectionType> {
        Some(match self {
            Self::String => return None,
            Self::List | Self::ListZiplist | Self::ListOfZiplists | Self::ListOfListpacks => {
                CollectionType::List
            }
            Self::Set | Self::SetIntset | Self::SetListpack => CollectionType::Set,
            Self::SortedSet | Self::SortedSetZiplist | Self::SortedSetListpack => {
                CollectionType::SortedSet
            }
            Self::Hash
            | Self::HashZiplist
            | Self::HashListpack
            | Self::ValkeyHashWithDeadlines
            | Self::HashWithDeadlines
            | Self::HashListpackWithDeadlines => CollectionType::Hash,
            Self::Stream
            | Self::StreamWithCounters
            | Self::StreamWithActiveTimes
            | Self::StreamWithProducers
            | Self::StreamWithReleased => CollectionType::Stream,
            Self::Json => CollectionType::Json,
            Self::Bloom => CollectionType::Bloom,
        })
    }
}
