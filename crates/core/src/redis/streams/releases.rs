//! `XNACK`: a consumer gives pending entries back, so that any consumer can claim them at once.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::access::{change, existing_group, now_ms};
use super::arguments::entry_ids;
use super::delivery::{PENDING_BYTES, RECORDS_EACH};
use crate::collection::{ConsumerId, PendingEntry, StreamId};
use crate::redis::call::Db;
use crate::redis::cause::Cause;
use crate::redis::parse::{is, parse_i64, printable};
use crate::redis::plan::render::integer;
use crate::redis::row::Row;
use crate::redis::row::access::UPDATE;
use crate::types::CallEffect::Delivers;
use crate::types::{Level, RespValue};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("xnack", -7, 525, Level::FIVE, release).flags(&["write", "fast"]).key(&[UPDATE])
        .about("stream", "Give pending entries back to their group, for any consumer to claim")
        .effect(Delivers).cause(Cause::GROUP_PROGRESS)
        .note("`DUMP` and an export give these entries to a consumer with an empty name, which older servers can load."),
];

/// The highest delivery count of Redis.
const DELIVERIES_MAX: u64 = i64::MAX as u64;

/// What becomes of an entry's delivery count.
#[derive(Clone, Copy)]
enum NewCount {
    OneLess,
    Same,
    Exactly(u64),
}

struct ReleaseOptions {
    count: NewCount,
    ids: Vec<StreamId>,
    /// `FORCE`.
    adds_pending: bool,
}

impl ReleaseOptions {
    fn parse(mode: &[u8], mut args: &[Bytes]) -> Result<Self, RespValue> {
        let mut count = match mode {
            _ if is(mode, "silent") => NewCount::OneLess,
            _ if is(mode, "fail") => NewCount::Same,
            _ if is(mode, "fatal") => NewCount::Exactly(DELIVERIES_MAX),
            _ => return Err(RespValue::error("ERR mode must be SILENT, FAIL, or FATAL")),
        };
        let (mut ids, mut adds_pending) = (None, false);
        while let Some(option) = args.split_off_first() {
            match args {
                _ if is(option, "force") => adds_pending = true,
                [number, rest @ ..] if is(option, "ids") => {
                    let valid =
                        parse_i64(number).ok().filter(|it| (1..=i64::from(i32::MAX)).contains(it));
                    let invalid = || RespValue::error("ERR numids must be a positive integer");
                    let number = valid.ok_or_else(invalid)? as usize;
                    let too_few = || RespValue::error("ERR number of IDs doesn't match numids");
                    let (named, rest) = rest.split_at_checked(number).ok_or_else(too_few)?;
                    (ids, args) = (Some(named), rest);
                }
                [number, rest @ ..] if is(option, "retrycount") => {
                    let negative =
                        |_| RespValue::error("ERR Invalid RETRYCOUNT value, must be >= 0");
                    let number = u64::try_from(parse_i64(number)?).map_err(negative)?;
                    (count, args) = (NewCount::Exactly(number), rest);
                }
                _ => {
                    let text = format!("ERR Unrecognized XNACK option '{}'", printable(option));
                    return Err(RespValue::error(text));
                }
            }
        }
        let ids = ids.ok_or_else(|| RespValue::error("ERR syntax error, expected IDS keyword"))?;
        Ok(ReleaseOptions { count, ids: entry_ids(ids)?, adds_pending })
    }
}

fn release(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (stream, group) = existing_group(db, &keys[0], &args[0])?;
    let options = ReleaseOptions::parse(&args[1], &args[2..])?;
    let (mut counts, mut added, mut released) = (BTreeMap::new(), 0, 0);
    for id in options.ids {
        let known = counts.get(&id).copied().or_else(|| Some(group.pending_entry(id)?.deliveries));
        if known.is_none() && !(options.adds_pending && stream.get(id).is_some()) {
            continue;
        }
        let old = known.unwrap_or(0).min(DELIVERIES_MAX);
        let new = match options.count {
            NewCount::OneLess => old.saturating_sub(1),
            NewCount::Same => old,
            NewCount::Exactly(count) => count,
        };
        counts.insert(id, new);
        added += usize::from(known.is_none());
        released += 1;
    }
    db.charge_lookups(RECORDS_EACH * counts.len(), 0)?;
    if added > 0 {
        db.check_growth(&keys[0], RECORDS_EACH * added, 0)?;
        db.charge_memory(added * PENDING_BYTES)?;
    }
    let (group, consumer, delivered_ms) = (group.id, ConsumerId::NOBODY, now_ms(db, stream));
    change(db, &keys[0], &mut |stream| {
        for (&id, &deliveries) in &counts {
            stream.put_pending(group, PendingEntry { id, consumer, delivered_ms, deliveries });
        }
        // The collection knows whether any record has changed.
        false
    })?;
    Ok(integer(released))
}
