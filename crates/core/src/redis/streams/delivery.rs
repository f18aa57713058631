//! The change that a read or a claim makes to one consumer group. A call plans and charges all its deliveries before it
//! applies the first, so one that meets a limit delivers nothing.

use super::access::{change, now_ms};
use super::arguments::check_name;
use crate::collection::{
    ConsumerTimes, GroupPosition, GroupRef, PendingEntry, StreamGroupId, StreamId, StreamMut,
    StreamRef,
};
use crate::redis::call::{Db, View};
use crate::redis::cause::Cause;
use crate::types::RespValue;

/// A pending entry and a consumer each have two records in the side tree.
pub(super) const RECORDS_EACH: usize = 2;
/// The memory of the records of one pending entry.
pub(super) const PENDING_BYTES: usize = 128;

/// A pending entry that the consumer gets.
pub(in crate::redis) struct AssignedEntry {
    pub(in crate::redis) id: StreamId,
    pub(in crate::redis) delivered_ms: u64,
    pub(in crate::redis) deliveries: u64,
}

pub(in crate::redis) struct GroupDelivery<'a> {
    group: StreamGroupId,
    group_name: &'a [u8],
    consumer_name: &'a [u8],
    /// `None` for a new consumer.
    old_times: Option<ConsumerTimes>,
    /// A value time.
    pub(in crate::redis) now_ms: u64,
    pub(in crate::redis) position: Option<GroupPosition>,
    pub(in crate::redis) assigned: Vec<AssignedEntry>,
    /// How many of `assigned` may not be pending yet.
    pub(in crate::redis) added: usize,
    /// Pending entries that the stream no longer has.
    pub(in crate::redis) dropped: Vec<StreamId>,
    /// The consumer reads its own pending entries again, which does not count as activity.
    pub(in crate::redis) is_replay: bool,
}

impl<'a> GroupDelivery<'a> {
    /// A delivery of nothing. It still creates the consumer, and marks it as seen.
    pub(in crate::redis) fn new(
        view: &dyn View,
        (stream, group): (StreamRef<'_>, GroupRef<'_>),
        [group_name, consumer_name]: [&'a [u8]; 2],
    ) -> Result<Self, RespValue> {
        check_name("consumer", consumer_name)?;
        view.charge_lookups(2, group_name.len() + consumer_name.len())?;
        Ok(GroupDelivery {
            group: group.id,
            group_name,
            consumer_name,
            old_times: group.consumer(consumer_name).map(|consumer| consumer.times),
            now_ms: now_ms(view, stream),
            position: None,
            assigned: Vec::new(),
            added: 0,
            dropped: Vec::new(),
            is_replay: false,
        })
    }

    /// Checks that the stream can take it, after `earlier` new pending entries of the same call.
    pub(in crate::redis) fn check(
        &self,
        db: &dyn Db,
        key: &[u8],
        earlier: usize,
    ) -> Result<(), RespValue> {
        db.charge_lookups(RECORDS_EACH * (self.assigned.len() + self.dropped.len()), 0)?;
        let consumers = usize::from(self.old_times.is_none());
        if self.added + consumers == 0 {
            return Ok(());
        }
        let records = RECORDS_EACH * (earlier + self.added + consumers);
        db.check_growth(key, records, RECORDS_EACH * consumers * self.consumer_name.len())?;
        db.charge_memory(self.added * PENDING_BYTES)
    }

    pub(super) fn commit(&self, db: &mut dyn Db, key: &[u8]) -> Result<(), RespValue> {
        db.set_cause(match self.old_times {
            None => Cause::XGROUP_CREATECONSUMER,
            Some(_) => Cause::GROUP_PROGRESS,
        });
        change(db, key, &mut |stream| {
            self.apply(stream);
            // The collection knows whether any record has changed.
            false
        })
    }

    pub(in crate::redis) fn apply(&self, stream: &mut StreamMut<'_>) {
        if let Some(position) = self.position {
            stream.put_group(self.group_name, position);
        }
        let active_ms = match self.is_replay || self.assigned.is_empty() {
            true => self.old_times.and_then(|times| times.active_ms),
            false => Some(self.now_ms),
        };
        let times = ConsumerTimes { seen_ms: self.now_ms, active_ms };
        let consumer = stream.put_consumer(self.group, self.consumer_name, times);
        for &AssignedEntry { id, delivered_ms, deliveries } in &self.assigned {
            stream.put_pending(self.group, PendingEntry { id, consumer, delivered_ms, deliveries });
        }
        for id in &self.dropped {
            stream.remove_pending(self.group, *id);
        }
    }
}
