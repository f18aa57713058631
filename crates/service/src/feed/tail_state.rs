//! The position of a shard's tail, and a queue of matching records for each watch.
//!
//! A queue only caches the shard's ring. It answers a read exactly as the ring would, or says that it cannot. So a full
//! queue is dropped without a loss: its watch reads the ring instead.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raftcache_base::byte_budget::ReservedBytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::feed::{
    Content, Detail, Effect, FeedHead, FeedRead, FeedRecord, Filter, Point, RecordBody,
};
use raftcache_core::types::database::client_key;
use raftcache_core::types::{Error, SlotSet};
use tokio::sync::Notify;

use super::filter_index::FilterIndex;
use super::record_sizes::record_bytes;

const QUEUE_BYTES_MAX: usize = 1 << 20;

/// The records that a watch wants, and the signal that wakes it.
pub(super) struct WatchInterest {
    pub(super) filter: Filter,
    pub(super) slots: SlotSet,
    pub(super) wake: Notify,
    /// The error that ends the watch. `None` for a watch that outlasts outages.
    pub(super) outage: Option<OnceLock<Error>>,
}

/// Every write that the shard acknowledged before `as_of` precedes `point`.
#[derive(Clone, Copy)]
pub(super) struct ConfirmedPoint {
    pub(super) as_of: Instant,
    pub(super) point: Point,
}

/// A queue's answer to a read.
pub(super) enum QueueRead {
    Hit(FeedRead),
    /// Only the ring has the records.
    Miss,
    /// The tail has not reached the point.
    Ahead,
    NothingNew,
}

#[derive(Default)]
pub(super) struct TailState {
    /// The first unread point; `None` until the leader has answered. Invariant: only grows.
    pub(super) next: Option<Point>,
    /// The last head that was read, with its point.
    head: Option<(Point, FeedHead)>,
    /// The newest confirmation. Invariant: at most `next`.
    pub(super) confirmed: Option<ConfirmedPoint>,
    /// The oldest confirmation beyond `next`.
    awaited: Option<ConfirmedPoint>,
    /// The points of the last two confirmations, the older first.
    leader_points: [Point; 2],
    queues: BTreeMap<u64, WatchQueue>,
    index: FilterIndex,
    /// The number of watches, by `Detail`. `Deltas` counts as `Replication`.
    details: [usize; 3],
    last_id: u64,
}

struct WatchQueue {
    interest: Arc<WatchInterest>,
    /// Invariant: `records` holds every matching record from here to the tail's `next`.
    since: Point,
    records: VecDeque<FeedRecord>,
    budget: ReservedBytes,
    /// Set when records are dropped: the points before them that have no match. An idle watch skips these, which may
    /// have left the ring.
    unmatched: Option<Range<Point>>,
    has_new_head: bool,
}

impl TailState {
    pub(super) fn subscribe(&mut self, interest: Arc<WatchInterest>, budget: ReservedBytes) -> u64 {
        self.last_id += 1;
        self.index.insert(&interest.filter.keys, self.last_id);
        self.details[interest.filter.detail.min(Detail::Replication) as usize] += 1;
        let (since, records) = (self.next.unwrap_or_default(), VecDeque::new());
        let queue =
            WatchQueue { interest, since, records, budget, unmatched: None, has_new_head: false };
        self.queues.insert(self.last_id, queue);
        self.last_id
    }

    /// Returns true if no watch is left.
    pub(super) fn unsubscribe(&mut self, id: u64) -> bool {
        if let Some(WatchQueue { interest, .. }) = self.queues.remove(&id) {
            self.index.remove(&interest.filter.keys, id);
            self.details[interest.filter.detail.min(Detail::Replication) as usize] -= 1;
        }
        self.queues.is_empty()
    }

    /// `detail` if a watch asks for exactly that, else `Keys`.
    pub(super) fn detail_if_wanted(&self, detail: Detail) -> Detail {
        if self.details[detail as usize] > 0 { detail } else { Detail::Keys }
    }

    pub(super) fn is_watched(&self, stored_key: &[u8]) -> bool {
        self.index.find(client_key(stored_key)).next().is_some()
    }

    /// Whether a replica that ends here lags its leader by more than the interval of confirmations.
    pub(super) fn is_lagging(&self, end: Point) -> bool {
        end < self.leader_points[0]
    }

    pub(super) fn confirm(&mut self, confirmed: ConfirmedPoint) {
        self.leader_points = [self.leader_points[1], confirmed.point];
        self.awaited.get_or_insert(confirmed);
        match self.next {
            Some(next) => self.advance(next),
            None => self.skip_to(confirmed.point),
        }
    }

    /// Ends the watches that do not outlast an outage.
    pub(super) fn report_outage(&self, error: &Error) {
        for WatchQueue { interest, .. } in self.queues.values() {
            if let Some(outage) = &interest.outage {
                outage.get_or_init(|| error.clone());
                interest.wake.notify_one();
            }
        }
    }

    /// Continues at a later point, without the records before it.
    pub(super) fn skip_to(&mut self, point: Point) {
        let next = self.next.unwrap_or_default();
        if point > next {
            self.queues.values_mut().for_each(|queue| queue.drop_records(next..point));
            self.advance(point);
        }
    }

    fn advance(&mut self, next: Point) {
        assert!(self.next <= Some(next), "a tail never goes back");
        self.next = Some(next);
        self.confirmed = self.awaited.take_if(|awaited| awaited.point <= next).or(self.confirmed);
    }

