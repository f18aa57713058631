//! Writes a value in the oldest layout that holds it, without compression.
//!
//! A consumer's last active time is left out. With it, Redis 7.0 would refuse nearly every consumer group. `DUMP`
//! writes the deadlines of fields as Redis does, because the node reports a version of Redis.

use super::error::Error;
use super::footer::seal;
use super::modules::{document_text, encode_document, put_filter};
use super::packed_list::{PackedItem, to_listpack};
use super::parts::{ENTRY_HAS_NODE_FIELDS, FIELD_DEADLINE_MS_MAX, RdbClock, implied_entries_read};
use super::primitives::{put_number, put_string};
use super::value_type::RdbType;
use crate::collection::{
    CollectionRef, ConsumerId, ConsumerRef, ConsumerTimes, GroupRef, HashRef, StreamId, StreamRef,
    StringValue,
};
use crate::types::CollectionType;

/// Redis's defaults for the size of a stream's node. It trims whole nodes.
const NODE_ENTRIES: usize = 100;
const NODE_BYTES: usize = 4096;
const REDIS_7_2_VERSION: u16 = 11;

/// How to write the deadlines of hash fields. Redis and Valkey do not read each other's layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RdbDialect {
    /// Leaves them out.
    Portable,
    /// From Redis 7.4 on.
    Redis,
    /// From Valkey 9 on.
    Valkey,
}

/// Writes one value.
pub struct RdbWriter<'a, E> {
    /// The first byte is reserved for the type.
    out: Vec<u8>,
    charged_bytes: usize,
    /// The payload gets a version that Redis 7.0 refuses, because it would misread a listpack.
    has_ambiguous_size: bool,
    dialect: RdbDialect,
    charge: &'a dyn Fn(usize) -> Result<(), E>,
}

impl<E> std::fmt::Debug for RdbWriter<'_, E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RdbWriter({} bytes)", self.out.len())
    }
}

impl<'a, E> RdbWriter<'a, E> {
    /// `charge` gets the bytes of each element before they are written. Its error ends the write.
    pub fn new(charge: &'a dyn Fn(usize) -> Result<(), E>) -> Self {
        let dialect = RdbDialect::Redis;
        RdbWriter { out: vec![0], charged_bytes: 0, has_ambiguous_size: false, dialect, charge }
    }

    pub fn with_dialect(self, dialect: RdbDialect) -> Self {
        RdbWriter { dialect, ..self }
    }

    /// Whether some versions of Redis and Valkey would misread the stream that was written.
    pub fn has_ambiguous_size(&self) -> bool {
        self.has_ambiguous_size
    }

    /// The payload of `DUMP` for the value, whose write returned `layout`.
    pub fn into_payload(mut self, layout: RdbType) -> Vec<u8> {
        self.out[0] = layout.byte();
        let version = if self.has_ambiguous_size { REDIS_7_2_VERSION } else { layout.version() };
        seal(&mut self.out, version);
        self.out
    }

    pub fn string(&mut self, value: &StringValue) -> Result<RdbType, E> {
        self.count(value.len());
        self.reserve(value.len())?;
        value.slices(0..value.len()).for_each(|slice| self.out.extend_from_slice(slice));
        Ok(RdbType::String)
    }

