//! The entries of streams. An emptied stream keeps its key and its last id.
//!
//! `XGROUP` creates a consumer group (`groups.rs`). A consumer reads entries (`group_read.rs`) or takes over those of
//! another (`claims.rs`). Both plan their change before they apply it (`delivery.rs`). An entry then stays pending
//! until it is acknowledged (`acks.rs`), or is given back (`releases.rs`). `info.rs` and `lag.rs` report on that state.
//!
//! `XADD` can trim (`trim.rs`) and recognise a repeated message (`producers.rs`). The commands share `arguments.rs` and
//! `access.rs`.

mod access;
pub(super) mod acks;
pub(super) mod arguments;
pub(super) mod claims;
mod delivery;
pub(super) mod group_read;
pub(super) mod groups;
pub(super) mod info;
mod lag;
pub(super) mod producers;
pub(super) mod releases;
mod trim;

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use self::access::{change, entries_reply, existing_stream, id_reply, stream};
use self::arguments::{NewEntryId, StreamRead, StreamWrite, entry_id, entry_ids, id_range};
use self::producers::{Idempotence, ProducedMessage};
use self::trim::Trim;
use super::blocking_command::BlockingCommand;
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::parse::{is, parse_i64, syntax_error, wrong_arity};
use super::plan::render::integer;
use super::row::Row;
use super::row::access::{DELETE, LENGTH, READ, UPDATE};
use crate::collection::{StreamId, StreamMeta, StreamMut};
use crate::types::CallEffect::{Adds, Removes};
use crate::types::database::client_key;
use crate::types::limits::WORK_SCAN_BYTES;
use crate::types::{Call, Level, RespValue};

causes! {
    XADD = 52, [("xadd", b't')], Del;
    XADD_XTRIM = 53, [("xadd", b't'), ("xtrim", b't')], Del;
    XTRIM = 54, [("xtrim", b't')], Del;
    XDEL = 55, [("xdel", b't')], Del;
    XSETID = 56, [("xsetid", b't')], Del;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("xadd", -5, 500, Level::TWO, add).flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .about("stream", "Append an entry")
        .effect(Adds).cause(Cause::XADD).level_of_options(StreamWrite::level).makes_length(producer_bytes)
        .note("The id `*` takes its time from the log entry. Ids grow even if a clock goes back. It trims as `XTRIM` \
            does. If `ms-*` has no sequence number left, the error says that the id is too small; Redis 7.0 says \
            that the elements are too large. `IDMP` and `IDMPAUTO` take names of up to 4,096 bytes."),
    Row::write("xdel", -3, 501, Level::TWO, delete).flags(&["write", "fast"]).key(&[DELETE])
        .about("stream", "Remove entries by their ids")
        .effect(Removes).cause(Cause::XDEL),
    Row::read("xlen", 2, 502, Level::TWO, length).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("stream", "Count the entries"),
    Row::read("xrange", -4, 503, Level::TWO, |view, keys, args| range(view, keys, args, false))
        .flags(&["readonly"]).key(&[READ])
        .about("stream", "Get the entries in a range of ids"),
    Row::read("xread", -4, 504, Level::TWO, read).flags(&["readonly", "blocking", "movablekeys"])
        .stream_keys(&[READ]).keys_error(read_keys_error)
        .about("stream", "Get the entries after an id from several streams, or wait for one")
        .blocking(blocking_read).level_of_options(level_of_read)
        .note("See [blocking commands](../guide/job-queues.md#blocking-commands)."),
    Row::read("xrevrange", -4, 505, Level::TWO, |view, keys, args| range(view, keys, args, true))
        .flags(&["readonly"]).key(&[READ])
        .about("stream", "Get the entries in a range of ids, newest first"),
    Row::write("xsetid", -3, 506, Level::TWO, set_id).flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .about("stream", "Set the last id and the counters of a stream")
        .effect(Adds).cause(Cause::XSETID)
        .note("A change aborts a transaction that watches the stream. As in Redis 7.0, the id may be below that of a \
            deleted entry."),
    Row::write("xtrim", -4, 507, Level::TWO, trim).flags(&["write"]).key(&[DELETE])
        .about("stream", "Remove the oldest entries")
        .effect(Removes).cause(Cause::XTRIM).level_of_options(StreamWrite::level)
        .note("With `~` it trims exactly, up to `LIMIT` entries (10,000 by default). Redis may keep more, \
            by the layout of its memory."),
];

