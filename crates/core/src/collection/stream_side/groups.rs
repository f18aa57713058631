//! The consumer groups of a stream, as tables in its side tree. The layout is a rule of level 3.
//!
//! A key begins with the number of its table. Numbers are varints, times are value times, and `g` is a group's id.
//!
//! | table | rest of the key | value |
//! | --- | --- | --- |
//! | 0 | group name | `g`, last delivered id, entries read |
//! | 1, 2 | | the last id given to a group, to a consumer |
//! | 3 | see `producers.rs` | |
//! | 4g | consumer name | consumer id, seen time, active time |
//! | 4g + 1 | consumer id | consumer name |
//! | 4g + 2 | entry id | consumer id, delivery time, deliveries |
//! | 4g + 3 | consumer id, entry id | |
//!
//! Counts are differences of ranks, so no record holds one. No table has the pending entries by time: the tree finds them
//! by their weights (`tree/weights.rs`). Malformed bytes read as zeros.
//!
//! A pending entry counts about 70 bytes. `XGROUP DELCONSUMER` removes adjacent pending entries as one range, and
//! others one by one while the shard waits. `ACKED` and `DELREF` look at every group of the stream.
//!
//! The node bounds the `COUNT` of a blocking read. Apply has no such rule, because a script's writes are applied under
//! other limits than they ran with.

use std::ops::{Bound, Range, RangeInclusive};

use super::{
    PRODUCERS, fixed_record, numbers, read_entry_id, read_fixed_record, take_numbers, with_entry_id,
};
use crate::collection::element::take_varint;
use crate::collection::element_batch::ElementBatch;
use crate::collection::forms::ElementIter;
use crate::collection::side_tree::{SideMut, SideRef};
use crate::collection::stream::{StreamMut, StreamRef};
use crate::collection::stream_id::StreamId;

const GROUPS: u8 = 0;
const LAST_GROUP_ID: u8 = 1;
const LAST_CONSUMER_ID: u8 = 2;
/// A scan passes about so many records in the time of one search.
const SCANNED_PER_SEARCH: usize = 32;
/// The least weight of a pending entry that is not released.
const OWNED_WEIGHT: u64 = 1 << 63;

#[derive(Clone, Copy)]
enum GroupTable {
    Consumers = 0,
    ConsumerNames = 1,
    Pending = 2,
    PendingByConsumer = 3,
}

/// Stands for a group's name within one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StreamGroupId(u64);

/// Stands for a consumer's name within one stream.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConsumerId(u64);

impl ConsumerId {
    /// Owns the entries that `XNACK` has released. It has no record and an empty name. Level 5.
    pub const NOBODY: ConsumerId = ConsumerId(0);
}

/// How far a group has read.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct GroupPosition {
    pub last_id: StreamId,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub entries_read: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct ConsumerTimes {
    /// Its last attempt to read or claim.
    pub seen_ms: u64,
    /// The last time that it got a pending entry.
    pub active_ms: Option<u64>,
}

/// An entry that was delivered and not acknowledged. The stream may no longer have it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PendingEntry {
    pub id: StreamId,
    pub consumer: ConsumerId,
    pub delivered_ms: u64,
    pub deliveries: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct GroupRef<'a> {
    pub name: &'a [u8],
    pub id: StreamGroupId,
    pub position: GroupPosition,
    side: SideRef<'a>,
}

#[derive(Clone, Copy, Debug)]
pub struct ConsumerRef<'a> {
    pub name: &'a [u8],
    pub id: ConsumerId,
    pub times: ConsumerTimes,
}

fn optional(number: Option<u64>) -> u64 {
    number.map_or(0, |number| number.saturating_add(1))
}

/// The lower, the sooner `CLAIM` takes a pending entry.
fn weight(is_released: bool, delivered_ms: u64) -> u64 {
    delivered_ms.min(OWNED_WEIGHT - 1) + if is_released { 0 } else { OWNED_WEIGHT }
}

fn weight_of_record(value: &[u8]) -> u64 {
    let [consumer, delivered_ms] = take_numbers(value).0;
    weight(ConsumerId(consumer) == ConsumerId::NOBODY, delivered_ms)
}

