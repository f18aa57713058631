//! `XREADGROUP`, and the read that tells a blocked consumer when to run it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::access::{entry_reply, id_reply, no_key_or_group, now_ms, stream};
use super::arguments::{StreamRead, entry_id, min_idle_ms};
use super::claims::{idle_entries, take_idle, with_history};
use super::delivery::{AssignedEntry, GroupDelivery, RECORDS_EACH};
use super::lag::StreamCounts;
use crate::collection::{Collection, GroupRef, StreamId, StreamRef};
use crate::redis::blocking_command::BlockingCommand;
use crate::redis::call::key_calls::{RunOnKey, each_stream};
use crate::redis::call::{Db, View};
use crate::redis::cause::Cause;
use crate::redis::parse::is;
use crate::redis::plan::render::integer;
use crate::redis::pops::IfAbandoned::Cancel;
use crate::redis::row::Row;
use crate::redis::row::access::READ;
use crate::types::database::client_key;
use crate::types::waiting::GroupReader;
use crate::types::{Call, CallEffect, CallOrigin, Level, RespValue};

const READ_GROUP_ID: u16 = 510;
const READINESS_ID: u16 = 511;
/// A consumer that blocks again and again is marked as seen once in this time, so that it does not fill the log.
const SEEN_INTERVAL_MS: u64 = 1_000;
/// Up to this `COUNT`, the growth of a stream is estimated without a look at its group.
const SMALL_COUNT_MAX: usize = 128;

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("xreadgroup", -7, READ_GROUP_ID, Level::THREE, read).flags(&["write", "blocking", "movablekeys"])
        .stream_keys(&[READ]).keys_error(keys_error)
        .about("stream", "Take new entries for a consumer of a group, wait for them, or read its pending entries")
        .effect(CallEffect::Delivers).cause(Cause::GROUP_PROGRESS).if_abandoned(Cancel)
        .blocking(blocking_read).key_calls(read_each_stream).level_of_options(StreamRead::level)
        .note("See [consumer groups](../guide/job-queues.md#use-consumer-groups). With `CLAIM`, entries that were \
            delivered or released in one millisecond come in the order of their ids."),
];

/// Only nodes send this call: the table finds it by its id, but not by its name.
pub(in crate::redis) static READINESS_ROW: Row =
    Row::read("group readiness", -3, READINESS_ID, Level::THREE, readiness).key(&[READ]);

/// With the name of a group, counts its undelivered entries. With that of a consumer too, gives 1 if it was seen recently.
pub(in crate::redis) fn readiness_call(key: &Bytes, names: &[Bytes]) -> Call {
    Call {
        id: READINESS_ID,
        level: Level::THREE,
        keys: vec![key.clone()],
        args: names.to_vec(),
        length_max: 0,
        value_bytes_max: 0,
        new_ttl_ms: None,
        effect: CallEffect::Reads,
        origin: CallOrigin::Request,
    }
}

/// Gives 1 if `CLAIM` would take an entry.
pub(in crate::redis) fn idle_call(key: &Bytes, reader: &GroupReader, min_idle_ms: u64) -> Call {
    let args = [reader.group.clone(), reader.consumer.clone(), min_idle_ms.to_string().into()];
    Call { level: Level::REDIS_8_OPTIONS, ..readiness_call(key, &args) }
}

fn readiness(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let stream = stream(view, &keys[0])?.unwrap_or_default();
    let group = group_of(stream, &keys[0], &args[0])?;
    if let Some(limit) = args.get(2).filter(|_| view.call_level().has_redis_8_options()) {
        // This read is never logged.
        let idle = idle_entries(view, Level::MAX, (stream, group), (min_idle_ms(limit)?, 1))?;
        return Ok(integer(idle.len() as u64));
    }
    let Some(consumer) = args.get(1) else {
        return Ok(integer(stream.ranks_after(group.position.last_id).len() as u64));
    };
    let is_recent = group.consumer(consumer).is_some_and(|consumer| {
        now_ms(view, stream).saturating_sub(consumer.times.seen_ms) < SEEN_INTERVAL_MS
    });
    Ok(integer(u64::from(is_recent)))
}