fn add(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let write = StreamWrite::parse(args, true, db.call_level())?;
    let (key, fields) = (&keys[0], write.fields);
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    if write.id == NewEntryId::Exact(StreamId::MIN) {
        return Err(RespValue::error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let stream = match stream(db, key)? {
        None if write.must_exist => return Ok(RespValue::Null),
        found => found.unwrap_or_default(),
    };
    let (mut elements, mut bytes) = (fields.len() / 2, fields.iter().map(Bytes::len).sum());
    let mut message = None;
    if let Some(idempotence) = write.idempotence {
        let produced = message.insert(ProducedMessage::new(db, stream, idempotence, fields)?);
        if let Some(original) = produced.original {
            return produced.count_duplicate(db, key).map(|()| id_reply(original));
        }
        elements += producers::RECORDS;
        bytes += idempotence.bytes();
    }
    let id = next_id(db, write.id, stream.meta().last_id)?;
    let trim = Trim::plan(db, &write, stream, Some(id))?;
    let trimmed = trim.entries();
    db.charge_trim(trimmed * WORK_SCAN_BYTES)?;
    let mut edit = |stream: &mut StreamMut<'_>| {
        let appended = stream.append(id, fields);
        if let Some(message) = &message {
            message.remember(stream, id);
        }
        trim.apply(stream) || appended
    };
    if let Err(full) = db.check_growth(key, elements, bytes) {
        if trimmed == 0 || stream.is_empty() {
            return Err(full);
        }
        // The trim may make room. A copy, which shares the pages, tells how much.
        let mut copy = stream.collection().to_collection(db.seed());
        edit(&mut copy.stream_mut().ok_or(full)?);
        let growth =
            copy.view().logical_bytes().saturating_sub(stream.collection().logical_bytes());
        if growth > 0 {
            db.check_growth(key, 0, growth as usize)?;
        }
    }
    db.set_cause(if trimmed > 0 { Cause::XADD_XTRIM } else { Cause::XADD });
    change(db, key, &mut edit)?;
    Ok(id_reply(id))
}

fn producer_bytes(args: &[Bytes]) -> u64 {
    let level = Some(StreamWrite::level(args)).filter(|level| level.has_redis_8_options());
    let idempotence =
        level.and_then(|level| StreamWrite::parse(args, true, level).ok()?.idempotence);
    idempotence.map_or(0, Idempotence::bytes) as u64
}

/// The id of a new entry. It is above `last`, also if the clock went back.
fn next_id(view: &dyn View, wanted: NewEntryId, last: StreamId) -> Result<StreamId, RespValue> {
    let lowest = last.successor().ok_or_else(|| {
        RespValue::error(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        )
    })?;
    match wanted {
        NewEntryId::Now => Ok(lowest.max(StreamId { ms: view.wall_ms()?, seq: 0 })),
        NewEntryId::At(ms) if ms >= lowest.ms => Ok(lowest.max(StreamId { ms, seq: 0 })),
        NewEntryId::Exact(id) if id >= lowest => Ok(id),
        NewEntryId::At(_) | NewEntryId::Exact(_) => Err(RespValue::error(
            "ERR The ID specified in XADD is equal or smaller than the target stream top item",
        )),
    }
}

fn trim(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let write = StreamWrite::parse(args, false, db.call_level())?;
    let trim = Trim::plan(db, &write, stream(db, &keys[0])?.unwrap_or_default(), None)?;
    if trim.entries() > 0 {
        db.charge_trim(trim.entries() * WORK_SCAN_BYTES)?;
        change(db, &keys[0], &mut |stream| trim.apply(stream))?;
    }
    Ok(integer(trim.entries() as u64))
}

fn delete(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut removed = 0;
    if stream(db, &keys[0])?.is_some() {
        let ids = entry_ids(args)?;
        change(db, &keys[0], &mut |stream| {
            removed = ids.iter().filter(|id| stream.remove(**id)).count();
            removed > 0
        })?;
    }
    Ok(integer(removed as u64))
}

fn set_id(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let too_small = |what, than| {
        Err(RespValue::error(format!(
            "ERR The {what} specified in XSETID is smaller than the {than}"
        )))
    };
    let last_id = entry_id(&args[0])?;
    let (mut entries_added, mut max_deleted_id) = (None, StreamId::MIN);
    for option in args[1..].chunks(2) {
        match option {
            [name, value] if is(name, "entriesadded") => {
                let negative = |_| RespValue::error("ERR entries_added must be positive");
                entries_added = Some(u64::try_from(parse_i64(value)?).map_err(negative)?);
            }
            [name, value] if is(name, "maxdeletedid") => max_deleted_id = entry_id(value)?,
            _ => return Err(syntax_error()),
        }
        if last_id < max_deleted_id {
            return too_small("ID", "provided max_deleted_entry_id");
        }
    }
    let stream = existing_stream(db, &keys[0])?;
    if stream.iter().next_back().is_some_and(|(top, _)| last_id < top) {
        return too_small("ID", "target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len() as u64) {
        return too_small("entries_added", "target stream length");
    }
    let old = stream.meta();
    if max_deleted_id == StreamId::MIN {
        max_deleted_id = old.max_deleted_id;
    }
    let entries_added = entries_added.unwrap_or(old.entries_added);
    let new = StreamMeta { last_id, entries_added, max_deleted_id };
    change(db, &keys[0], &mut |stream| new != old && stream.set_meta(new))?;
    Ok(RespValue::OK)
}

fn length(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(integer(stream(view, &keys[0])?.unwrap_or_default().len() as u64))
}

fn range(
    view: &dyn View,
    keys: &[Bytes],
    args: &[Bytes],
    newest_first: bool,
) -> Result<RespValue, RespValue> {
    let (start, end) = if newest_first { (&args[1], &args[0]) } else { (&args[0], &args[1]) };
    let (first, last) = id_range(start, end)?;
    let mut count = usize::MAX;
    for option in args[2..].chunks(2) {
        count = match option {
            [name, value] if is(name, "count") => usize::try_from(parse_i64(value)?).unwrap_or(0),
            _ => return Err(syntax_error()),
        };
    }
    let Some(stream) = stream(view, &keys[0])? else { return Ok(RespValue::Array(Vec::new())) };
    let mut entries =
        stream.range(stream.ranks_by_id(Bound::Included(first), Bound::Included(last)));
    match count {
        0 => Ok(RespValue::NullArray),
        _ if newest_first => entries_reply(view, &mut entries.rev(), count),
        _ => entries_reply(view, &mut entries, count),
    }
}

/// `XREAD`, without the wait.
fn read(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let StreamRead { count, ids, .. } = StreamRead::parse(args, false, view.call_level())?;
    let mut found = Vec::new();
    for (key, id) in keys.iter().zip(ids) {
        let stream = stream(view, key)?.unwrap_or_default();
        if is(id, ">") {
            return Err(RespValue::error(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
            ));
        }
        let ranks = match id {
            _ if is(id, "$") => 0..0,
            _ if is(id, "+") && view.call_level().has_newer_read_options() => {
                stream.len().saturating_sub(1)..stream.len()
            }
            _ => stream.ranks_after(entry_id(id)?),
        };
        if !ranks.is_empty() {
            let name = view.bulk(client_key(key))?;
            found.push((name, entries_reply(view, &mut stream.range(ranks), count)?));
        }
    }
    Ok(if found.is_empty() { RespValue::NullArray } else { RespValue::NestedMap(found) })
}

fn read_keys_error(_: &Row, command: &[Bytes]) -> RespValue {
    StreamRead::parse(&command[1..], false, Level::MAX).err().unwrap_or_else(|| {
        RespValue::error(
            "ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.",
        )
    })
}

/// The blocking form of `XREAD`.
fn blocking_read(call: Arc<Call>) -> Option<BlockingCommand> {
    let timeout_ms = StreamRead::parse(&call.args, false, call.level).ok()?.block?;
    BlockingCommand::of_streams(call, timeout_ms)
}

/// The id `+` needs level 3.
fn level_of_read(args: &[Bytes]) -> Level {
    match StreamRead::parse(args, false, Level::MAX) {
        Err(_) => StreamRead::level(args),
        Ok(options) if options.ids.iter().any(|id| is(id, "+")) => Level::NEWER_READ_OPTIONS,
        Ok(_) => Level::TWO,
    }
}
