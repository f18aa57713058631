//! Measures an encoded value, and builds it. A few compressed bytes can stand for many, so measuring comes first (INV-8).

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::error::{Error, intact, within};
use super::footer::unseal;
use super::modules::{ModuleId, ModuleReader};
use super::parts::{FIELD_DEADLINE_MS_MAX, PartReader, RdbClock, RdbDelivery, ValuePart};
use super::primitives::RdbReader;
use super::value_type::RdbType;
use crate::bloom;
use crate::collection::{
    Collection, ConsumerId, ConsumerTimes, ElementBatch, Large, PendingEntry, SIDE_TREE_BYTES,
    StreamGroupId, StreamId,
};
use crate::testing::probe::{Probe, reached};
use crate::types::{CollectionType, RequestLimits};

/// A value may have this many times the bytes of the longest string, and one element for so many bytes of that string.
const EXPANSION_MAX: usize = 4;
/// Bounds the ids and times in one element of a side tree.
const IDS_BYTES: usize = 40;
/// A stream entry's id and count.
const ENTRY_HEADER_BYTES: usize = 21;
/// `ParsedPayload` keeps the parts of a collection up to this size, before any limit of the shard is checked.
const KEPT_ELEMENTS_MAX: usize = 4096;
const KEPT_BYTES_MAX: usize = 256 * 1024;

#[derive(Debug)]
pub enum LoadedValue<'a> {
    String(Cow<'a, [u8]>),
    /// A hash is empty if all its fields have expired.
    Collection(Collection),
}

#[derive(Clone, Copy, Default, Debug)]
pub struct ValueSize {
    /// Stored elements, with those of deadlines and consumer groups.
    pub elements: usize,
    /// Upper bound of their bytes; the length of a string, of a document's text, or of a filter's bits.
    pub bytes: usize,
    /// Decompressed to read it.
    pub inflated_bytes: usize,
    /// Loading it reads the clock.
    pub has_times: bool,
}

impl ValueSize {
    /// Upper bound of the size that counts against a shard's limit.
    pub fn logical_bytes(self, layout: RdbType) -> u64 {
        let sized_as = match layout.collection_type() {
            None => return self.bytes as u64,
            // `bytes` has the framing of entries already.
            Some(CollectionType::Stream) => CollectionType::Hash,
            Some(CollectionType::Bloom) => {
                return bloom::logical_bytes_max(self.bytes as u64, self.elements);
            }
            Some(of @ CollectionType::Json) => {
                let most = raftcache_json::footprint_max(self.bytes);
                return Large::empty(of, 0).view().bytes_after_max(most.records, most.bytes);
            }
            Some(other) => other,
        };
        Large::empty(sized_as, 0).view().bytes_after_max(self.elements, self.bytes)
            + SIDE_TREE_BYTES
    }

    /// Returns the length of the part's longest string.
    fn add(&mut self, part: &ValuePart<'_>) -> usize {
        let mut longest = 0;
        let mut length = |text: &[u8]| {
            longest = longest.max(text.len());
            text.len()
        };
        let (elements, bytes) = match *part {
            ValuePart::Element(text) | ValuePart::Scored(text, _) => (1, length(text)),
            ValuePart::Field(field, value, None) => (1, length(field) + length(value)),
            ValuePart::Field(field, value, Some(_)) => {
                (3, 3 * length(field) + length(value) + IDS_BYTES)
            }
            ValuePart::Entry(_, texts) => {
                (1, ENTRY_HEADER_BYTES + texts.iter().map(|text| length(text) + 5).sum::<usize>())
            }
            ValuePart::Meta(_) => (0, 0),
            ValuePart::Group(name, _) | ValuePart::Consumer(name, _) => {
                (3, 2 * length(name) + 3 * IDS_BYTES)
            }
            ValuePart::Pending(_) => (2, 2 * IDS_BYTES),
        };
        self.has_times |= matches!(part, ValuePart::Field(.., Some(_)) | ValuePart::Consumer(..));
        self.elements += elements;
        self.bytes += bytes;
        longest
    }
}

/// Untrusted bytes that start with a value.
#[derive(Clone, Copy, Debug)]
pub struct EncodedValue<'a> {
    pub layout: RdbType,
    pub bytes: &'a [u8],
    /// The longest string or element. The limits on the whole value follow from it.
    pub value_bytes_max: usize,
}

impl<'a> EncodedValue<'a> {
    /// The value of a payload of `DUMP`. It is measured into `size`.
    ///
    /// # Errors
    /// Fails as `measure` does, or with `Footer`.
    pub fn of_payload(
        payload: &'a [u8],
        value_bytes_max: usize,
        size: &mut ValueSize,
    ) -> Result<Self, Error> {
        let value = Self::unmeasured(payload, value_bytes_max)?;
        intact(value.measure(size)?.is_empty()).map(|()| value)
    }