fn group_of<'a>(
    stream: StreamRef<'a>,
    key: &[u8],
    name: &'a [u8],
) -> Result<GroupRef<'a>, RespValue> {
    stream.group(name).ok_or_else(|| no_key_or_group(key, name, " in XREADGROUP with GROUP option"))
}

/// The first pending entry to read again; `None` for new entries. As in Redis, the highest id means the same as `>`.
fn replay_start(arg: &[u8]) -> Result<Option<StreamId>, RespValue> {
    if is(arg, ">") {
        return Ok(None);
    }
    if let Some(id) = ["$", "+"].into_iter().find(|id| is(arg, id)) {
        return Err(RespValue::error(format!(
            "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
             by specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty \
             result set."
        )));
    }
    Ok(entry_id(arg)?.successor())
}

/// `XREADGROUP`, without the wait.
fn read(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let options = StreamRead::parse(args, true, db.call_level())?;
    let names = options.names()?.map(|name| &name[..]);
    let (mut found, mut deliveries) = (Vec::new(), Vec::with_capacity(keys.len()));
    // A key that is named again is planned on a copy with its earlier deliveries, beside the count of their new entries.
    let last_uses = BTreeMap::from_iter(keys.iter().zip(0usize..).skip(1));
    let mut copies = BTreeMap::<&Bytes, (Collection, usize)>::new();
    for (at, (key, id)) in keys.iter().zip(options.ids).enumerate() {
        let (stream, earlier) = match copies.get(key) {
            Some((copy, added)) => (copy.view().stream().unwrap_or_default(), *added),
            None => (stream(db, key)?.unwrap_or_default(), 0),
        };
        let source = (stream, group_of(stream, key, names[0])?);
        let mut delivery = GroupDelivery::new(db, source, names)?;
        let entries = match replay_start(id)? {
            Some(start) => replay(db, source, (names[1], start), options.count, &mut delivery)?,
            None => take_new(db, source, &options, &mut delivery)?,
        };
        if delivery.is_replay || !entries.is_empty() {
            found.push((db.bulk(client_key(key))?, RespValue::Array(entries)));
        }
        delivery.check(db, key, earlier)?;
        if last_uses.get(key).is_some_and(|last| *last > at) {
            let mut copy = stream.collection().to_collection(db.seed());
            delivery.apply(&mut copy.stream_mut().expect("it is a copy of a stream"));
            copies.insert(key, (copy, earlier + delivery.added));
        }
        deliveries.push(delivery);
    }
    keys.iter().zip(deliveries).try_for_each(|(key, delivery)| delivery.commit(db, key))?;
    Ok(if found.is_empty() { RespValue::NullArray } else { RespValue::NestedMap(found) })
}

fn take_new(
    view: &dyn View,
    (stream, group): (StreamRef<'_>, GroupRef<'_>),
    options: &StreamRead<'_>,
    delivery: &mut GroupDelivery<'_>,
) -> Result<Vec<RespValue>, RespValue> {
    let mut entries = match options.min_idle_ms {
        Some(min_ms) => take_idle(view, (stream, group), (min_ms, options.count), delivery)?,
        None => Vec::new(),
    };
    let (counts, claimed) = (StreamCounts::of(stream), entries.len());
    let undelivered = stream.range(stream.ranks_after(group.position.last_id));
    for (id, fields) in undelivered.take(options.count - claimed) {
        let entry = entry_reply(view, (id, fields))?;
        entries.push(match options.min_idle_ms {
            Some(_) => with_history(view, entry, 0, 0)?,
            None => entry,
        });
        delivery.position = Some(counts.advance(delivery.position.unwrap_or(group.position), id));
        if !options.skips_ack {
            delivery.assigned.push(AssignedEntry {
                id,
                delivered_ms: delivery.now_ms,
                deliveries: 1,
            });
        }
    }
    delivery.added = delivery.assigned.len() - claimed;
    Ok(entries)
}