    /// # Errors
    /// Also for a document or a filter whose records are damaged or incomplete.
    pub fn collection(&mut self, value: CollectionRef<'_>, clock: RdbClock) -> Result<RdbType, E>
    where
        E: From<Error>,
    {
        match value.collection_type() {
            CollectionType::Json => {
                let text = document_text(value.records().unwrap_or_default(), self.charge)?;
                self.out = encode_document(std::mem::take(&mut self.out), text);
                Ok(RdbType::Json)
            }
            CollectionType::Bloom => {
                put_filter(&mut self.out, value.records().unwrap_or_default(), self.charge)?;
                Ok(RdbType::Bloom)
            }
            CollectionType::Hash => self.hash(value.hash().unwrap_or_default(), clock),
            CollectionType::Stream => self.stream(value.stream().unwrap_or_default(), clock),
            CollectionType::List => {
                self.texts(value.list().unwrap_or_default().iter()).map(|()| RdbType::List)
            }
            CollectionType::Set => {
                self.texts(value.set().unwrap_or_default().iter()).map(|()| RdbType::Set)
            }
            CollectionType::SortedSet => {
                self.count(value.len());
                // Redis inserts fastest at the head of its skip list.
                for (member, score) in value.sorted_set().unwrap_or_default().iter().rev() {
                    self.text(member)?;
                    self.out.extend(score.to_le_bytes());
                }
                Ok(RdbType::SortedSet)
            }
        }
    }

    /// Writes a stream that has the groups of this one, and never had an entry. Their `entries_read` is lost.
    pub fn groups_only(&mut self, stream: StreamRef<'_>, clock: RdbClock) -> Result<RdbType, E> {
        // No nodes, and no entries.
        self.count(0);
        self.count(0);
        self.id(StreamId::MIN);
        self.groups(stream, clock, false)
    }

    /// Charges these bytes, and the framing since the last charge.
    fn reserve(&mut self, bytes: usize) -> Result<(), E> {
        let total = self.out.len() + bytes;
        (self.charge)(total - std::mem::replace(&mut self.charged_bytes, total))?;
        // With room for a length and the footer, a long string is not moved again.
        self.out.reserve(bytes + 32);
        Ok(())
    }

    fn count(&mut self, count: usize) {
        put_number(&mut self.out, count as u64);
    }

    fn text(&mut self, text: &[u8]) -> Result<(), E> {
        self.reserve(text.len()).map(|()| put_string(&mut self.out, text))
    }

    fn texts<'t>(&mut self, mut texts: impl ExactSizeIterator<Item = &'t [u8]>) -> Result<(), E> {
        self.count(texts.len());
        texts.try_for_each(|text| self.text(text))
    }

    fn id(&mut self, id: StreamId) {
        put_number(&mut self.out, id.ms);
        put_number(&mut self.out, id.seq);
    }

    fn fixed_id(&mut self, id: StreamId) -> Result<(), E> {
        self.reserve(16).map(|()| self.out.extend(id.number().to_be_bytes()))
    }

    fn hash(&mut self, hash: HashRef<'_>, clock: RdbClock) -> Result<RdbType, E> {
        let live = hash.live_at(clock.log_time_ms);
        let after = |ttl_ms| clock.wall_ms.saturating_add(ttl_ms).min(FIELD_DEADLINE_MS_MAX);
        let first_ms =
            hash.collection().field_deadlines().and_then(|all| all.first_after(clock.log_time_ms));
        let layout = match (first_ms, self.dialect) {
            (None, _) | (_, RdbDialect::Portable) => RdbType::Hash,
            (_, RdbDialect::Redis) => RdbType::HashWithDeadlines,
            (_, RdbDialect::Valkey) => RdbType::ValkeyHashWithDeadlines,
        };
        let earliest_ms = first_ms
            .filter(|_| layout == RdbType::HashWithDeadlines)
            .map(|ms| after(ms - clock.log_time_ms));
        self.out.extend(earliest_ms.into_iter().flat_map(u64::to_le_bytes));
        self.count(live.len());
        for (field, value) in live.iter() {
            if let Some(earliest_ms) = earliest_ms {
                let later_ms = live.ttl_ms(field).map(|ms| after(ms).saturating_sub(earliest_ms));
                put_number(&mut self.out, later_ms.map_or(0, |ms| ms + 1));
            }
            self.text(field)?;
            self.text(value)?;
            if layout == RdbType::ValkeyHashWithDeadlines {
                // -1 stands for no deadline.
                self.out.extend(live.ttl_ms(field).map_or(u64::MAX, after).to_le_bytes());
            }
        }
        Ok(layout)
    }

    fn stream(&mut self, stream: StreamRef<'_>, clock: RdbClock) -> Result<RdbType, E> {
        self.nodes(stream)?;
        let (meta, first) = (stream.meta(), stream.at(0).map_or(StreamId::MIN, |(id, _)| id));
        let has_counters = meta.entries_added != stream.len() as u64
            || meta.max_deleted_id != StreamId::MIN
            || stream.groups().any(|group| {
                group.position.entries_read
                    != implied_entries_read(group.position.last_id, first, meta)
            });
        self.count(stream.len());
        self.id(meta.last_id);
        if has_counters {
            self.id(first);
            self.id(meta.max_deleted_id);
            put_number(&mut self.out, meta.entries_added);
        }
        self.groups(stream, clock, has_counters)
    }

