//! `XCLAIM`, `XAUTOCLAIM` and the `CLAIM` of `XREADGROUP`: a consumer takes over pending entries.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::access::{StreamItem, charged_id, entry_reply, existing_group, now_ms};
use super::arguments::{entry_id, id_range};
use super::delivery::{AssignedEntry, GroupDelivery};
use crate::collection::{GroupPosition, GroupRef, PendingEntry, StreamId, StreamRef};
use crate::redis::call::{Db, View};
use crate::redis::cause::Cause;
use crate::redis::parse::{is, parse_i64, printable, syntax_error};
use crate::redis::plan::render::integer;
use crate::redis::row::Row;
use crate::redis::row::access::{DELETE, UPDATE};
use crate::types::CallEffect::Delivers;
use crate::types::{Level, RespValue};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("xautoclaim", -6, 512, Level::THREE, claim_idle).flags(&["write", "fast"]).key(&[DELETE])
        .about("stream", "Find idle pending entries, and give them to a consumer")
        .effect(Delivers).cause(Cause::GROUP_PROGRESS),
    Row::write("xclaim", -6, 513, Level::THREE, claim).flags(&["write", "fast"]).key(&[UPDATE])
        .about("stream", "Give pending entries to a consumer")
        .effect(Delivers).cause(Cause::GROUP_PROGRESS),
];

/// The `COUNT` of `XAUTOCLAIM`, as in Redis.
const COUNT_DEFAULT: usize = 100;
const COUNT_MAX: i64 = i64::MAX / 16;
/// `XAUTOCLAIM` looks at this many pending entries for each that it may claim.
const SCANNED_PER_CLAIM: usize = 10;
/// Scratch memory of a pending entry that may be claimed.
const CANDIDATE_BYTES: usize = 40;

fn number(arg: &[u8], what: &str, command: &str) -> Result<i64, RespValue> {
    parse_i64(arg)
        .map_err(|_| RespValue::error(format!("ERR Invalid {what} argument for {command}")))
}

#[derive(Default)]
struct ClaimOptions {
    min_idle_ms: u64,
    /// The idle time that a claimed entry starts with.
    idle_ms: u64,
    deliveries: Option<u64>,
    last_id: StreamId,
    /// `FORCE`.
    adds_pending: bool,
    /// `JUSTID`.
    only_ids: bool,
}

impl ClaimOptions {
    fn new(min_idle: &[u8], command: &str) -> Result<Self, RespValue> {
        let min_idle_ms = u64::try_from(number(min_idle, "min-idle-time", command)?).unwrap_or(0);
        Ok(ClaimOptions { min_idle_ms, ..Self::default() })
    }

    /// Reads the options of `XCLAIM`. A delivery time in the future or before 1970 means now.
    fn parse(mut self, view: &dyn View, mut args: &[Bytes]) -> Result<Self, RespValue> {
        let unsigned =
            |arg: &Bytes, what| number(arg, what, "XCLAIM").map(|n| u64::try_from(n).ok());
        while let Some(option) = args.split_off_first() {
            if is(option, "force") || is(option, "justid") {
                self.adds_pending |= is(option, "force");
                self.only_ids |= is(option, "justid");
                continue;
            }
            match args.split_off_first() {
                Some(value) if is(option, "idle") => {
                    let (idle_ms, wall_ms) = (unsigned(value, "IDLE option")?, view.wall_ms()?);
                    self.idle_ms = idle_ms.filter(|ms| *ms <= wall_ms).unwrap_or(0);
                }
                Some(value) if is(option, "time") => {
                    let (time_ms, wall_ms) = (unsigned(value, "TIME option")?, view.wall_ms()?);
                    self.idle_ms = time_ms.map_or(0, |ms| wall_ms.saturating_sub(ms));
                }
                Some(value) if is(option, "retrycount") => {
                    self.deliveries = unsigned(value, "RETRYCOUNT option")?;
                }
                Some(value) if is(option, "lastid") => self.last_id = entry_id(value)?,
                _ => {
                    let text = format!("ERR Unrecognized XCLAIM option '{}'", printable(option));
                    return Err(RespValue::error(text));
                }
            }
        }
        Ok(self)
    }