fn group_key(name: &[u8]) -> Vec<u8> {
    [&[GROUPS][..], name].concat()
}

impl StreamGroupId {
    fn table(self, table: GroupTable) -> u64 {
        self.0 << 2 | table as u64
    }

    fn prefix(self, table: GroupTable) -> Vec<u8> {
        numbers(&[self.table(table)])
    }

    fn consumer_key(self, name: &[u8]) -> Vec<u8> {
        let mut key = self.prefix(GroupTable::Consumers);
        key.extend_from_slice(name);
        key
    }

    fn name_key(self, consumer: ConsumerId) -> Vec<u8> {
        numbers(&[self.table(GroupTable::ConsumerNames), consumer.0])
    }

    fn pending_key(self, id: StreamId) -> Vec<u8> {
        with_entry_id(self.prefix(GroupTable::Pending), id)
    }

    fn owner_key(self, consumer: ConsumerId, id: StreamId) -> Vec<u8> {
        with_entry_id(numbers(&[self.table(GroupTable::PendingByConsumer), consumer.0]), id)
    }
}

fn id_ranks(
    side: SideRef<'_>,
    ids: RangeInclusive<StreamId>,
    key_of: impl Fn(StreamId) -> Vec<u8>,
) -> Range<usize> {
    let (first, last) = ids.into_inner();
    side.ranks_by_key(Bound::Included(&key_of(first)[..]), Bound::Included(&key_of(last)[..]))
}

impl ElementBatch {
    /// Adds the side records of a pending entry.
    pub fn push_pending(&mut self, group: StreamGroupId, entry: PendingEntry) {
        self.push(&group.pending_key(entry.id), &entry.record());
        self.push(&group.owner_key(entry.consumer, entry.id), &[]);
    }
}

impl PendingEntry {
    pub fn is_released(self) -> bool {
        self.consumer == ConsumerId::NOBODY
    }

    /// A released entry has been idle for any time.
    pub fn idle_since_ms(self) -> u64 {
        if self.is_released() { 0 } else { self.delivered_ms }
    }

    fn record(self) -> Vec<u8> {
        numbers(&[self.consumer.0, self.delivered_ms, self.deliveries])
    }

    fn read(id: StreamId, value: &[u8]) -> Self {
        let [consumer, delivered_ms, deliveries] = take_numbers(value).0;
        PendingEntry { id, consumer: ConsumerId(consumer), delivered_ms, deliveries }
    }

    fn of_record(key: &[u8], value: &[u8]) -> Self {
        Self::read(read_entry_id(take_numbers::<1>(key).1), value)
    }
}

impl<'a> ConsumerRef<'a> {
    fn read(name: &'a [u8], value: &[u8]) -> Self {
        let (id, [seen_ms, active]) = read_fixed_record(value);
        let times = ConsumerTimes { seen_ms, active_ms: active.checked_sub(1) };
        ConsumerRef { name, id: ConsumerId(id), times }
    }
}

impl<'a> StreamRef<'a> {
    /// In the order of their names.
    pub fn groups(self) -> impl ElementIter<GroupRef<'a>> {
        let side = self.collection().side();
        side.range(side.prefix_ranks(&[GROUPS]))
            .map(move |(key, value)| GroupRef::read(side, &key[1..], value))
    }

    pub fn group(self, name: &'a [u8]) -> Option<GroupRef<'a>> {
        let side = self.collection().side();
        Some(GroupRef::read(side, name, side.get(&group_key(name))?))
    }
}

impl<'a> GroupRef<'a> {
    fn read(side: SideRef<'a>, name: &'a [u8], value: &[u8]) -> Self {
        let (id, [ms, seq, read]) = read_fixed_record(value);
        let position =
            GroupPosition { last_id: StreamId { ms, seq }, entries_read: read.checked_sub(1) };
        GroupRef { name, id: StreamGroupId(id), position, side }
    }

