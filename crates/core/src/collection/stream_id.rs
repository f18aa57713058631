//! The ids of stream entries, and what a stream remembers of them.

use std::fmt;
use std::ops::RangeInclusive;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct StreamId {
    pub ms: u64,
    pub seq: u64,
}

impl StreamId {
    pub const MIN: Self = StreamId { ms: 0, seq: 0 };
    pub const MAX: Self = StreamId { ms: u64::MAX, seq: u64::MAX };
    pub const ALL: RangeInclusive<Self> = Self::MIN..=Self::MAX;
    pub const TEXT_BYTES_MAX: usize = 41;

    pub fn successor(self) -> Option<Self> {
        self.number().checked_add(1).map(Self::from_number)
    }

    pub fn predecessor(self) -> Option<Self> {
        self.number().checked_sub(1).map(Self::from_number)
    }

    pub(crate) fn number(self) -> u128 {
        u128::from(self.ms) << 64 | u128::from(self.seq)
    }

    pub(crate) fn from_number(number: u128) -> Self {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }

    /// Bytes that sort as the ids do.
    pub(super) fn key(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }

    pub(super) fn from_key(key: &[u8]) -> Self {
        Self::from_number(u128::from_be_bytes(key.try_into().expect("an id has 16 bytes")))
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

/// The state of a stream that outlives its entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StreamMeta {
    /// Invariant: no entry has a higher id.
    pub last_id: StreamId,
    pub entries_added: u64,
    pub max_deleted_id: StreamId,
}

impl StreamMeta {
    pub(super) fn numbers(self) -> [u64; 5] {
        let StreamMeta { last_id: last, entries_added, max_deleted_id: deleted } = self;
        [last.ms, last.seq, entries_added, deleted.ms, deleted.seq]
    }

    pub(super) fn from_numbers(numbers: [u64; 5]) -> Self {
        let id = |at: usize| StreamId { ms: numbers[at], seq: numbers[at + 1] };
        StreamMeta { last_id: id(0), entries_added: numbers[2], max_deleted_id: id(3) }
    }
}