    fn is_idle(&self, delivery: &GroupDelivery<'_>, delivered_ms: u64) -> bool {
        delivery.now_ms.saturating_sub(delivered_ms) >= self.min_idle_ms
    }

    /// Claims an entry that had so many deliveries, and returns its part of the reply.
    fn assign(
        &self,
        view: &dyn View,
        delivery: &mut GroupDelivery<'_>,
        (id, fields): StreamItem<'_>,
        deliveries: u64,
    ) -> Result<RespValue, RespValue> {
        delivery.assigned.push(AssignedEntry {
            id,
            delivered_ms: delivery.now_ms.saturating_sub(self.idle_ms),
            deliveries: self
                .deliveries
                .unwrap_or(deliveries.saturating_add(u64::from(!self.only_ids))),
        });
        if self.only_ids { charged_id(view, id) } else { entry_reply(view, (id, fields)) }
    }
}

fn claim(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (stream, group) = existing_group(db, &keys[0], &args[0])?;
    let ids = Vec::from_iter(args[3..].iter().map_while(|arg| entry_id(arg).ok()));
    let options = ClaimOptions::new(&args[2], "XCLAIM")?.parse(db, &args[3 + ids.len()..])?;
    let mut delivery = GroupDelivery::new(db, (stream, group), [&args[0][..], &args[1][..]])?;
    if options.last_id > group.position.last_id {
        delivery.position = Some(GroupPosition { last_id: options.last_id, ..group.position });
    }
    // An id that is named again meets its earlier claim, at this index of `assigned`.
    let (mut claimed, mut entries) = (BTreeMap::<StreamId, usize>::new(), Vec::new());
    for id in ids {
        let Some(fields) = stream.get(id) else {
            delivery.dropped.push(id);
            continue;
        };
        let last_delivery = match claimed.get(&id).map(|at| &delivery.assigned[*at]) {
            Some(entry) => Some((entry.delivered_ms, entry.deliveries)),
            None => group.pending_entry(id).map(|entry| (entry.idle_since_ms(), entry.deliveries)),
        };
        let deliveries = match last_delivery {
            Some((at_ms, deliveries)) if options.is_idle(&delivery, at_ms) => deliveries,
            None if options.adds_pending => 1,
            _ => continue,
        };
        delivery.added += usize::from(last_delivery.is_none());
        claimed.insert(id, delivery.assigned.len());
        entries.push(options.assign(db, &mut delivery, (id, fields), deliveries)?);
    }
    delivery.check(db, &keys[0], 0)?;
    delivery.commit(db, &keys[0])?;
    Ok(RespValue::Array(entries))
}

fn claim_idle(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut options = ClaimOptions::new(&args[2], "XAUTOCLAIM")?;
    let (start, end) = id_range(&args[3], b"+")?;
    let (mut count, mut rest) = (COUNT_DEFAULT, &args[4..]);
    while let Some(option) = rest.split_off_first() {
        if is(option, "justid") {
            options.only_ids = true;
            continue;
        }
        let value =
            rest.split_off_first().filter(|_| is(option, "count")).ok_or_else(syntax_error)?;
        let valid = parse_i64(value).ok().filter(|count| (1..=COUNT_MAX).contains(count));
        count = valid.ok_or_else(|| RespValue::error("ERR COUNT must be > 0"))? as usize;
    }
    let (stream, group) = existing_group(db, &keys[0], &args[0])?;
    let mut delivery = GroupDelivery::new(db, (stream, group), [&args[0][..], &args[1][..]])?;
    let (mut entries, mut deleted, mut cursor) = (Vec::new(), Vec::new(), StreamId::MIN);
    for (scanned, pending) in group.pending(start..=end).enumerate() {
        if entries.len() + deleted.len() == count || scanned / SCANNED_PER_CLAIM == count {
            cursor = pending.id;
            break;
        }
        db.charge_lookups(1, 0)?;
        match stream.get(pending.id) {
            None => {
                delivery.dropped.push(pending.id);
                deleted.push(charged_id(db, pending.id)?);
            }
            Some(fields) if options.is_idle(&delivery, pending.idle_since_ms()) => {
                let entry = (pending.id, fields);
                entries.push(options.assign(db, &mut delivery, entry, pending.deliveries)?);
            }
            Some(_) => {}
        }
    }
    let cursor = charged_id(db, cursor)?;
    delivery.check(db, &keys[0], 0)?;
    delivery.commit(db, &keys[0])?;
    Ok(RespValue::Array(vec![cursor, RespValue::Array(entries), RespValue::Array(deleted)]))
}