/// Reads the consumer's pending entries again. One that was deleted stays pending, and has nil for its fields.
fn replay(
    view: &dyn View,
    (stream, group): (StreamRef<'_>, GroupRef<'_>),
    (consumer, start): (&[u8], StreamId),
    count: usize,
    delivery: &mut GroupDelivery<'_>,
) -> Result<Vec<RespValue>, RespValue> {
    delivery.is_replay = true;
    let Some(consumer) = group.consumer(consumer) else { return Ok(Vec::new()) };
    let mut entries = Vec::new();
    for id in group.pending_of(consumer.id, start..=StreamId::MAX).take(count) {
        view.charge_lookups(2, 0)?;
        entries.push(match stream.get(id).zip(group.pending_entry(id)) {
            Some((fields, pending)) => {
                let deliveries = pending.deliveries.saturating_add(1);
                delivery.assigned.push(AssignedEntry {
                    id,
                    delivered_ms: delivery.now_ms,
                    deliveries,
                });
                entry_reply(view, (id, fields))?
            }
            None => {
                view.charge_reply(3, StreamId::TEXT_BYTES_MAX)?;
                RespValue::Array(vec![id_reply(id), RespValue::NullArray])
            }
        });
    }
    Ok(entries)
}

/// An error takes back no earlier call, so every stream is checked before the first delivers.
fn read_each_stream(call: &Call, run: RunOnKey<'_>) -> Result<RespValue, RespValue> {
    let options = StreamRead::parse(&call.args, true, call.level)?;
    let [group, _] = options.names()?;
    for (key, id) in call.keys.iter().zip(options.ids) {
        run(readiness_call(key, std::slice::from_ref(group)))?;
        replay_start(id)?;
    }
    each_stream(call, run)
}

fn keys_error(_: &Row, command: &[Bytes]) -> RespValue {
    StreamRead::parse(&command[1..], true, Level::MAX).err().unwrap_or_else(|| {
        RespValue::error(
            "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified.",
        )
    })
}

/// A read of pending entries always has a reply, so it never waits.
fn blocking_read(call: Arc<Call>) -> Option<BlockingCommand> {
    let options = StreamRead::parse(&call.args, true, call.level).ok()?;
    let (timeout_ms, count, min_idle_ms) = (options.block?, options.count, options.min_idle_ms);
    let [group, consumer] = options.names().ok()?.map(Bytes::clone);
    let waits = options.ids.iter().all(|id| matches!(replay_start(id), Ok(None)));
    waits.then(|| {
        BlockingCommand::of_group(
            call,
            GroupReader { group, consumer, min_idle_ms },
            count,
            timeout_ms,
        )
    })
}

/// Upper bound of the logical bytes that a call with the effect `Delivers` adds to one of its streams.
pub fn delivery_growth(call: &Call, stream: StreamRef<'_>) -> u64 {
    let (entries, consumer) = match call.id {
        READ_GROUP_ID => {
            let Ok(options) = StreamRead::parse(&call.args, true, call.level) else { return 0 };
            let Ok([group, consumer]) = options.names() else { return 0 };
            let undelivered =
                |group: GroupRef<'_>| stream.ranks_after(group.position.last_id).len();
            let entries = match options.count {
                count @ ..=SMALL_COUNT_MAX => count,
                count => count.min(stream.group(group).map_or(stream.len(), undelivered)),
            };
            (entries, Some(consumer))
        }
        // A claim adds only entries that it names.
        _ => (call.args.len(), call.args.get(1)),
    };
    let (held, name_bytes) = (stream.collection(), consumer.map_or(0, Bytes::len));
    held.bytes_after_max(RECORDS_EACH * (entries + 1), RECORDS_EACH * name_bytes)
        .saturating_sub(held.logical_bytes())
}