    /// In the order of their names.
    pub fn consumers(self) -> impl ElementIter<ConsumerRef<'a>> {
        let ranks = self.side.prefix_ranks(&self.id.prefix(GroupTable::Consumers));
        self.side
            .range(ranks)
            .map(|(key, value)| ConsumerRef::read(take_numbers::<1>(key).1, value))
    }

    pub fn consumer(self, name: &[u8]) -> Option<ConsumerRef<'_>> {
        Some(ConsumerRef::read(name, self.side.get(&self.id.consumer_key(name))?))
    }

    pub fn consumer_name(self, consumer: ConsumerId) -> &'a [u8] {
        self.side.get(&self.id.name_key(consumer)).unwrap_or_default()
    }

    /// In the order of their ids.
    pub fn pending(self, ids: RangeInclusive<StreamId>) -> impl ElementIter<PendingEntry> {
        self.side
            .range(self.pending_ranks(ids))
            .map(|(key, value)| PendingEntry::of_record(key, value))
    }

    fn pending_ranks(self, ids: RangeInclusive<StreamId>) -> Range<usize> {
        id_ranks(self.side, ids, |id| self.id.pending_key(id))
    }

    /// The released entries, and then the others. Both come by their last delivery, and then by their ids.
    pub fn longest_idle(self, ids: RangeInclusive<StreamId>) -> impl Iterator<Item = PendingEntry> {
        let records =
            self.side.elements().lightest_first(self.pending_ranks(ids), weight_of_record);
        records.map(|record| PendingEntry::of_record(record.key, record.value))
    }

    /// The first entry that is released, or was last delivered at `until_ms` or before.
    pub fn first_idle(self, ids: RangeInclusive<StreamId>, until_ms: u64) -> Option<PendingEntry> {
        let (ranks, weight_max) = (self.pending_ranks(ids), weight(false, until_ms));
        let record = self.side.elements().first_up_to(&ranks, weight_of_record, weight_max)?;
        Some(PendingEntry::of_record(record.key, record.value))
    }

    /// The ids of one consumer's pending entries, in order.
    pub fn pending_of(
        self,
        consumer: ConsumerId,
        ids: RangeInclusive<StreamId>,
    ) -> impl ElementIter<StreamId> {
        self.side
            .range(id_ranks(self.side, ids, |id| self.id.owner_key(consumer, id)))
            .map(|(key, _)| read_entry_id(take_numbers::<2>(key).1))
    }

    pub fn pending_entry(self, id: StreamId) -> Option<PendingEntry> {
        Some(PendingEntry::read(id, self.side.get(&self.id.pending_key(id))?))
    }
}

/// The first number of a record: the id of a group or a consumer.
fn stored_id(side: &SideMut<'_>, key: &[u8]) -> Option<u64> {
    take_varint(&mut side.view().get(key)?)
}

fn next_id(side: &mut SideMut<'_>, counter: u8) -> u64 {
    let id = stored_id(side, &[counter]).unwrap_or(0).saturating_add(1);
    side.put(&[counter], &numbers(&[id]));
    id
}

/// The ranks of a consumer's entries in the table `Pending`, as ascending runs. `owned` are those in `PendingByConsumer`.
fn pending_runs(
    side: SideRef<'_>,
    group: StreamGroupId,
    consumer: ConsumerId,
    owned: Range<usize>,
) -> Vec<Range<usize>> {
    let ids = side.range(owned).map(|(key, _)| read_entry_id(take_numbers::<2>(key).1));
    let Some((first, last)) = ids.clone().next().zip(ids.clone().next_back()) else {
        return Vec::new();
    };
    let (span, mut runs) =
        (id_ranks(side, first..=last, |id| group.pending_key(id)), Vec::<Range<usize>>::new());
    let mut add = |rank: usize| match runs.last_mut() {
        Some(run) if run.end == rank => run.end += 1,
        _ => runs.push(rank..rank + 1),
    };
    if span.len() == ids.len() {
        runs.push(span);
    } else if span.len() <= SCANNED_PER_SEARCH * ids.len() {
        let entries = side.range(span.clone()).zip(span);
        entries
            .filter(|((_, value), _)| take_numbers::<1>(value).0 == [consumer.0])
            .for_each(|(_, rank)| add(rank));
    } else {
        ids.for_each(|id| add(side.rank(&group.pending_key(id))));
    }
    runs
}

