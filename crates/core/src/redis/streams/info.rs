//! `XINFO` and `XPENDING`: reports on a stream and its consumer groups.

use bytes::Bytes;

use super::access::{
    charged_id, entries_reply, entry_reply, existing_group, existing_stream, id_reply, named_group,
    now_ms,
};
use super::arguments::{id_range, subcommand_error};
use super::lag::StreamCounts;
use super::producers::producer_fields;
use crate::collection::{ConsumerId, ConsumerRef, GroupRef, PendingEntry, StreamId, StreamRef};
use crate::redis::call::View;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::plan::render::integer;
use crate::redis::row::Row;
use crate::redis::row::access::READ;
use crate::redis::scripts::help;
use crate::types::{Level, RespValue};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("xinfo", -2, help).categories(&[]).subcommands(XINFO)
        .about("stream", "A container for commands that describe a stream"),
    Row::read("xpending", -3, 522, Level::THREE, pending).flags(&["readonly"]).key(&[READ])
        .about("stream", "Count or list the entries that a group has delivered, and nobody has acknowledged"),
];

#[rustfmt::skip]
const XINFO: &[Row] = &[
    Row::read("xinfo|consumers", 4, 523, Level::THREE, consumers).flags(&["readonly"]).keys(2, 2, 1, &[READ])
        .about("stream", "Describe the consumers of a group")
        .note("`idle` can be up to 1 s too high for a consumer that blocks on an empty stream, because its wait is not logged."),
    Row::read("xinfo|groups", 3, 524, Level::THREE, groups).flags(&["readonly"]).keys(2, 2, 1, &[READ])
        .about("stream", "Describe the groups of a stream")
        .note("`lag` and `entries-read` follow Redis 8, which accounts for trimmed entries."),
    Row::typed("xinfo|help", 2, help).flags(&["loading", "stale"])
        .about("stream", "List the subcommands"),
    Row::read("xinfo|stream", -3, 508, Level::TWO, info).flags(&["readonly"]).keys(2, 2, 1, &[READ])
        .about("stream", "Describe a stream")
        .note("`radix-tree-keys` and `radix-tree-nodes` are 0: a stream is no radix tree here. The fields for \
            `IDMP` and `XNACK` appear only in a stream that uses them."),
];

/// Entries that `XINFO STREAM FULL` lists without `COUNT`.
const INFO_ENTRIES: usize = 10;
/// Charged for the name of a field with its number or id.
const FIELD_BYTES: usize = 32;
/// Stands for the active time of a consumer that never got an entry.
const NEVER_ACTIVE: RespValue = RespValue::Integer(-1);

