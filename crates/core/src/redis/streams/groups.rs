//! `XGROUP`: creates and removes consumer groups and consumers.

use bytes::Bytes;

use super::access::{change, named_group, stream};
use super::arguments::{check_name, entry_id, subcommand_error};
use super::delivery::{GroupDelivery, RECORDS_EACH};
use crate::collection::{GroupPosition, SIDE_TREE_BYTES, StreamId, StreamRef};
use crate::redis::call::{Db, View};
use crate::redis::cause::{Cause, causes};
use crate::redis::parse::{is, parse_i64};
use crate::redis::plan::render::integer;
use crate::redis::row::Row;
use crate::redis::row::access::{DELETE, INSERT, UPDATE};
use crate::redis::scripts::help;
use crate::types::CallEffect::{Adds, Removes};
use crate::types::limits::{WORK_LOOKUP_BYTES, WORK_SCAN_BYTES};
use crate::types::{Level, RespValue};

causes! {
    XGROUP_CREATE = 80, [("xgroup-create", b't')], Del;
    XGROUP_CREATECONSUMER = 81, [("xgroup-createconsumer", b't')], Del;
    XGROUP_DELCONSUMER = 82, [("xgroup-delconsumer", b't')], Del;
    XGROUP_DESTROY = 83, [("xgroup-destroy", b't')], Del;
    XGROUP_SETID = 84, [("xgroup-setid", b't')], Del;
    // A delivery, a claim or an acknowledgement.
    GROUP_PROGRESS = 85, [("xgroup-progress", 0)], Del;
}

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("xgroup", -2, help).categories(&[]).subcommands(XGROUP)
        .about("stream", "A container for commands that manage consumer groups"),
];

#[rustfmt::skip]
const XGROUP: &[Row] = &[
    Row::write("xgroup|create", -5, 517, Level::THREE, create).flags(&["write", "denyoom"]).keys(2, 2, 1, &[INSERT])
        .about("stream", "Add a group that reads the entries after an id")
        .effect(Adds).cause(Cause::XGROUP_CREATE).makes_length(|_| SIDE_TREE_BYTES)
        .note("The name of a group or a consumer has at most 4,096 bytes. Any change to a group aborts a transaction \
            that watches the stream, because the groups are part of its replicated value."),
    Row::write("xgroup|createconsumer", 5, 518, Level::THREE, create_consumer).flags(&["write", "denyoom"])
        .keys(2, 2, 1, &[INSERT])
        .about("stream", "Add a consumer to a group")
        .effect(Adds).cause(Cause::XGROUP_CREATECONSUMER).makes_length(|args| args[2].len() as u64),
    Row::write("xgroup|delconsumer", 5, 519, Level::THREE, delete_consumer).flags(&["write"]).keys(2, 2, 1, &[DELETE])
        .about("stream", "Remove a consumer with its pending entries")
        .effect(Removes).cause(Cause::XGROUP_DELCONSUMER),
    Row::write("xgroup|destroy", 4, 520, Level::THREE, destroy).flags(&["write"]).keys(2, 2, 1, &[DELETE])
        .about("stream", "Remove a group with its consumers and pending entries")
        .effect(Removes).cause(Cause::XGROUP_DESTROY),
    Row::typed("xgroup|help", 2, help).flags(&["loading", "stale"])
        .about("stream", "List the subcommands"),
    // It never makes the stream grow.
    Row::write("xgroup|setid", -5, 521, Level::THREE, set_id).flags(&["write"]).keys(2, 2, 1, &[UPDATE])
        .about("stream", "Make a group go on after an id")
        .effect(Removes).cause(Cause::XGROUP_SETID),
];

