//! Splits a stream into parts.
//!
//! Entries come in nodes, each an id and a listpack. The listpack starts with the counts of live and deleted entries, the
//! node's field names, and 0. An entry is its flags, its distance from the node's id, its values or its own pairs, and
//! its number of items.

use std::borrow::Cow;

use super::error::{Error, intact, within};
use super::packed_list::{PackedList, listpack};
use super::parts::{
    ENTRY_DELETED, ENTRY_HAS_NODE_FIELDS, PartReader, RdbDelivery, ValuePart, implied_entries_read,
};
use super::value_type::RdbType;
use crate::collection::{ConsumerTimes, GroupPosition, StreamId, StreamMeta};

/// Memory for one field name or value while its entry is read, besides its bytes.
const ITEM_BYTES: usize = 64;
/// Replies show counters as signed numbers.
const COUNTER_MAX: u64 = i64::MAX.cast_unsigned();

/// The live entries so far.
#[derive(Default)]
struct SeenEntries {
    count: u64,
    first: Option<StreamId>,
}

fn id_of(bytes: [u8; 16]) -> StreamId {
    StreamId::from_number(u128::from_be_bytes(bytes))
}

impl PartReader<'_, '_> {
    pub fn stream(&mut self, layout: RdbType) -> Result<(), Error> {
        let has_counters = layout >= RdbType::StreamWithCounters;
        let mut seen = SeenEntries::default();
        self.repeat(|this| this.node(&mut seen))?;
        intact(self.input.number()? == seen.count)?;
        let mut meta = StreamMeta {
            last_id: self.id()?,
            entries_added: seen.count,
            max_deleted_id: StreamId::MIN,
        };
        if has_counters {
            let _first = self.id()?;
            (meta.max_deleted_id, meta.entries_added) =
                (self.id()?, self.input.number()?.min(COUNTER_MAX));
            intact(meta.entries_added >= seen.count)?;
        }
        self.emit(ValuePart::Meta(meta))?;
        self.repeat(|this| {
            let (name, last_id) = (this.string()?, this.id()?);
            let entries_read = match has_counters {
                true => Some(this.input.number()?).filter(|count| *count <= COUNTER_MAX),
                false => implied_entries_read(last_id, seen.first.unwrap_or_default(), meta),
            };
            this.emit(ValuePart::Group(&name, GroupPosition { last_id, entries_read }))?;
            this.consumers(layout)
        })?;
        if layout >= RdbType::StreamWithProducers {
            let _settings = (self.input.number()?, self.input.number()?);
            if self.input.number()? > 0 {
                return Err(Error::Unsupported("a stream with idempotent producers"));
            }
            let _statistics = (self.input.number()?, self.input.number()?);
        }
        Ok(())
    }

    fn id(&mut self) -> Result<StreamId, Error> {
        Ok(StreamId { ms: self.input.number()?, seq: self.input.number()? })
    }

    fn node(&mut self, seen: &mut SeenEntries) -> Result<(), Error> {
        let base = id_of(self.string()?[..].try_into().map_err(|_| Error::Damaged)?);
        let bytes = self.string()?;
        let mut items = listpack(&bytes)?;
        let (live, deleted) = (items.integer::<u64>()?, items.integer::<u64>()?);
        let names = self.texts(items.integer()?, &mut items)?;
        intact(items.integer::<u8>()? == 0)?;
        let before = seen.count;
        for _ in 0..live + deleted {
            let flags: i64 = items.integer()?;
            let ms = base.ms.wrapping_add_signed(items.integer()?);
            let id = StreamId { ms, seq: base.seq.wrapping_add_signed(items.integer()?) };
            let has_node_fields = flags & ENTRY_HAS_NODE_FIELDS != 0;
            let count = if has_node_fields {
                names.len()
            } else {
                items.integer::<usize>()?.saturating_mul(2)
            };
            let own = self.texts(count, &mut items)?;
            let _items_of_entry = items.item()?;
            if flags & ENTRY_DELETED != 0 {
                continue;
            }
            let pairs: Vec<&[u8]> = match has_node_fields {
                true => names
                    .iter()
                    .zip(&own)
                    .flat_map(|(name, value)| [&name[..], &value[..]])
                    .collect(),
                false => own.iter().map(|text| &text[..]).collect(),
            };
            self.emit(ValuePart::Entry(id, &pairs))?;
            seen.count += 1;
            seen.first.get_or_insert(id);
        }
        intact(!items.has_more() && seen.count - before == live)
    }

    fn texts<'p>(
        &self,
        count: usize,
        items: &mut PackedList<'p>,
    ) -> Result<Vec<Cow<'p, [u8]>>, Error> {
        within(count, self.string_bytes_max / ITEM_BYTES)?;
        (0..count).map(|_| items.text()).collect()
    }

    /// Reads a group's pending entries, and the consumers that own them.
    fn consumers(&mut self, layout: RdbType) -> Result<(), Error> {
        let mut pending = Vec::new();
        self.repeat(|this| {
            let (id, delivered_ms) = (id_of(this.input.array()?), this.time_ms()?.unwrap_or(0));
            let deliveries = this.input.number()?.min(COUNTER_MAX);
            pending.push(RdbDelivery { id, delivered_ms, deliveries });
            Ok(())
        })?;
        intact(pending.is_sorted_by(|a, b| a.id < b.id))?;
        let mut is_owned = vec![false; pending.len()];
        let mut read_owned = |this: &mut Self| {
            let id = id_of(this.input.array()?);
            let at =
                pending.binary_search_by_key(&id, |entry| entry.id).map_err(|_| Error::Damaged)?;
            intact(!std::mem::replace(&mut is_owned[at], true))?;
            this.emit(ValuePart::Pending(pending[at]))
        };
        self.repeat(|this| {
            let (name, seen_ms) = (this.string()?, this.time_ms()?.unwrap_or(0));
            let active_ms = if layout >= RdbType::StreamWithActiveTimes {
                this.time_ms()?
            } else {
                Some(seen_ms)
            };
            this.emit(ValuePart::Consumer(&name, Some(ConsumerTimes { seen_ms, active_ms })))?;
            this.repeat(&mut read_owned)
        })?;
        let released =
            if layout >= RdbType::StreamWithReleased { self.input.number()? } else { 0 };
        if released > 0 {
            // After `XNACK` an entry has no owner, and `XPENDING` of Redis shows an empty name.
            self.emit(ValuePart::Consumer(b"", None))?;
            (0..released).try_for_each(|_| read_owned(self))?;
        }
        intact(!is_owned.contains(&false))
    }
}