    /// The value of a payload of `DUMP`, of which only the footer and the type are checked.
    ///
    /// # Errors
    /// Fails as `RdbType::new` does, or with `Footer`.
    pub fn unmeasured(payload: &'a [u8], value_bytes_max: usize) -> Result<Self, Error> {
        let (body, version) = unseal(payload)?;
        let (&type_byte, bytes) = body.split_first().ok_or(Error::Damaged)?;
        let layout = match ModuleId::of_value(type_byte, bytes).and_then(ModuleId::layout) {
            Some(layout) => layout,
            None => RdbType::new(type_byte, version)?,
        };
        Ok(EncodedValue { layout, bytes, value_bytes_max })
    }

    /// A low limit on strings does not limit collections.
    fn scale_bytes(self) -> usize {
        self.value_bytes_max.max(RequestLimits::DEFAULT.value_bytes)
    }

    fn reader<'s>(
        self,
        sink: &'s mut dyn FnMut(ValuePart<'_>) -> Result<(), Error>,
    ) -> PartReader<'a, 's> {
        let input = RdbReader::new(self.bytes, self.scale_bytes() * EXPANSION_MAX);
        PartReader { input, string_bytes_max: self.scale_bytes(), sink }
    }

    fn module_reader(self) -> ModuleReader<'a> {
        let bytes_max = self.scale_bytes() * EXPANSION_MAX;
        ModuleReader {
            input: RdbReader::new(self.bytes, bytes_max),
            string_bytes_max: self.scale_bytes(),
            bytes: 0,
            bytes_max,
            elements: 0,
            elements_max: self.scale_bytes() / EXPANSION_MAX,
        }
    }

    /// Reads the value without keeping it, and returns the bytes behind it.
    ///
    /// # Errors
    /// `size` then counts the work so far.
    pub fn measure(self, size: &mut ValueSize) -> Result<&'a [u8], Error> {
        self.measure_parts(size, |_, _| {})
    }

    /// Measures the value into `size`, and returns the bytes behind it. `take` gets each part, with the size up to it.
    fn measure_parts(
        self,
        size: &mut ValueSize,
        mut take: impl FnMut(ValuePart<'_>, ValueSize),
    ) -> Result<&'a [u8], Error> {
        if self.layout.is_of_module() {
            let mut reader = self.module_reader();
            let result = reader.measure(self.layout);
            (size.elements, size.bytes) = (reader.elements, reader.bytes);
            size.inflated_bytes = reader.input.inflated_bytes;
            return result.map(|()| reader.input.rest);
        }
        let mut count = |part: ValuePart<'_>| {
            within(size.add(&part), self.value_bytes_max)?;
            within(size.bytes, self.scale_bytes() * EXPANSION_MAX)?;
            within(size.elements, self.scale_bytes() / EXPANSION_MAX)?;
            take(part, *size);
            Ok(())
        };
        let mut reader = self.reader(&mut count);
        let (result, input) = (reader.value(self.layout), reader.input);
        size.inflated_bytes = input.inflated_bytes;
        result?;
        intact(size.elements > 0 || self.layout.collection_type() == Some(CollectionType::Stream))?;
        Ok(input.rest)
    }

    /// Builds a value that has passed `measure`. `seed` is the cluster's.
    ///
    /// # Errors
    /// `Damaged` for duplicate members, fields and groups, and for entries out of order. `InvalidDocument`.
    pub fn load(self, seed: u64, clock: RdbClock) -> Result<LoadedValue<'a>, Error> {
        let Some(of) = self.layout.collection_type() else {
            return RdbReader::new(self.bytes, self.value_bytes_max)
                .string()
                .map(LoadedValue::String);
        };
        if self.layout.is_of_module() {
            return self.module_reader().load(self.layout, seed).map(LoadedValue::Collection);
        }
        let mut builder = ValueBuilder::new(of, seed, clock);
        self.reader(&mut |part| intact(builder.add(part) == Some(true))).value(self.layout)?;
        builder.finish().map(LoadedValue::Collection).ok_or(Error::Damaged)
    }
}

/// A measured payload. A string, or a short collection without times, is kept from that pass and is not read again.
pub struct ParsedPayload<'a> {
    pub encoded: EncodedValue<'a>,
    seed: u64,
    string: Option<Cow<'a, [u8]>>,
    builder: Option<ValueBuilder>,
    prebuilt: Option<&'a PrebuiltPayload>,
}