    fn groups(
        &mut self,
        stream: StreamRef<'_>,
        clock: RdbClock,
        has_counters: bool,
    ) -> Result<RdbType, E> {
        let now_ms = stream.collection().side().value_time_ms(clock.log_time_ms);
        self.count(stream.groups().len());
        for group in stream.groups() {
            self.text(group.name)?;
            self.id(group.position.last_id);
            if has_counters {
                put_number(&mut self.out, group.position.entries_read.unwrap_or(u64::MAX));
            }
            self.consumers(group, |ms| ms.saturating_add(clock.wall_ms).saturating_sub(now_ms))?;
        }
        Ok(if has_counters { RdbType::StreamWithCounters } else { RdbType::Stream })
    }

    fn nodes(&mut self, stream: StreamRef<'_>) -> Result<(), E> {
        // A number of full width, which is filled in at the end.
        put_number(&mut self.out, u32::MAX.into());
        let (count_end, mut nodes) = (self.out.len(), 0_u32);
        let integer = |number: usize| PackedItem::Integer(number as i64);
        let mut entries = stream.iter().peekable();
        while let Some((base, pairs)) = entries.peek().cloned() {
            let names = pairs.step_by(2);
            let mut items = vec![integer(0), integer(0), integer(names.len())];
            items.extend(names.clone().map(PackedItem::Text).chain([integer(0)]));
            let (mut live, mut bytes) = (0, 0);
            while let Some((id, pairs)) =
                entries.next_if(|_| live < NODE_ENTRIES && bytes < NODE_BYTES)
            {
                let (start, has_node_fields) =
                    (items.len(), pairs.clone().step_by(2).eq(names.clone()));
                let flags = if has_node_fields { ENTRY_HAS_NODE_FIELDS } else { 0 };
                let [ms, seq] =
                    [id.ms - base.ms, id.seq.wrapping_sub(base.seq)].map(u64::cast_signed);
                items.extend([flags, ms, seq].map(PackedItem::Integer));
                bytes += pairs.clone().map(<[u8]>::len).sum::<usize>();
                if has_node_fields {
                    items.extend(pairs.skip(1).step_by(2).map(PackedItem::Text));
                } else {
                    items.push(integer(pairs.len() / 2));
                    items.extend(pairs.map(PackedItem::Text));
                }
                items.push(integer(items.len() - start));
                live += 1;
            }
            items[0] = integer(live);
            self.has_ambiguous_size |= items.iter().any(PackedItem::has_ambiguous_size);
            self.text(&base.number().to_be_bytes())?;
            self.text(&to_listpack(&items))?;
            nodes += 1;
        }
        self.out[count_end - 4..count_end].copy_from_slice(&nodes.to_be_bytes());
        Ok(())
    }

    fn consumers(&mut self, group: GroupRef<'_>, wall_ms: impl Fn(u64) -> u64) -> Result<(), E> {
        self.count(group.pending(StreamId::ALL).len());
        for entry in group.pending(StreamId::ALL) {
            self.fixed_id(entry.id)?;
            self.out.extend(wall_ms(entry.idle_since_ms()).to_le_bytes());
            put_number(&mut self.out, entry.deliveries);
        }
        // These layouts need an owner for each entry, so the consumer with the empty name takes the released ones.
        let released = group.pending_of(ConsumerId::NOBODY, StreamId::ALL);
        let times = ConsumerTimes::default();
        let nobody = (released.len() > 0 && group.consumer(b"").is_none()).then_some(ConsumerRef {
            name: b"",
            id: ConsumerId::NOBODY,
            times,
        });
        self.count(usize::from(nobody.is_some()) + group.consumers().len());
        for consumer in nobody.into_iter().chain(group.consumers()) {
            self.text(consumer.name)?;
            self.out.extend(wall_ms(consumer.times.seen_ms).to_le_bytes());
            let owned = group.pending_of(consumer.id, StreamId::ALL);
            let adopts = consumer.name.is_empty() && nobody.is_none();
            let adopted = released.clone().take(if adopts { usize::MAX } else { 0 });
            self.count(owned.len() + adopted.len());
            owned.chain(adopted).try_for_each(|id| self.fixed_id(id))?;
        }
        Ok(())
    }
}