/// The options behind `subcommand group id`.
#[derive(Default)]
struct GroupOptions {
    /// `MKSTREAM`.
    creates_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    fn parse(args: &[Bytes], may_create: bool) -> Result<Self, RespValue> {
        let (mut options, mut rest) = (GroupOptions::default(), &args[3..]);
        while let Some(option) = rest.split_off_first() {
            if may_create && is(option, "mkstream") {
                options.creates_stream = true;
                continue;
            }
            let value = rest.split_off_first().filter(|_| is(option, "entriesread"));
            let read = parse_i64(value.ok_or_else(|| subcommand_error("XGROUP", &args[0]))?)?;
            if read < -1 {
                return Err(RespValue::error("ERR value for ENTRIESREAD must be positive or -1"));
            }
            options.entries_read = u64::try_from(read).ok();
        }
        if args[3..].len() > 2 + usize::from(may_create) {
            return Err(subcommand_error("XGROUP", &args[0]));
        }
        Ok(options)
    }

    fn position(&self, stream: StreamRef<'_>, last_id: StreamId) -> GroupPosition {
        let entries_read = self.entries_read.map(|read| read.min(stream.meta().entries_added));
        GroupPosition { last_id, entries_read }
    }
}

fn required_stream<'a>(view: &'a dyn View, key: &[u8]) -> Result<StreamRef<'a>, RespValue> {
    stream(view, key)?.ok_or_else(|| {
        RespValue::error(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
             option to create an empty stream automatically.",
        )
    })
}

fn put_group(
    db: &mut dyn Db,
    key: &[u8],
    name: &[u8],
    position: GroupPosition,
) -> Result<RespValue, RespValue> {
    change(db, key, &mut |stream| {
        stream.put_group(name, position);
        true
    })?;
    Ok(RespValue::OK)
}

fn create(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (key, name, options) = (&keys[0], &args[1], GroupOptions::parse(args, true)?);
    let stream = match options.creates_stream {
        true => stream(db, key)?.unwrap_or_default(),
        false => required_stream(db, key)?,
    };
    let last_id = if is(&args[2], "$") { stream.meta().last_id } else { entry_id(&args[2])? };
    if stream.group(name).is_some() {
        return Err(RespValue::error("BUSYGROUP Consumer Group name already exists"));
    }
    check_name("group", name)?;
    db.check_growth(key, RECORDS_EACH, name.len() + SIDE_TREE_BYTES as usize)?;
    let position = options.position(stream, last_id);
    put_group(db, key, name, position)
}

fn set_id(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (key, name, options) = (&keys[0], &args[1], GroupOptions::parse(args, false)?);
    let stream = required_stream(db, key)?;
    named_group(stream, key, name)?;
    let last_id = match &args[2] {
        id if is(id, "$") => stream.meta().last_id,
        id if is(id, "-") => StreamId::MIN,
        id if is(id, "+") => StreamId::MAX,
        id => entry_id(id)?,
    };
    let position = options.position(stream, last_id);
    put_group(db, key, name, position)
}

fn destroy(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let Some(group) = required_stream(db, &keys[0])?.group(&args[1]) else { return Ok(integer(0)) };
    let records = RECORDS_EACH * (group.consumers().len() + group.pending(StreamId::ALL).len());
    db.charge_trim(records * WORK_SCAN_BYTES)?;
    change(db, &keys[0], &mut |stream| stream.remove_group(&args[1]))?;
    Ok(integer(1))
}

fn create_consumer(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let stream = required_stream(db, &keys[0])?;
    let group = named_group(stream, &keys[0], &args[1])?;
    if group.consumer(&args[2]).is_some() {
        return Ok(integer(0));
    }
    let delivery = GroupDelivery::new(db, (stream, group), [&args[1][..], &args[2][..]])?;
    delivery.check(db, &keys[0], 0)?;
    delivery.commit(db, &keys[0])?;
    Ok(integer(1))
}

fn delete_consumer(
    db: &mut dyn Db,
    keys: &[Bytes],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let group = named_group(required_stream(db, &keys[0])?, &keys[0], &args[1])?;
    let Some(consumer) = group.consumer(&args[2]) else { return Ok(integer(0)) };
    let (id, pending) = (group.id, group.pending_of(consumer.id, StreamId::ALL).len());
    db.charge_trim(pending * WORK_LOOKUP_BYTES)?;
    change(db, &keys[0], &mut |stream| stream.remove_consumer(id, &args[2]))?;
    Ok(integer(pending as u64))
}