impl<'a> ParsedPayload<'a> {
    /// # Errors
    /// Fails as `EncodedValue::of_payload` does.
    pub fn new(
        payload: &'a [u8],
        value_bytes_max: usize,
        seed: u64,
        size: &mut ValueSize,
    ) -> Result<Self, Error> {
        let encoded = EncodedValue::unmeasured(payload, value_bytes_max)?;
        let Some(of) = encoded.layout.collection_type() else {
            let mut input = RdbReader::new(encoded.bytes, encoded.scale_bytes());
            let string = input.string();
            size.inflated_bytes = input.inflated_bytes;
            let string = string?;
            within(size.add(&ValuePart::Element(&string)), value_bytes_max)?;
            intact(input.is_empty())?;
            return Ok(ParsedPayload {
                encoded,
                seed,
                string: Some(string),
                builder: None,
                prebuilt: None,
            });
        };
        let mut builder = (!encoded.layout.is_of_module())
            .then(|| ValueBuilder::new(of, seed, RdbClock { log_time_ms: 0, wall_ms: 0 }));
        let rest = encoded.measure_parts(size, |part, size| {
            let is_kept = !size.has_times
                && size.elements <= KEPT_ELEMENTS_MAX
                && size.bytes <= KEPT_BYTES_MAX;
            // `load` reports a part that is refused.
            builder.take_if(|builder| !is_kept || builder.add(part) != Some(true));
        })?;
        intact(rest.is_empty())?;
        Ok(ParsedPayload { encoded, seed, string: None, builder, prebuilt: None })
    }

    /// # Errors
    /// Fails as `EncodedValue::load` does.
    pub fn load(self, clock: RdbClock) -> Result<LoadedValue<'a>, Error> {
        if let Some(prebuilt) = self.prebuilt.filter(|prebuilt| prebuilt.holds_at(clock)) {
            reached(Probe::PrebuiltUsed);
            return Ok(LoadedValue::Collection(prebuilt.value.clone()));
        }
        match (self.string, self.builder) {
            (Some(string), _) => Ok(LoadedValue::String(string)),
            (_, Some(builder)) => {
                builder.finish().map(LoadedValue::Collection).ok_or(Error::Damaged)
            }
            (None, None) => self.encoded.load(self.seed, clock),
        }
    }
}

/// A collection that was built from its payload before the log entry that stores it.
#[derive(Debug)]
pub struct PrebuiltPayload {
    payload: Bytes,
    layout: RdbType,
    /// The payload without its type and footer.
    body: Bytes,
    value_bytes_max: usize,
    seed: u64,
    size: ValueSize,
    clock: RdbClock,
    /// At these wall times, a clock with the same offset loads the same value.
    valid_ms: RangeInclusive<u64>,
    value: Collection,
}

/// The last wall time at which a part loads as it does at `wall_ms`.
fn loads_alike_until_ms(part: &ValuePart<'_>, wall_ms: u64) -> u64 {
    let latest_ms = match *part {
        ValuePart::Field(.., Some(deadline_ms)) if deadline_ms > wall_ms => return deadline_ms - 1,
        ValuePart::Consumer(_, None) => return wall_ms,
        ValuePart::Consumer(_, Some(times)) => times.seen_ms.max(times.active_ms.unwrap_or(0)),
        ValuePart::Pending(RdbDelivery { delivered_ms, .. }) => delivered_ms,
        _ => 0,
    };
    // `ValueBuilder::value_time_ms` may saturate for a later time, and then depends on more than the offset.
    if latest_ms > FIELD_DEADLINE_MS_MAX { wall_ms } else { u64::MAX }
}

impl PrebuiltPayload {
    /// `None` for a string, and for a payload that is refused or exceeds `logical_bytes_max`.
    pub fn new(
        payload: Bytes,
        (value_bytes_max, logical_bytes_max): (usize, u64),
        seed: u64,
        clock: Option<RdbClock>,
    ) -> Option<Self> {
        let encoded = EncodedValue::unmeasured(&payload, value_bytes_max).ok()?;
        encoded.layout.collection_type()?;
        let clock = clock.unwrap_or(RdbClock { log_time_ms: 0, wall_ms: 0 });
        let (mut size, mut until_ms) = (ValueSize::default(), u64::MAX);
        let rest = encoded.measure_parts(&mut size, |part, _| {
            until_ms = until_ms.min(loads_alike_until_ms(&part, clock.wall_ms));
        });
        if !rest.ok()?.is_empty() || size.logical_bytes(encoded.layout) > logical_bytes_max {
            return None;
        }
        let LoadedValue::Collection(value) = encoded.load(seed, clock).ok()? else { return None };
        let valid_ms = clock.wall_ms..=until_ms;
        let (layout, body) = (encoded.layout, payload.slice_ref(encoded.bytes));
        Some(PrebuiltPayload {
            payload,
            layout,
            body,
            value_bytes_max,
            seed,
            size,
            clock,
            valid_ms,
            value,
        })
    }