/// Up to `count` pending entries that the stream still has, and that have been idle for `min_idle_ms`: the released ones
/// first, and then those that have been idle the longest. `level` decides the charges.
pub(super) fn idle_entries(
    view: &dyn View,
    level: Level,
    (stream, group): (StreamRef<'_>, GroupRef<'_>),
    (min_idle_ms, count): (u64, usize),
) -> Result<Vec<PendingEntry>, RespValue> {
    let (now_ms, mut idle) = (now_ms(view, stream), Vec::new());
    let is_idle = |it: &PendingEntry| now_ms.saturating_sub(it.idle_since_ms()) >= min_idle_ms;
    // Returns how many it has.
    let mut collect = |entry: PendingEntry| {
        view.charge_lookups(1, 0)?;
        if stream.get(entry.id).is_some() {
            view.charge_scratch(CANDIDATE_BYTES)?;
            idle.push(entry);
        }
        Ok::<_, RespValue>(idle.len())
    };
    if !level.has_stream_searches() {
        let pending = group.pending(StreamId::ALL);
        view.charge_scan(pending.len(), 0)?;
        pending.filter(is_idle).try_for_each(|entry| collect(entry).map(drop))?;
        idle.sort_unstable_by_key(|entry| (!entry.is_released(), entry.delivered_ms, entry.id));
        idle.truncate(count);
    } else if let Some((first, _)) = stream.at(0).filter(|_| count > 0) {
        // Trimmed entries stay pending, and would be the oldest in every search.
        for entry in group.longest_idle(first..=StreamId::MAX).take_while(is_idle) {
            if collect(entry)? == count {
                break;
            }
        }
    }
    Ok(idle)
}

/// Claims the `idle_entries` for `XREADGROUP`.
pub(super) fn take_idle(
    view: &dyn View,
    source: (StreamRef<'_>, GroupRef<'_>),
    limits: (u64, usize),
    delivery: &mut GroupDelivery<'_>,
) -> Result<Vec<RespValue>, RespValue> {
    let mut entries = Vec::new();
    for entry in idle_entries(view, view.shard_level(), source, limits)? {
        let (id, delivered_ms) = (entry.id, delivery.now_ms);
        let fields = source.0.get(id).expect("the stream has each idle entry");
        let idle_ms = match entry.is_released() {
            true => view.wall_ms()?,
            false => delivered_ms.saturating_sub(entry.delivered_ms),
        };
        entries.push(with_history(
            view,
            entry_reply(view, (id, fields))?,
            idle_ms,
            entry.deliveries,
        )?);
        let deliveries = entry.deliveries.saturating_add(1);
        delivery.assigned.push(AssignedEntry { id, delivered_ms, deliveries });
    }
    Ok(entries)
}

/// Adds the two numbers that each entry has in the reply to `XREADGROUP CLAIM`.
pub(super) fn with_history(
    view: &dyn View,
    mut entry: RespValue,
    idle_ms: u64,
    deliveries: u64,
) -> Result<RespValue, RespValue> {
    view.charge_reply(2, 2 * size_of::<u64>())?;
    view.charge_scratch(2 * CANDIDATE_BYTES)?;
    if let RespValue::Array(items) = &mut entry {
        items.reserve_exact(2);
        items.extend([integer(idle_ms), integer(deliveries)]);
    }
    Ok(entry)
}
