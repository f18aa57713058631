//! Idempotent producers: `XADD` with `IDMP` or `IDMPAUTO` adds a repeated message once. `XCFGSET` says for how long.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::access::{change, existing_stream, now_ms};
use super::arguments::check_name;
use crate::collection::{
    ProducerSettings, RememberedMessage, SIDE_TREE_BYTES, StreamId, StreamMut, StreamRef,
};
use crate::redis::call::{Db, View};
use crate::redis::cause::Cause;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::row::Row;
use crate::redis::row::access::UPDATE;
use crate::types::CallEffect::Adds;
use crate::types::limits::WORK_SCAN_BYTES;
use crate::types::{Level, RespValue};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("xcfgset", -2, 526, Level::FIVE, configure).flags(&["write", "fast"]).key(&[UPDATE])
        .about("stream", "Set how long, and how many, messages of idempotent producers are remembered")
        .effect(Adds).cause(Cause::GROUP_PROGRESS).makes_length(|_| FIXED_BYTES as u64)
        .note("`DUMP` and an export leave out these settings and the remembered messages. The removal of expired \
            messages invalidates the tracked reads of the stream."),
];

/// Three records of a message, and the settings.
pub(super) const RECORDS: usize = 4;
/// The bytes of these records without names, and of a new side tree.
const FIXED_BYTES: usize = 160 + SIDE_TREE_BYTES as usize;
/// An `XADD` forgets at most so many expired messages, which is more than it adds.
const FORGOTTEN_MAX: usize = 4;
const DURATION_S_MAX: u64 = 86_400;
const MESSAGES_MAX: u64 = 10_000;

/// `IDMP producer name`, or `IDMPAUTO producer`.
#[derive(Clone, Copy)]
pub(super) struct Idempotence<'a> {
    producer: &'a [u8],
    name: Option<&'a [u8]>,
}

impl<'a> Idempotence<'a> {
    pub(super) fn new(producer: &'a [u8], name: Option<&'a [u8]>) -> Result<Self, RespValue> {
        let empty = |option, what| {
            Err(RespValue::error(format!(
                "ERR syntax error, {option} requires a non-empty {what} ID"
            )))
        };
        match (producer, name) {
            ([], None) => empty("IDMPAUTO", "producer"),
            ([], Some(_)) => empty("IDMP", "producer"),
            (_, Some([])) => empty("IDMP", "idempotent"),
            _ => {
                check_name("producer", producer)?;
                check_name("message", name.unwrap_or_default())?;
                Ok(Idempotence { producer, name })
            }
        }
    }

    /// Upper bound of the bytes that remembering the message takes.
    pub(super) fn bytes(self) -> usize {
        FIXED_BYTES + 3 * self.producer.len() + 2 * self.name.map_or(size_of::<u128>(), <[u8]>::len)
    }
}

/// A digest of the pairs, in any order.
fn name_of(fields: &[Bytes]) -> [u8; 16] {
    let pairs = fields
        .as_chunks::<2>()
        .0
        .iter()
        .map(|pair| xxh3_128_with_seed(&pair[1], xxh3_64(&pair[0])));
    pairs.fold(0, u128::wrapping_add).to_le_bytes()
}

fn is_live(message: RememberedMessage<'_>, settings: ProducerSettings, now_ms: u64) -> bool {
    now_ms <= message.live_until_ms(settings)
}

/// What one `XADD` changes about the remembered messages.
pub(super) struct ProducedMessage<'a> {
    producer: &'a [u8],
    name: Cow<'a, [u8]>,
    settings: ProducerSettings,
    now_ms: u64,
    /// The entry that an earlier `XADD` of this message has added.
    pub(super) original: Option<StreamId>,
    forgotten: Vec<StreamId>,
}

impl<'a> ProducedMessage<'a> {
    pub(super) fn new(
        view: &dyn View,
        stream: StreamRef<'_>,
        Idempotence { producer, name }: Idempotence<'a>,
        fields: &[Bytes],
    ) -> Result<Self, RespValue> {
        view.charge_lookups(RECORDS * (2 + FORGOTTEN_MAX), 0)?;
        let name = name.map_or_else(|| name_of(fields).to_vec().into(), Cow::Borrowed);
        let (settings, now_ms) =
            (stream.producer_settings().unwrap_or_default(), now_ms(view, stream));
        let earlier = stream.remembered_message(producer, &name);
        let original = earlier.filter(|it| is_live(*it, settings, now_ms)).map(|it| it.id);
        let oldest = stream.remembered_messages().take(FORGOTTEN_MAX);
        let expired = oldest.filter(|it| !is_live(*it, settings, now_ms)).map(|it| it.id);
        let replaced = earlier
            .map(|it| it.id)
            .or_else(|| stream.oldest_of_full_producer(producer, settings.messages_max));
        let forgotten = expired.chain(replaced).collect();
        Ok(ProducedMessage { producer, name, settings, now_ms, original, forgotten })
    }

