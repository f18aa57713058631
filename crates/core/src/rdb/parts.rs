//! The parts into which the reader splits a value of any layout. Their times are milliseconds since the Unix epoch.

use std::borrow::Cow;

use super::error::Error;
use super::primitives::RdbReader;
use crate::collection::{ConsumerTimes, GroupPosition, StreamId, StreamMeta};

/// The last deadline of a field that Redis accepts, in the year 10889.
pub(super) const FIELD_DEADLINE_MS_MAX: u64 = (1 << 48) - 1;
/// Flags of an entry in a stream's listpack.
pub(super) const ENTRY_DELETED: i64 = 1;
pub(super) const ENTRY_HAS_NODE_FIELDS: i64 = 2;

/// One moment on both clocks. Only field deadlines and consumer groups depend on it.
#[derive(Clone, Copy, Debug)]
pub struct RdbClock {
    pub log_time_ms: u64,
    pub wall_ms: u64,
}

pub(super) enum ValuePart<'a> {
    /// A string, or an element of a list or set.
    Element(&'a [u8]),
    Scored(&'a [u8], f64),
    /// With its value and deadline.
    Field(&'a [u8], &'a [u8], Option<u64>),
    Entry(StreamId, &'a [&'a [u8]]),
    /// Follows all entries.
    Meta(StreamMeta),
    Group(&'a [u8], GroupPosition),
    /// A consumer of the last group. Without times, it was seen just now.
    Consumer(&'a [u8], Option<ConsumerTimes>),
    /// A pending entry of the last consumer.
    Pending(RdbDelivery),
}

#[derive(Clone, Copy)]
pub(super) struct RdbDelivery {
    pub id: StreamId,
    pub delivered_ms: u64,
    pub deliveries: u64,
}

/// Reads one value, and passes each part to `sink`.
pub(super) struct PartReader<'a, 's> {
    pub input: RdbReader<'a>,
    /// The longest string or packed list that is decompressed.
    pub string_bytes_max: usize,
    pub sink: &'s mut dyn FnMut(ValuePart<'_>) -> Result<(), Error>,
}

impl<'a> PartReader<'a, '_> {
    pub fn string(&mut self) -> Result<Cow<'a, [u8]>, Error> {
        self.input.string_within(self.string_bytes_max)
    }

    /// `None` if it is negative.
    pub fn time_ms(&mut self) -> Result<Option<u64>, Error> {
        Ok(self.input.signed(8)?.try_into().ok())
    }

    pub fn emit(&mut self, part: ValuePart<'_>) -> Result<(), Error> {
        (self.sink)(part)
    }

    /// Reads a count, and so many items. Each takes input, so a false count fails at its end.
    pub fn repeat(
        &mut self,
        mut read: impl FnMut(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        (0..self.input.number()?).try_for_each(|_| read(self))
    }
}

/// The `entries_read` that Redis gives a group of a stream without counters: known only at either end.
pub(super) fn implied_entries_read(
    group: StreamId,
    first: StreamId,
    meta: StreamMeta,
) -> Option<u64> {
    if meta.entries_added == 0 || group == meta.last_id {
        return Some(meta.entries_added);
    }
    (group <= first).then_some(u64::from(group == first))
}
