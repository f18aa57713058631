//! The messages that a stream remembers for its idempotent producers, in table 3 of its side tree. A rule of level 5.
//!
//! | key after the 3 | value |
//! | --- | --- |
//! | 0 | `ProducerSettings` |
//! | 1, producer, message name | entry id |
//! | 2, producer, entry id | message name |
//! | 3, entry id | value time, producer |
//!
//! A producer in a key is its length and its name. Malformed bytes read as zeros.

use std::iter::from_fn;
use std::ops::Range;

use super::{
    PRODUCERS, fixed_record, numbers, read_entry_id, read_fixed_record, take_numbers, with_entry_id,
};
use crate::collection::forms::ElementIter;
use crate::collection::side_tree::SideRef;
use crate::collection::stream::{StreamMut, StreamRef};
use crate::collection::stream_id::StreamId;

const SETTINGS: [u8; 2] = [PRODUCERS, 0];
const BY_NAME: u8 = 1;
const BY_PRODUCER: u8 = 2;
const BY_AGE: [u8; 2] = [PRODUCERS, 3];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerSettings {
    pub duration_s: u64,
    /// For each producer.
    pub messages_max: u64,
    /// Counts the messages that were ever remembered.
    pub added: u64,
    /// Counts the messages that came again.
    pub duplicates: u64,
}

impl Default for ProducerSettings {
    /// The defaults of Redis.
    fn default() -> Self {
        ProducerSettings { duration_s: 100, messages_max: 100, added: 0, duplicates: 0 }
    }
}

/// The stream may no longer have its entry.
#[derive(Clone, Copy, Debug)]
pub struct RememberedMessage<'a> {
    pub id: StreamId,
    pub producer: &'a [u8],
    /// A value time.
    pub added_ms: u64,
}

impl<'a> RememberedMessage<'a> {
    fn read(id: StreamId, value: &'a [u8]) -> Self {
        let ([added_ms], producer) = take_numbers(value);
        RememberedMessage { id, producer, added_ms }
    }

    /// The last value time at which the message is recognised.
    pub fn live_until_ms(self, settings: ProducerSettings) -> u64 {
        self.added_ms.saturating_add(settings.duration_s.saturating_mul(1_000))
    }
}

fn producer_key(table: u8, producer: &[u8], rest: &[u8]) -> Vec<u8> {
    [&[PRODUCERS, table][..], &numbers(&[producer.len() as u64]), producer, rest].concat()
}

fn order_key(producer: &[u8], id: StreamId) -> Vec<u8> {
    with_entry_id(producer_key(BY_PRODUCER, producer, &[]), id)
}

fn age_key(id: StreamId) -> Vec<u8> {
    with_entry_id(BY_AGE.to_vec(), id)
}

fn message_by_age<'a>((key, value): (&[u8], &'a [u8])) -> RememberedMessage<'a> {
    RememberedMessage::read(read_entry_id(&key[BY_AGE.len()..]), value)
}

fn ranks_of_messages(side: SideRef<'_>) -> Range<usize> {
    side.rank(&[PRODUCERS, BY_NAME])..side.rank(&[PRODUCERS + 1])
}

impl<'a> StreamRef<'a> {
    /// `None` if the stream has never had an idempotent producer, or settings for them.
    pub fn producer_settings(self) -> Option<ProducerSettings> {
        let [duration_s, messages_max, added, duplicates] =
            read_fixed_record(self.collection().side().get(&SETTINGS)?).1;
        Some(ProducerSettings { duration_s, messages_max, added, duplicates })
    }