    /// Compares the bytes, because a client could choose two payloads with one hash (INV-3).
    pub fn is_of(&self, payload: &[u8], value_bytes_max: usize, seed: u64) -> bool {
        (self.value_bytes_max, self.seed) == (value_bytes_max, seed) && self.payload == payload
    }

    /// What `ParsedPayload::new` gives for the payload, without reading its elements.
    pub fn parsed(&self, size: &mut ValueSize) -> ParsedPayload<'_> {
        *size = self.size;
        let encoded = EncodedValue {
            layout: self.layout,
            bytes: &self.body,
            value_bytes_max: self.value_bytes_max,
        };
        ParsedPayload {
            encoded,
            seed: self.seed,
            string: None,
            builder: None,
            prebuilt: Some(self),
        }
    }

    fn holds_at(&self, clock: RdbClock) -> bool {
        let offset_ms = |of: RdbClock| of.wall_ms.wrapping_sub(of.log_time_ms);
        !self.size.has_times
            || (offset_ms(clock) == offset_ms(self.clock) && self.valid_ms.contains(&clock.wall_ms))
    }
}

struct ValueBuilder {
    value: Collection,
    /// `None` once `value` has them.
    elements: Option<ElementBatch>,
    side: ElementBatch,
    clock: RdbClock,
    last_entry: StreamId,
    group: Option<StreamGroupId>,
    consumer: Option<ConsumerId>,
}

impl ValueBuilder {
    fn new(of: CollectionType, seed: u64, clock: RdbClock) -> Self {
        let (value, elements) = (Collection::new(of, seed), Some(ElementBatch::default()));
        let (side, last_entry) = Default::default();
        ValueBuilder { value, elements, side, clock, last_entry, group: None, consumer: None }
    }

    /// `None` for a duplicate.
    fn finish(mut self) -> Option<Collection> {
        self.value.extend_side(self.side)?;
        if let Some(elements) = self.elements {
            self.value.fill(elements)?;
        }
        Some(self.value)
    }

    fn value_time_ms(&self, wall_ms: u64) -> u64 {
        let now_ms = self.value.view().side().value_time_ms(self.clock.log_time_ms);
        now_ms.saturating_add(wall_ms).saturating_sub(self.clock.wall_ms)
    }

    /// `Some(true)` if the part belongs to the value, and agrees with the earlier ones.
    fn add(&mut self, part: ValuePart<'_>) -> Option<bool> {
        let value = &mut self.value;
        match part {
            ValuePart::Element(element) => self.elements.as_mut()?.push(element, &[]),
            ValuePart::Scored(_, score) if score.is_nan() => return None,
            ValuePart::Scored(member, score) => {
                self.elements.as_mut()?.push(member, &score.to_le_bytes())
            }
            ValuePart::Field(_, _, Some(deadline_ms)) if deadline_ms <= self.clock.wall_ms => {}
            ValuePart::Field(field, text, deadline_ms) => {
                self.elements.as_mut()?.push(field, text);
                if let Some(deadline_ms) = deadline_ms {
                    let time_ms = self.value_time_ms(deadline_ms.min(FIELD_DEADLINE_MS_MAX));
                    self.side.push_field_deadline(field, time_ms);
                }
            }
            ValuePart::Entry(id, texts) => {
                self.elements.as_mut()?.push_entry(id, texts)?;
                return Some(std::mem::replace(&mut self.last_entry, id) < id);
            }
            ValuePart::Meta(meta) => {
                value.fill(self.elements.take()?)?;
                return Some(value.stream_mut()?.set_meta(meta));
            }
            ValuePart::Group(name, position) => {
                let mut stream = value.stream_mut()?;
                let is_new = stream.view().group(name).is_none();
                self.group = Some(stream.put_group(name, position));
                return Some(is_new);
            }
            ValuePart::Consumer(name, times) => {
                let times =
                    times.unwrap_or(ConsumerTimes { seen_ms: self.clock.wall_ms, active_ms: None });
                let times = ConsumerTimes {
                    seen_ms: self.value_time_ms(times.seen_ms),
                    active_ms: times.active_ms.map(|ms| self.value_time_ms(ms)),
                };
                self.consumer =
                    Some(self.value.stream_mut()?.put_consumer(self.group?, name, times));
            }
            ValuePart::Pending(RdbDelivery { id, delivered_ms, deliveries }) => {
                let delivered_ms = self.value_time_ms(delivered_ms);
                let entry = PendingEntry { id, consumer: self.consumer?, delivered_ms, deliveries };
                self.side.push_pending(self.group?, entry);
            }
        }
        Some(true)
    }
}
