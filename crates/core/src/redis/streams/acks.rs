//! `XACK`, and the deletions that respect consumer groups: `XACKDEL` and `XDELEX`.

use bytes::Bytes;

use super::access::{change, stream};
use super::arguments::entry_ids;
use super::delivery::RECORDS_EACH;
use crate::collection::{StreamGroupId, StreamId, StreamRef};
use crate::redis::arguments::at_least;
use crate::redis::call::Db;
use crate::redis::cause::Cause;
use crate::redis::parse::{is, syntax_error};
use crate::redis::plan::render::integer;
use crate::redis::row::Row;
use crate::redis::row::access::{DELETE, UPDATE};
use crate::types::CallEffect::{Pops, Removes};
use crate::types::{Level, RespValue};

// The deletions have the effect of a pop, because their replies can be long.
#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("xack", -4, 514, Level::THREE, acknowledge).flags(&["write", "fast"]).key(&[UPDATE])
        .about("stream", "Acknowledge pending entries of a group")
        .effect(Removes).cause(Cause::GROUP_PROGRESS),
    Row::write("xackdel", -6, 515, Level::THREE, |db, keys, args| delete(db, &keys[0], args.first(), &args[1..]))
        .flags(&["write", "fast"]).key(&[&["RW", "update", "delete"]])
        .about("stream", "Acknowledge pending entries of a group, and remove them from the stream")
        .effect(Pops).cause(Cause::GROUP_PROGRESS),
    Row::write("xdelex", -5, 516, Level::THREE, |db, keys, args| delete(db, &keys[0], None, args))
        .flags(&["write", "fast"]).key(&[DELETE])
        .about("stream", "Remove entries, with a rule for the groups that still need them")
        .effect(Pops).cause(Cause::GROUP_PROGRESS),
];

/// The reply for each id of a deletion.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_NEEDED: i64 = 2;

fn acknowledge(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut removed = 0;
    if let Some(group) = stream(db, &keys[0])?.and_then(|stream| Some(stream.group(&args[0])?.id)) {
        let ids = entry_ids(&args[1..])?;
        change(db, &keys[0], &mut |stream| {
            removed = ids.iter().filter(|id| stream.remove_pending(group, **id)).count();
            removed > 0
        })?;
    }
    Ok(integer(removed as u64))
}

/// What a deletion does about the groups that have not acknowledged an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IfUnacknowledged {
    StaysPending,
    Acknowledge,
    KeepEntry,
}

impl IfUnacknowledged {
    pub(super) fn parse(option: &[u8]) -> Option<Self> {
        let rules = [
            ("keepref", Self::StaysPending),
            ("delref", Self::Acknowledge),
            ("acked", Self::KeepEntry),
        ];
        rules.into_iter().find(|(name, _)| is(option, name)).map(|(_, rule)| rule)
    }
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id...`, in any order.
fn deletion_options(mut args: &[Bytes]) -> Result<(IfUnacknowledged, &[Bytes]), RespValue> {
    let (mut rule, mut ids) = (None, None);
    while let Some(option) = args.split_off_first() {
        match args {
            [count, rest @ ..] if is(option, "ids") => {
                let count = at_least(count, 1, "ERR Number of IDs must be a positive integer")?;
                let (named, rest) = rest.split_at_checked(count).ok_or_else(|| {
                    RespValue::error(
                        "ERR The `numids` parameter must match the number of arguments",
                    )
                })?;
                (ids, args) = (Some(named), rest);
            }
            _ if rule.is_some() => return Err(syntax_error()),
            _ => rule = Some(IfUnacknowledged::parse(option).ok_or_else(syntax_error)?),
        }
    }
    Ok((rule.unwrap_or(IfUnacknowledged::StaysPending), ids.ok_or_else(syntax_error)?))
}

/// Whether a group has yet to read the entry, or one other than `acknowledging` has it pending.
fn is_needed(stream: StreamRef<'_>, id: StreamId, acknowledging: Option<StreamGroupId>) -> bool {
    stream.groups().any(|group| {
        id > group.position.last_id
            || (Some(group.id) != acknowledging && group.pending_entry(id).is_some())
    })
}

/// With a group, it acknowledges the entries there, and deletes only those that were pending.
fn delete(
    db: &mut dyn Db,
    key: &[u8],
    group_name: Option<&Bytes>,
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let found = stream(db, key)?;
    let (rule, ids) = deletion_options(args)?;
    db.charge_reply(ids.len(), 0)?;
    let mut replies = vec![RespValue::Integer(NOT_FOUND); ids.len()];
    let group = group_name.and_then(|name| found?.group(name));
    let Some(stream) = found.filter(|_| group.is_some() == group_name.is_some()) else {
        return Ok(RespValue::Array(replies));
    };
    let (ids, own) = (entry_ids(ids)?, group.map(|group| group.id));
    if rule != IfUnacknowledged::StaysPending {
        db.charge_lookups((RECORDS_EACH * ids.len()).saturating_mul(stream.groups().len()), 0)?;
    }
    let released = match rule {
        IfUnacknowledged::Acknowledge => Vec::from_iter(stream.groups().map(|group| group.id)),
        IfUnacknowledged::StaysPending | IfUnacknowledged::KeepEntry => Vec::new(),
    };
    let is_kept = |id| rule == IfUnacknowledged::KeepEntry && is_needed(stream, id, own);
    let ids = Vec::from_iter(ids.into_iter().map(|id| (id, is_kept(id))));
    let is_pending = |id| group.is_none_or(|group| group.pending_entry(id).is_some());
    if ids.iter().any(|&(id, is_kept)| !is_kept && is_pending(id) && stream.get(id).is_some()) {
        db.set_cause(Cause::XDEL);
    }
    change(db, key, &mut |stream| {
        for (&(id, is_kept), reply) in ids.iter().zip(&mut replies) {
            if own.is_some_and(|group| !stream.remove_pending(group, id)) {
                continue;
            }
            for group in &released {
                stream.remove_pending(*group, id);
            }
            if is_kept {
                *reply = RespValue::Integer(STILL_NEEDED);
            } else if stream.remove(id) || own.is_some() {
                *reply = RespValue::Integer(DELETED);
            }
        }
        replies.contains(&RespValue::Integer(DELETED))
    })?;
    Ok(RespValue::Array(replies))
}