    pub(super) fn count_duplicate(&self, db: &mut dyn Db, key: &[u8]) -> Result<(), RespValue> {
        let duplicates = self.settings.duplicates.saturating_add(1);
        db.set_cause(Cause::GROUP_PROGRESS);
        change(db, key, &mut |stream| {
            stream.set_producer_settings(ProducerSettings { duplicates, ..self.settings });
            true
        })
    }

    pub(super) fn remember(&self, stream: &mut StreamMut<'_>, id: StreamId) {
        // After `XSETID`, an id can come again.
        self.forgotten.iter().chain([&id]).for_each(|id| stream.forget_message(*id));
        let message = RememberedMessage { id, producer: self.producer, added_ms: self.now_ms };
        stream.remember_message(message, &self.name);
        let added = self.settings.added.saturating_add(1);
        stream.set_producer_settings(ProducerSettings { added, ..self.settings });
    }
}

/// The producers that have live messages, and those messages.
fn count_live(
    view: &dyn View,
    stream: StreamRef<'_>,
    settings: ProducerSettings,
) -> Result<(usize, usize), RespValue> {
    let now_ms = now_ms(view, stream);
    if !view.shard_level().has_stream_searches() {
        let messages = stream.remembered_messages();
        view.charge_lookups(messages.len(), 0)?;
        view.charge_scratch(messages.len() * size_of::<u128>())?;
        let live = messages.filter(|message| is_live(*message, settings, now_ms));
        return Ok((BTreeSet::from_iter(live.clone().map(|it| it.producer)).len(), live.count()));
    }
    let (live, mut producers) = (stream.live_messages(now_ms), 0);
    let Some(oldest) = live.clone().next() else { return Ok((0, 0)) };
    for newest in stream.newest_of_producers() {
        view.charge_lookups(1, 0)?;
        producers += usize::from(newest >= oldest.id);
    }
    Ok((producers, live.len()))
}

/// The fields of `XINFO STREAM`. A stream without such producers has none, because older clients refuse unknown fields.
pub(super) fn producer_fields(
    view: &dyn View,
    stream: StreamRef<'_>,
) -> Result<Vec<(&'static str, u64)>, RespValue> {
    let Some(settings) = stream.producer_settings() else { return Ok(Vec::new()) };
    let (producers, messages) = count_live(view, stream, settings)?;
    Ok(vec![
        ("idmp-duration", settings.duration_s),
        ("idmp-maxsize", settings.messages_max),
        ("pids-tracked", producers as u64),
        ("iids-tracked", messages as u64),
        ("iids-added", settings.added),
        ("iids-duplicates", settings.duplicates),
    ])
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`. A change forgets all messages.
fn configure(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let stream = existing_stream(db, &keys[0])?;
    let (mut duration_s, mut messages_max) = (None, None);
    for option in args.chunks(2) {
        let (slot, name, max, unit) = match option {
            [name, _] if is(name, "idmp-duration") => {
                (&mut duration_s, "IDMP-DURATION", DURATION_S_MAX, "seconds")
            }
            [name, _] if is(name, "idmp-maxsize") => {
                (&mut messages_max, "IDMP-MAXSIZE", MESSAGES_MAX, "entries")
            }
            _ => return Err(syntax_error()),
        };
        if slot.is_some() {
            return Err(RespValue::error(format!("ERR {name} specified multiple times")));
        }
        *slot = u64::try_from(parse_i64(&option[1])?).ok().filter(|it| (1..=max).contains(it));
        if slot.is_none() {
            return Err(RespValue::error(format!("ERR {name} must be between 1 and {max} {unit}")));
        }
    }
    if args.is_empty() {
        return Err(RespValue::error("ERR At least one parameter must be specified"));
    }
    let old = stream.producer_settings().unwrap_or_default();
    let new = ProducerSettings {
        duration_s: duration_s.unwrap_or(old.duration_s),
        messages_max: messages_max.unwrap_or(old.messages_max),
        ..old
    };
    if stream.producer_settings().is_none() {
        db.check_growth(&keys[0], 1, FIXED_BYTES)?;
    }
    if new != old || !db.shard_level().has_stream_searches() {
        db.charge_trim(RECORDS * stream.remembered_messages().len() * WORK_SCAN_BYTES)?;
    }
    change(db, &keys[0], &mut |stream| {
        if new != old {
            stream.forget_all_messages();
        }
        stream.set_producer_settings(new);
        false
    })?;
    Ok(RespValue::OK)
}