impl StreamMut<'_> {
    /// Creates or moves a group.
    pub fn put_group(&mut self, name: &[u8], position: GroupPosition) -> StreamGroupId {
        let (side, key) = (&mut self.side_mut(), group_key(name));
        let id = stored_id(side, &key).unwrap_or_else(|| next_id(side, LAST_GROUP_ID));
        let GroupPosition { last_id, entries_read } = position;
        side.put(&key, &fixed_record(id, &[last_id.ms, last_id.seq, optional(entries_read)]));
        StreamGroupId(id)
    }

    /// Removes a group with its consumers and pending entries. Returns whether it existed.
    pub fn remove_group(&mut self, name: &[u8]) -> bool {
        use GroupTable::{ConsumerNames, Consumers, Pending, PendingByConsumer};
        let (side, key) = (&mut self.side_mut(), group_key(name));
        let Some(group) = stored_id(side, &key).map(StreamGroupId) else { return false };
        side.remove(&key);
        for table in [Consumers, ConsumerNames, Pending, PendingByConsumer] {
            side.remove_range(side.view().prefix_ranks(&group.prefix(table)));
        }
        // The counters go with the last group, so that the stream has its old size again.
        if side.view().prefix_ranks(&[GROUPS]).is_empty() {
            let producers = side.view().prefix_ranks(&[PRODUCERS]);
            side.remove_range(producers.end..usize::MAX);
            side.remove_range(0..producers.start);
        }
        true
    }

    /// Creates a consumer, or sets its times.
    pub fn put_consumer(
        &mut self,
        group: StreamGroupId,
        name: &[u8],
        times: ConsumerTimes,
    ) -> ConsumerId {
        let (side, key) = (&mut self.side_mut(), group.consumer_key(name));
        let id = stored_id(side, &key).unwrap_or_else(|| {
            let id = next_id(side, LAST_CONSUMER_ID);
            side.put(&group.name_key(ConsumerId(id)), name);
            id
        });
        side.put(&key, &fixed_record(id, &[times.seen_ms, optional(times.active_ms)]));
        ConsumerId(id)
    }

    /// Removes a consumer with its pending entries. Returns whether it existed.
    pub fn remove_consumer(&mut self, group: StreamGroupId, name: &[u8]) -> bool {
        let (side, key) = (&mut self.side_mut(), group.consumer_key(name));
        let Some(consumer) = stored_id(side, &key).map(ConsumerId) else { return false };
        let ranks = id_ranks(side.view(), StreamId::ALL, |id| group.owner_key(consumer, id));
        let runs = pending_runs(side.view(), group, consumer, ranks.clone());
        // From the back, so that the other ranks stay valid. The tables of a group are in the order of their numbers.
        for run in runs.into_iter().chain([ranks]).rev() {
            side.remove_range(run);
        }
        side.remove(&group.name_key(consumer));
        side.remove(&key)
    }

    /// Adds a pending entry, or replaces the one with its id. Returns whether it is new.
    pub fn put_pending(&mut self, group: StreamGroupId, entry: PendingEntry) -> bool {
        let (side, key) = (&mut self.side_mut(), group.pending_key(entry.id));
        let owner = stored_id(side, &key).map(ConsumerId);
        if owner != Some(entry.consumer) {
            if let Some(owner) = owner {
                side.remove(&group.owner_key(owner, entry.id));
            }
            side.put(&group.owner_key(entry.consumer, entry.id), &[]);
        }
        side.put(&key, &entry.record())
    }

    /// Returns whether the entry was pending.
    pub fn remove_pending(&mut self, group: StreamGroupId, id: StreamId) -> bool {
        let (side, key) = (&mut self.side_mut(), group.pending_key(id));
        let Some(owner) = stored_id(side, &key).map(ConsumerId) else { return false };
        side.remove(&group.owner_key(owner, id));
        side.remove(&key)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::collection::Collection;
    use crate::types::CollectionType;

    fn any_id() -> impl Strategy<Value = StreamId> {
        let half = || (any::<u64>(), 0..64u32).prop_map(|(bits, shift)| bits >> shift);
        (half(), half()).prop_map(|(ms, seq)| StreamId { ms, seq })
    }

    #[test]
    fn golden_bytes() {
        let mut value = Collection::new(CollectionType::Stream, 0);
        let (mut stream, id) = (value.stream_mut().unwrap(), StreamId { ms: 258, seq: 0 });
        let group = stream.put_group(b"g", GroupPosition { last_id: id, entries_read: Some(2) });
        let times = ConsumerTimes { seen_ms: 7, active_ms: None };
        let consumer = stream.put_consumer(group, b"c", times);
        stream.put_pending(group, PendingEntry { id, consumer, delivered_ms: 7, deliveries: 3 });
        let expected: [(&[u8], &[u8]); 7] = [
            (b"\0g", b"\x01\x02\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0"),
            (&[1], &[1]),
            (&[2], &[1]),
            (b"\x04c", b"\x01\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0"),
            (&[5, 1], b"c"),
            (&[6, 2, 1, 2, 0], &[1, 7, 3]),
            (&[7, 1, 2, 1, 2, 0], &[]),
        ];
        assert_eq!(Vec::from_iter(stream.view().collection().side().range(0..9)), expected);
        assert!(stream.remove_group(b"g") && value.view().side().is_empty());
    }

    #[test]
    fn a_consumer_takes_only_its_own_entries_with_it() {
        let owners: [fn(u64) -> bool; 6] = [
            |_| false,
            |_| true,
            |n| (9..700).contains(&n),
            |n| n % 3 == 1,
            |n| n % 200 < 90,
            |n| n % 99 < 2,
        ];
        // The tables of group 32 and above have numbers of two bytes.
        for (owns, groups) in owners.into_iter().flat_map(|owns| [(owns, 1_u8), (owns, 40)]) {
            let [with, without] = [true, false].map(|has_entries| {
                let mut value = Collection::new(CollectionType::Stream, 0);
                let mut stream = value.stream_mut().unwrap();
                let all = Vec::from_iter(
                    (0..groups).map(|name| stream.put_group(&[name], GroupPosition::default())),
                );
                let group = all[all.len() - 1];
                let both = [b"a", b"b"]
                    .map(|name| stream.put_consumer(group, name, ConsumerTimes::default()));
                for ms in (0..1_000).filter(|ms| has_entries || !owns(*ms)) {
                    let (id, consumer) = (StreamId { ms, seq: 1 }, both[usize::from(owns(ms))]);
                    stream.put_pending(
                        group,
                        PendingEntry { id, consumer, delivered_ms: 7, deliveries: 1 },
                    );
                }
                assert!(stream.remove_consumer(group, b"b"));
                value
            });
            assert!(with.view().side().has_same_elements(without.view().side()));
        }
    }

    proptest! {
        #[test]
        fn keys_sort_as_their_ids(a in any_id(), b in any_id()) {
            let key = |id| with_entry_id(Vec::new(), id);
            prop_assert_eq!((read_entry_id(&key(a)), key(a).cmp(&key(b))), (a, a.cmp(&b)));
        }

        #[test]
        fn any_records_can_be_read_and_removed(records in vec((vec(0..9u8, 0..4), vec(0..3u8, 0..3)), 0..40)) {
            let mut value = Collection::new(CollectionType::Stream, 0);
            for (key, record) in &records {
                value.side_mut().put(key, record);
            }
            let copy = value.view().to_collection(0);
            let mut stream = value.stream_mut().unwrap();
            for group in copy.view().stream().unwrap().groups() {
                for entry in group.pending(StreamId::ALL) {
                    stream.put_pending(group.id, entry);
                }
                for consumer in group.consumers() {
                    stream.remove_consumer(group.id, consumer.name);
                }
                stream.remove_group(group.name);
            }
        }
    }
}