    pub fn remembered_message(self, producer: &[u8], name: &[u8]) -> Option<RememberedMessage<'a>> {
        let side = self.collection().side();
        let id = read_entry_id(side.get(&producer_key(BY_NAME, producer, name))?);
        Some(RememberedMessage::read(id, side.get(&age_key(id))?))
    }

    /// Oldest first.
    pub fn remembered_messages(self) -> impl ElementIter<RememberedMessage<'a>> {
        let side = self.collection().side();
        side.range(side.prefix_ranks(&BY_AGE)).map(message_by_age)
    }

    /// The messages from the oldest on that is live at this value time.
    pub fn live_messages(self, now_ms: u64) -> impl ElementIter<RememberedMessage<'a>> {
        let (side, settings) =
            (self.collection().side(), self.producer_settings().unwrap_or_default());
        let all = side.prefix_ranks(&BY_AGE);
        let (mut low, mut high) = (all.start, all.end);
        while low < high {
            let middle = low.midpoint(high);
            match side.at(middle).map(message_by_age) {
                Some(message) if message.live_until_ms(settings) < now_ms => low = middle + 1,
                _ => high = middle,
            }
        }
        side.range(low..all.end).map(message_by_age)
    }

    /// The first log time at which the oldest message has expired.
    pub fn first_message_expiry_ms(self) -> Option<u64> {
        let settings = self.producer_settings()?;
        let until_ms = self.remembered_messages().next()?.live_until_ms(settings);
        Some(self.collection().side().log_time_ms(until_ms.saturating_add(1)))
    }

    /// The id of each producer's newest message.
    pub fn newest_of_producers(self) -> impl Iterator<Item = StreamId> {
        let (side, table) = (self.collection().side(), [PRODUCERS, BY_PRODUCER]);
        let all = side.prefix_ranks(&table);
        let mut rest = side.range(all.clone());
        from_fn(move || {
            let (key, _) = rest.next_back()?;
            let ([len], named) = take_numbers(&key[table.len()..]);
            let id = named.get(len as usize..).unwrap_or_default();
            let producer = &key[..key.len() - id.len()];
            if rest.clone().next_back().is_some_and(|(older, _)| older.starts_with(producer)) {
                rest = side.range(all.start..side.rank(producer));
            }
            Some(read_entry_id(id))
        })
    }

    /// The oldest message of a producer that has `count` or more.
    pub fn oldest_of_full_producer(self, producer: &[u8], count: u64) -> Option<StreamId> {
        let (side, prefix) = (self.collection().side(), producer_key(BY_PRODUCER, producer, &[]));
        let ranks = Some(side.prefix_ranks(&prefix)).filter(|ranks| ranks.len() as u64 >= count)?;
        Some(read_entry_id(side.range(ranks).next()?.0.get(prefix.len()..)?))
    }
}

impl StreamMut<'_> {
    pub fn set_producer_settings(&mut self, settings: ProducerSettings) {
        let ProducerSettings { duration_s, messages_max, added, duplicates } = settings;
        let record = fixed_record(0, &[duration_s, messages_max, added, duplicates]);
        self.side_mut().put(&SETTINGS, &record);
    }

    /// The caller has forgotten an earlier message of this producer and name.
    pub fn remember_message(&mut self, message: RememberedMessage<'_>, name: &[u8]) {
        let (RememberedMessage { id, producer, added_ms }, mut side) = (message, self.side_mut());
        side.put(&producer_key(BY_NAME, producer, name), &with_entry_id(Vec::new(), id));
        side.put(&order_key(producer, id), name);
        side.put(&age_key(id), &[&numbers(&[added_ms]), producer].concat());
    }

    pub fn forget_message(&mut self, id: StreamId) {
        let (mut side, by_age) = (self.side_mut(), age_key(id));
        let view = side.view();
        let Some(value) = view.get(&by_age) else { return };
        let producer = RememberedMessage::read(id, value).producer;
        let by_producer = order_key(producer, id);
        let by_name = producer_key(BY_NAME, producer, view.get(&by_producer).unwrap_or_default());
        for key in [by_name, by_producer, by_age] {
            side.remove(&key);
        }
    }

    /// Forgets up to `count` of the oldest messages, if they have expired at this log time. Returns their number.
    pub fn forget_expired_messages(&mut self, log_time_ms: u64, count: usize) -> usize {
        let stream = self.view();
        let settings = stream.producer_settings().unwrap_or_default();
        let now_ms = stream.collection().side().value_time_ms(log_time_ms);
        let oldest = stream.remembered_messages().take(count);
        let expired = oldest.take_while(|message| message.live_until_ms(settings) < now_ms);
        let (ids, before) =
            (Vec::from_iter(expired.map(|it| it.id)), stream.remembered_messages().len());
        ids.into_iter().for_each(|id| self.forget_message(id));
        before - self.view().remembered_messages().len()
    }

    pub fn forget_all_messages(&mut self) {
        let mut side = self.side_mut();
        side.remove_range(ranks_of_messages(side.view()));
    }
}