    /// Queues the records that were read from `next` on, in this detail. Returns true if any is watched.
    pub(super) fn dispatch(&mut self, read: FeedRead, detail: Detail) -> bool {
        let (mut ids, mut is_watched) = (Vec::new(), false);
        for mut record in read.records {
            match &mut record.body {
                RecordBody::Effect(Effect::Key(effect)) => {
                    ids.extend(self.index.find(client_key(&effect.key)));
                    if ids.is_empty() {
                        continue;
                    }
                    // A queued slice would keep its whole buffer alive, outside the budget.
                    effect.key = Bytes::copy_from_slice(&effect.key);
                    if let Content::String(value) = &mut effect.content {
                        value.data = Bytes::copy_from_slice(&value.data);
                    }
                }
                _ => ids.extend(self.queues.keys()),
            }
            is_watched = true;
            ids.drain(..).for_each(|id| self.queue(id).offer(&record, detail, read.next));
        }
        if let Some(head) = read.head {
            if self.head.as_ref().is_none_or(|(_, last)| *last != head) {
                for queue in self.queues.values_mut() {
                    queue.has_new_head = true;
                    queue.interest.wake.notify_one();
                }
            }
            self.head = Some((read.next, head));
        }
        self.advance(read.next);
        is_watched
    }

    fn queue(&mut self, id: u64) -> &mut WatchQueue {
        self.queues.get_mut(&id).expect("the watch is subscribed")
    }

    /// Takes a watch's records from a point on. With `wants_position`, a read without records is a hit too.
    pub(super) fn take(
        &mut self,
        id: u64,
        from: Point,
        bytes_max: usize,
        wants_position: bool,
    ) -> QueueRead {
        let Some(end) = self.next else { return QueueRead::Ahead };
        let queue = self.queue(id);
        if let Some(unmatched) = queue.unmatched.take().filter(|points| points.contains(&from)) {
            return QueueRead::Hit(FeedRead {
                records: Vec::new(),
                next: unmatched.end,
                head: None,
            });
        }
        if from < queue.since {
            return QueueRead::Miss;
        }
        queue.take_before(from.min(end));
        if from > end {
            return QueueRead::Ahead;
        }
        if queue.records.is_empty() && !wants_position && !queue.has_new_head {
            return QueueRead::NothingNew;
        }
        queue.has_new_head = false;
        let next = queue.first_group_beyond(bytes_max).unwrap_or(end);
        let records = queue.take_before(next);
        let head = self.head.as_ref().filter(|(at, _)| *at == next).map(|(_, head)| head.clone());
        if next == from && head.is_none() {
            return QueueRead::NothingNew;
        }
        QueueRead::Hit(FeedRead { records, next, head })
    }
}

impl WatchQueue {
    /// `record` is part of a read in this detail, which ends before `read_end`.
    fn offer(&mut self, record: &FeedRecord, detail: Detail, read_end: Point) {
        if record.point < self.since || !self.matches(&record.body) {
            return;
        }
        let (mut record, wanted) = (record.clone(), self.interest.filter.detail);
        if let (Detail::Keys, RecordBody::Effect(Effect::Key(effect))) = (wanted, &mut record.body)
        {
            effect.content = Content::None;
        }
        let bytes = record_bytes(&record);
        // A watch that has not read since its last drop may have stalled, and gets no memory.
        let has_room = self.unmatched.is_none() && self.budget.bytes() + bytes <= QUEUE_BYTES_MAX;
        if wanted > detail || !has_room || !self.budget.try_grow(bytes) {
            return self.drop_records(record.point..read_end);
        }
        if self.records.is_empty() {
            self.interest.wake.notify_one();
        }
        self.records.push_back(record);
    }

    fn matches(&self, body: &RecordBody) -> bool {
        let WatchInterest { filter, slots: watched, .. } = &*self.interest;
        match body {
            RecordBody::Effect(Effect::Key(effect)) => {
                watched.contains(effect.slot()) && filter.matches(&effect.key)
            }
            RecordBody::Effect(Effect::Flush { slots, database }) => {
                watched.intersects(slots) && filter.matches_flush(*database)
            }
            RecordBody::Moved { slots, .. } => watched.intersects(slots),
        }
    }

    /// Leaves the queued records, and those of `missed`, to a read of the ring.
    fn drop_records(&mut self, missed: Range<Point>) {
        let first = self.records.front().map_or(missed.start, |record| record.point);
        self.unmatched.get_or_insert(self.since..first);
        self.take_before(missed.end);
        self.interest.wake.notify_one();
    }

    fn first_group_beyond(&self, bytes_max: usize) -> Option<Point> {
        let (mut records, mut bytes) = (self.records.iter(), 0);
        let last = records.find(|record| {
            bytes += record_bytes(record);
            bytes >= bytes_max
        })?;
        records.map(|record| record.point).find(|point| *point > last.point)
    }

    fn take_before(&mut self, point: Point) -> Vec<FeedRecord> {
        let count = self.records.partition_point(|record| record.point < point);
        let taken: Vec<FeedRecord> = match count == self.records.len() {
            true => std::mem::take(&mut self.records).into(),
            false => self.records.drain(..count).collect(),
        };
        self.budget.shrink(taken.iter().map(record_bytes).sum());
        self.since = point;
        taken
    }
}