type InfoFields = Vec<(&'static str, RespValue)>;

fn map(fields: InfoFields) -> RespValue {
    RespValue::Map(
        fields.into_iter().map(|(name, value)| (RespValue::Bulk(name.into()), value)).collect(),
    )
}

/// An array with a map for each group or consumer.
fn maps<T>(
    view: &dyn View,
    items: impl Iterator<Item = T>,
    describe: impl Fn(T) -> Result<InfoFields, RespValue>,
) -> Result<RespValue, RespValue> {
    let mut maps = Vec::new();
    for item in items {
        let fields = describe(item)?;
        view.charge_lookups(fields.len(), 0)?;
        view.charge_reply(2 * fields.len(), FIELD_BYTES * fields.len())?;
        maps.push(map(fields));
    }
    Ok(RespValue::Array(maps))
}

/// `XINFO STREAM`.
fn info(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let stream = existing_stream(view, &keys[0])?;
    let listed = match &args[1..] {
        [] => None,
        [full] if is(full, "full") => Some(INFO_ENTRIES),
        [full, name, count] if is(full, "full") && is(name, "count") => match parse_i64(count)? {
            0 => Some(usize::MAX),
            count => Some(usize::try_from(count).unwrap_or(INFO_ENTRIES)),
        },
        _ => return Err(subcommand_error("XINFO", &args[0])),
    };
    let meta = stream.meta();
    let mut fields = vec![
        ("length", integer(stream.len() as u64)),
        // Clients expect these two fields. The shape of the tree differs between replicas, so it is not reported.
        ("radix-tree-keys", integer(0)),
        ("radix-tree-nodes", integer(0)),
        ("last-generated-id", id_reply(meta.last_id)),
        ("max-deleted-entry-id", id_reply(meta.max_deleted_id)),
        ("entries-added", integer(meta.entries_added)),
        ("recorded-first-entry-id", id_reply(stream.at(0).map_or(StreamId::MIN, |(id, _)| id))),
    ];
    let producers = producer_fields(view, stream)?;
    fields.extend(producers.into_iter().map(|(name, number)| (name, integer(number))));
    let entry =
        |rank| stream.at(rank).map_or(Ok(RespValue::Null), |entry| entry_reply(view, entry));
    match listed {
        Some(count) => fields.extend([
            ("entries", entries_reply(view, &mut stream.iter(), count)?),
            (
                "groups",
                maps(view, stream.groups(), |group| full_group(view, stream, group, count))?,
            ),
        ]),
        None => fields.extend([
            ("groups", integer(stream.groups().len() as u64)),
            ("first-entry", entry(0)?),
            ("last-entry", entry(stream.len().saturating_sub(1))?),
        ]),
    }
    Ok(map(fields))
}

fn position_fields(stream: StreamRef<'_>, group: GroupRef<'_>) -> InfoFields {
    let lag = StreamCounts::of(stream).lag(group.position);
    vec![
        ("last-delivered-id", id_reply(group.position.last_id)),
        ("entries-read", group.position.entries_read.map_or(RespValue::Null, integer)),
        ("lag", lag.map_or(RespValue::Null, RespValue::Integer)),
    ]
}

/// A pending entry with this time, and with its consumer's name if its `group` is given.
fn pending_reply(
    view: &dyn View,
    group: Option<GroupRef<'_>>,
    entry: PendingEntry,
    time: RespValue,
) -> Result<RespValue, RespValue> {
    view.charge_lookups(1, 0)?;
    view.charge_reply(3, 2 * size_of::<u64>())?;
    let mut items = vec![charged_id(view, entry.id)?];
    if let Some(group) = group {
        items.push(view.bulk(group.consumer_name(entry.consumer))?);
    }
    items.extend([time, integer(entry.deliveries)]);
    Ok(RespValue::Array(items))
}

/// A group in `XINFO STREAM FULL`. Each list of pending entries has at most `count`.
fn full_group(
    view: &dyn View,
    stream: StreamRef<'_>,
    group: GroupRef<'_>,
    count: usize,
) -> Result<InfoFields, RespValue> {
    let logged_ms = stream.collection().side().value_time_ms(view.log_time_ms());
    let wall = |time_ms: u64| {
        view.wall_ms().map(|ms| integer(ms.saturating_sub(logged_ms.saturating_sub(time_ms))))
    };
    let list = |entries: &mut dyn Iterator<Item = PendingEntry>, has_names: bool| {
        let reply = |entry: PendingEntry| {
            pending_reply(view, has_names.then_some(group), entry, wall(entry.idle_since_ms())?)
        };
        entries.take(count).map(reply).collect::<Result<_, _>>().map(RespValue::Array)
    };
    let consumers = maps(view, group.consumers(), |ConsumerRef { name, id, times }| {
        let owned = group.pending_of(id, StreamId::ALL);
        Ok(vec![
            ("name", view.bulk(name)?),
            ("seen-time", wall(times.seen_ms)?),
            ("active-time", times.active_ms.map_or(Ok(NEVER_ACTIVE), wall)?),
            ("pel-count", integer(owned.len() as u64)),
            ("pending", list(&mut owned.map_while(|id| group.pending_entry(id)), false)?),
        ])
    })?;
    let mut pending = group.pending(StreamId::ALL);
    let mut fields = vec![("name", view.bulk(group.name)?)];
    fields.extend(position_fields(stream, group));
    fields.push(("pel-count", integer(pending.len() as u64)));
    let released = group.pending_of(ConsumerId::NOBODY, StreamId::ALL).len() as u64;
    fields.extend((released > 0).then(|| ("nacked-count", integer(released))));
    fields.extend([("pending", list(&mut pending, true)?), ("consumers", consumers)]);
    Ok(fields)
}

fn groups(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    let stream = existing_stream(view, &keys[0])?;
    maps(view, stream.groups(), |group| {
        let mut fields = vec![
            ("name", view.bulk(group.name)?),
            ("consumers", integer(group.consumers().len() as u64)),
            ("pending", integer(group.pending(StreamId::ALL).len() as u64)),
        ];
        fields.extend(position_fields(stream, group));
        Ok(fields)
    })
}

fn consumers(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let stream = existing_stream(view, &keys[0])?;
    let (group, now_ms) = (named_group(stream, &keys[0], &args[1])?, now_ms(view, stream));
    let since = |time_ms| integer(now_ms.saturating_sub(time_ms));
    maps(view, group.consumers(), |ConsumerRef { name, id, times }| {
        Ok(vec![
            ("name", view.bulk(name)?),
            ("pending", integer(group.pending_of(id, StreamId::ALL).len() as u64)),
            ("idle", since(times.seen_ms)),
            ("inactive", times.active_ms.map_or(NEVER_ACTIVE, since)),
        ])
    })
}

fn pending(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (min_idle_ms, range) = match &args[1..] {
        [] => return pending_summary(view, existing_group(view, &keys[0], &args[0])?.1),
        options if !(3..=6).contains(&options.len()) => return Err(syntax_error()),
        [name, idle, range @ ..] if is(name, "idle") => {
            (u64::try_from(parse_i64(idle)?).unwrap_or(0), range)
        }
        range => (0, range),
    };
    let [start, end, count, consumer @ ..] = range else { return Err(syntax_error()) };
    let count = usize::try_from(parse_i64(count)?).unwrap_or(0);
    let (first, last) = id_range(start, end)?;
    let (stream, group) = existing_group(view, &keys[0], &args[0])?;
    let (now_ms, mut entries) = (now_ms(view, stream), Vec::new());
    let mut candidates: Box<dyn Iterator<Item = PendingEntry> + '_> =
        match consumer.first().map(|name| group.consumer(name)) {
            Some(None) => Box::new(std::iter::empty()),
            owner if min_idle_ms > 0 && view.shard_level().has_stream_searches() => {
                let owner = owner.flatten().map(|owner| owner.id);
                let search = (now_ms.saturating_sub(min_idle_ms), count);
                Box::new(idle_in_order(view, (group, owner), (first, last), search)?.into_iter())
            }
            None => Box::new(group.pending(first..=last)),
            Some(Some(owner)) => Box::new(
                group.pending_of(owner.id, first..=last).map_while(|id| group.pending_entry(id)),
            ),
        };
    while entries.len() < count
        && let Some(entry) = candidates.next()
    {
        view.charge_scan(1, 0)?;
        view.charge_lookups(consumer.len().min(1), 0)?;
        let idle_ms = now_ms.saturating_sub(entry.delivered_ms);
        if entry.is_released() {
            entries.push(pending_reply(view, Some(group), entry, RespValue::Integer(-1))?);
        } else if idle_ms >= min_idle_ms {
            entries.push(pending_reply(view, Some(group), entry, integer(idle_ms))?);
        }
    }
    Ok(RespValue::Array(entries))
}

/// The first `count` entries that are released, or were last delivered until `until_ms`. With an owner, the search alternates
/// between its entries and the idle ones, so it is short if either are few.
fn idle_in_order(
    view: &dyn View,
    (group, owner): (GroupRef<'_>, Option<ConsumerId>),
    (first, last): (StreamId, StreamId),
    (until_ms, count): (u64, usize),
) -> Result<Vec<PendingEntry>, RespValue> {
    let (mut from, mut found) = (Some(first), Vec::new());
    while found.len() < count
        && let Some(entry) = from.and_then(|from| group.first_idle(from..=last, until_ms))
    {
        view.charge_lookups(2, 0)?;
        // Each step moves on, also among the keys of a malformed side tree.
        let after = entry.id.successor().filter(|after| *after <= last && Some(*after) > from);
        from = match owner.filter(|owner| *owner != entry.consumer) {
            Some(owner) => after
                .and_then(|after| Some(group.pending_of(owner, after..=last).next()?.max(after))),
            None => {
                view.charge_scratch(FIELD_BYTES)?;
                found.push(entry);
                after
            }
        };
    }
    Ok(found)
}

/// The count, the first and the last id, and the consumers that have pending entries.
fn pending_summary(view: &dyn View, group: GroupRef<'_>) -> Result<RespValue, RespValue> {
    let mut owners = Vec::new();
    for consumer in group.consumers() {
        view.charge_lookups(2, 0)?;
        let count @ 1.. = group.pending_of(consumer.id, StreamId::ALL).len() else { continue };
        let count = view.bulk(count.to_string().as_bytes())?;
        owners.push(RespValue::Array(vec![view.bulk(consumer.name)?, count]));
    }
    let mut all = group.pending(StreamId::ALL);
    let id =
        |entry: Option<PendingEntry>| entry.map_or(RespValue::Null, |entry| id_reply(entry.id));
    let count = all.len() as u64;
    Ok(RespValue::Array(vec![
        integer(count),
        id(all.clone().next()),
        id(all.next_back()),
        if count == 0 { RespValue::NullArray } else { RespValue::Array(owners) },
    ]))
}
