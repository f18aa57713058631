//! What the stream commands share: finding a stream or a group, changing it, and rendering entries.

use crate::collection::{CollectionRef, GroupRef, StreamFields, StreamId, StreamMut, StreamRef};
use crate::redis::call::{Db, View};
use crate::redis::parse::printable;
use crate::types::database::client_key;
use crate::types::{CollectionType, FlatBuilder, FlatShape, RespValue};

pub(in crate::redis) type StreamItem<'a> = (StreamId, StreamFields<'a>);

pub(in crate::redis) fn stream<'a>(
    view: &'a dyn View,
    key: &[u8],
) -> Result<Option<StreamRef<'a>>, RespValue> {
    Ok(view.collection(key, CollectionType::Stream)?.and_then(CollectionRef::stream))
}

pub(super) fn existing_stream<'a>(
    view: &'a dyn View,
    key: &[u8],
) -> Result<StreamRef<'a>, RespValue> {
    stream(view, key)?.ok_or_else(|| RespValue::error("ERR no such key"))
}

/// `edit` returns whether it changed anything.
pub(in crate::redis) fn change(
    db: &mut dyn Db,
    key: &[u8],
    edit: &mut dyn FnMut(&mut StreamMut<'_>) -> bool,
) -> Result<(), RespValue> {
    db.update(key, CollectionType::Stream, &mut |collection| {
        collection.stream_mut().is_some_and(|mut stream| edit(&mut stream))
    })
}

pub(super) fn id_reply(id: StreamId) -> RespValue {
    RespValue::text(id.to_string())
}

/// Scratch memory of an id in a reply. An entry has three such values.
const REPLY_ID_BYTES: usize = 56;

pub(super) fn entry_reply(
    view: &dyn View,
    (id, fields): StreamItem<'_>,
) -> Result<RespValue, RespValue> {
    let (id, bytes) = (id.to_string(), fields.clone().map(<[u8]>::len).sum::<usize>());
    // The id and the two arrays count as elements too.
    view.charge_reply(3 + fields.len(), id.len() + bytes)?;
    view.charge_scratch(3 * REPLY_ID_BYTES)?;
    let mut flat = FlatBuilder::with_capacity(FlatShape::Array, fields.len() + bytes);
    fields.for_each(|field| flat.bulk(field));
    Ok(RespValue::Array(vec![RespValue::text(id), flat.finish()]))
}

pub(super) fn entries_reply(
    view: &dyn View,
    entries: &mut dyn Iterator<Item = StreamItem<'_>>,
    count: usize,
) -> Result<RespValue, RespValue> {
    let entries = entries.take(count).map(|entry| entry_reply(view, entry));
    entries.collect::<Result<_, _>>().map(RespValue::Array)
}

pub(super) fn charged_id(view: &dyn View, id: StreamId) -> Result<RespValue, RespValue> {
    let text = id.to_string();
    view.charge_scratch(REPLY_ID_BYTES)?;
    view.charge_reply(1, text.len())?;
    Ok(RespValue::text(text))
}

/// The current time as the stream's groups store it.
pub(in crate::redis) fn now_ms(view: &dyn View, stream: StreamRef<'_>) -> u64 {
    stream.collection().side().value_time_ms(view.now_ms())
}

pub(super) fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> RespValue {
    let (key, group) = (printable(client_key(key)), printable(group));
    RespValue::error(format!("NOGROUP No such key '{key}' or consumer group '{group}'{suffix}"))
}

/// A group with its stream. An absent key has no groups.
pub(super) fn existing_group<'a>(
    view: &'a dyn View,
    key: &[u8],
    name: &'a [u8],
) -> Result<(StreamRef<'a>, GroupRef<'a>), RespValue> {
    let stream = stream(view, key)?.unwrap_or_default();
    Ok((stream, stream.group(name).ok_or_else(|| no_key_or_group(key, name, ""))?))
}

/// A group of a stream that exists.
pub(super) fn named_group<'a>(
    stream: StreamRef<'a>,
    key: &[u8],
    name: &'a [u8],
) -> Result<GroupRef<'a>, RespValue> {
    stream.group(name).ok_or_else(|| {
        let (key, group) = (printable(client_key(key)), printable(name));
        RespValue::error(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
    })
}
