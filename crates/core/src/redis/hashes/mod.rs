//! Hashes. These are call rows: they check their arguments at apply, in the order of Redis 7.0.
//!
//! `field_expiry.rs` has the commands on the deadlines of fields, and `field_arguments.rs` parses their arguments.

mod field_arguments;
pub(super) mod field_expiry;

use std::collections::BTreeSet;

use bytes::Bytes;

use self::field_arguments::counted_fields;
use super::arguments::{self, ScanOptions, scan_reply};
use super::call::{Db, TimeUse, View};
use super::cause::{Cause, causes};
use super::elements::{aggregate, flag, is_scanned, number, optional, total_bytes};
use super::parse::{parse_i64, wrong_arity};
use super::picks;
use super::row::access::{DELETE, INSERT, LENGTH, POP, READ, READ_UPDATE, UPDATE};
use super::row::{ChangeProof, Row};
use crate::collection::{CollectionRef, HashMut, LiveHash};
use crate::text::decimal::ParsedFloat;
use crate::types::CallEffect::{Adds, Pops, Removes};
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::{CollectionType, FlatShape, Level, RespValue};

causes! {
    HSET = 18, [("hset", b'h')], Del;
    HINCRBY = 19, [("hincrby", b'h')], Del;
    HINCRBYFLOAT = 20, [("hincrbyfloat", b'h')], Del;
    HDEL = 21, [("hdel", b'h')], Both;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("hset", -4, 100, Level::TWO, hset).flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .about("hash", "Set fields of a hash").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::HSET).proof(ChangeProof::Integer),
    Row::write("hmset", -4, 101, Level::TWO, hmset).flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .about("hash", "Set fields of a hash and reply OK").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::HSET).proof(ChangeProof::Status),
    Row::write("hsetnx", 4, 102, Level::TWO, hsetnx).flags(&["write", "denyoom", "fast"]).key(&[INSERT])
        .about("hash", "Set a field of a hash if it is absent").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::HSET).proof(ChangeProof::Positive),
    Row::write("hdel", -3, 103, Level::TWO, hdel).flags(&["write", "fast"]).key(&[DELETE])
        .about("hash", "Remove fields from a hash").bounded(Level::FOUR)
        .effect(Removes).cause(Cause::HDEL).proof(ChangeProof::Positive),
    Row::write("hincrby", 4, 104, Level::TWO, hincrby).flags(&["write", "denyoom", "fast"]).key(&[READ_UPDATE])
        .about("hash", "Add an integer to a field of a hash").bounded(Level::FOUR)
        .effect(Adds).cause(Cause::HINCRBY).proof(ChangeProof::Integer),
    Row::write("hincrbyfloat", 4, 105, Level::TWO, hincrbyfloat).flags(&["write", "denyoom", "fast"])
        .key(&[READ_UPDATE]).about("hash", "Add a decimal number to a field of a hash")
        .effect(Adds).cause(Cause::HINCRBYFLOAT)
        .note("The sum is exact, as for `INCRBYFLOAT`."),
    Row::read("hget", 3, 106, Level::TWO, hget).flags(&["readonly", "fast"]).key(&[READ])
        .about("hash", "Get one field of a hash").time_use(TimeUse::NamedFields),
    Row::read("hmget", -3, 107, Level::TWO, hmget).flags(&["readonly", "fast"]).key(&[READ])
        .about("hash", "Get several fields of a hash").time_use(TimeUse::NamedFields),
    Row::read("hexists", 3, 108, Level::TWO, hexists).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("hash", "Test whether a hash has a field").bounded(Level::FOUR).time_use(TimeUse::NamedFields),
    Row::read("hstrlen", 3, 109, Level::TWO, hstrlen).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("hash", "Get the length of a field's value").bounded(Level::FOUR).time_use(TimeUse::NamedFields),
    Row::read("hlen", 2, 110, Level::TWO, hlen).flags(&["readonly", "fast"]).key(&[LENGTH])
        .about("hash", "Count the fields of a hash").bounded(Level::FOUR),
    Row::read("hgetall", 2, 111, Level::TWO, hgetall).flags(&["readonly"]).key(&[READ])
        .about("hash", "Get a whole hash")
        .note("The fields of a large hash come in another order, as do the keys of a map that a script returns. A \
            small hash keeps the order of insertion. Redis promises no order, and its own changes at each restart."),
    Row::read("hkeys", 2, 112, Level::TWO, hkeys).flags(&["readonly"]).key(&[READ])
        .about("hash", "List the fields of a hash")
        .note("The order is that of `HGETALL`."),
    Row::read("hvals", 2, 113, Level::TWO, hvals).flags(&["readonly"]).key(&[READ])
        .about("hash", "List the values of a hash")
        .note("The order is that of `HGETALL`."),
    Row::read("hrandfield", -2, 114, Level::TWO, hrandfield).flags(&["readonly"]).key(&[READ])
        .about("hash", "Pick random fields of a hash").note("Picks as `SRANDMEMBER` does."),
    Row::read("hscan", -3, 115, Level::TWO, hscan).flags(&["readonly"]).key(&[READ])
        .about("hash", "Read a hash page by page").level_of_options(|args| ScanOptions::level(args, "novalues"))
        .note("Has other cursors and other pages. `COUNT` is capped at 4,096, and a pattern has at most 1,024 bytes. \
            Both bound the wait of the shard's other clients. A small collection is one page."),
    Row::write("hgetdel", -5, 116, Level::THREE, hgetdel).flags(&["write", "fast"]).key(&[POP])
        .about("hash", "Get fields of a hash and remove them")
        .effect(Pops).cause(Cause::HDEL)
        .note("As in Redis 8.0. The fields are not [put back](../guide/job-queues.md#a-client-leaves-during-a-pop) if the \
            client leaves."),
];

/// The hash at `key`; empty if the key is absent.
#[inline]
pub(super) fn read<'a>(db: &'a dyn View, key: &[u8]) -> Result<LiveHash<'a>, RespValue> {
    let stored = db.collection(key, CollectionType::Hash)?.and_then(CollectionRef::hash);
    Ok(stored.unwrap_or_default().live_at(db.log_time_ms()))
}

/// The hash at `key`; empty if the key is absent. Charges for its expired fields, which the command must pass over.
fn read_ranked<'a>(db: &'a dyn View, key: &[u8]) -> Result<LiveHash<'a>, RespValue> {
    let hash = read(db, key)?;
    if hash.has_deadlines() {
        db.charge_lookups(hash.expired_len(), 0)?;
    }
    Ok(hash)
}

/// Changes the hash at `key`. `change` also gets the log time.
pub(super) fn update(
    db: &mut dyn Db,
    key: &[u8],
    mut change: impl FnMut(&mut HashMut<'_>, u64),
) -> Result<(), RespValue> {
    let now_ms = db.log_time_ms();
    db.update(key, CollectionType::Hash, &mut |value| {
        if let Some(mut hash) = value.hash_mut() {
            change(&mut hash, now_ms);
        }
        value.is_changed()
    })
}

/// Keeps the field's deadline.
fn set_field(db: &mut dyn Db, key: &[u8], field: &[u8], value: &[u8]) -> Result<(), RespValue> {
    db.check_growth(key, 1, field.len() + value.len())?;
    update(db, key, |hash, now_ms| {
        hash.insert_at(field, value, now_ms, true);
    })
}

/// Sets `field value ...` for the command `name`. Returns the number of new fields.
fn set_fields(db: &mut dyn Db, name: &str, key: &[u8], args: &[Bytes]) -> Result<usize, RespValue> {
    let (pairs, []) = args.as_chunks::<2>() else {
        return Err(wrong_arity(name));
    };
    db.check_growth(key, pairs.len(), total_bytes(args))?;
    let mut added = 0;
    update(db, key, |hash, now_ms| {
        for [field, value] in pairs {
            added += usize::from(hash.insert_at(field, value, now_ms, false));
        }
    })?;
    Ok(added)
}

/// `HSET key field value [field value ...]`.
fn hset(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    set_fields(db, "hset", &keys[0], args).map(number)
}

/// `HMSET key field value [field value ...]`.
fn hmset(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    set_fields(db, "hmset", &keys[0], args).map(|_| RespValue::OK)
}

/// `HSETNX key field value`.
fn hsetnx(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let is_new = read(db, &keys[0])?.get(&args[0]).is_none();
    if is_new {
        set_field(db, &keys[0], &args[0], &args[1])?;
    }
    Ok(flag(is_new))
}

/// `HDEL key field [field ...]`.
fn hdel(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut removed = 0;
    update(db, &keys[0], |hash, now_ms| {
        for field in args {
            let is_expired = hash.view().live_at(now_ms).is_expired(field);
            removed += usize::from(!is_expired && hash.remove(field));
        }
    })?;
    Ok(number(removed))
}

/// `HGETDEL key FIELDS numfields field [field ...]`.
fn hgetdel(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    read(db, &keys[0])?;
    take_fields(db, keys, counted_fields(args)?)
}

/// Removes fields and returns their values. A field that is named again is nil.
pub(super) fn take_fields(
    db: &mut dyn Db,
    keys: &[Bytes],
    fields: &[Bytes],
) -> Result<RespValue, RespValue> {
    let hash = read(db, &keys[0])?;
    let (mut taken, mut values) = (BTreeSet::new(), Vec::new());
    // The whole reply is charged first, so that one over the limit removes nothing.
    for field in fields {
        values.push(match hash.get(field) {
            Some(value) if taken.insert(&field[..]) => db.bulk(value)?,
            _ => db.charge_reply(1, 0).map(|()| RespValue::Null)?,
        });
    }
    hdel(db, keys, fields)?;
    Ok(RespValue::Array(values))
}

/// `HINCRBY key field increment`.
fn hincrby(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let delta = parse_i64(&args[1])?;
    let old = read(db, &keys[0])?.get(&args[0]).map_or(Ok(0), parse_i64);
    let old = old.map_err(|_| RespValue::error("ERR hash value is not an integer"))?;
    let sum = old
        .checked_add(delta)
        .ok_or_else(|| RespValue::error("ERR increment or decrement would overflow"))?;
    set_field(db, &keys[0], &args[0], sum.to_string().as_bytes())?;
    Ok(RespValue::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`. The sum is decimal, as that of `INCRBYFLOAT`.
fn hincrbyfloat(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let parse = |text: &[u8], error: &str| {
        let short = Some(text).filter(|text| text.len() <= FLOAT_BYTES_MAX);
        short.and_then(ParsedFloat::parse).ok_or_else(|| RespValue::error(error))
    };
    let ParsedFloat::Finite(delta) = parse(&args[1], "ERR value is not a valid float")? else {
        return Err(RespValue::error("ERR value is NaN or Infinity"));
    };
    let old = read(db, &keys[0])?.get(&args[0]).unwrap_or(b"0");
    let not_finite = || RespValue::error("ERR increment would produce NaN or Infinity");
    let ParsedFloat::Finite(old) = parse(old, "ERR hash value is not a float")? else {
        return Err(not_finite());
    };
    let sum = old.sum(&delta).ok_or_else(not_finite)?;
    let reply = db.bulk(sum.as_bytes())?;
    set_field(db, &keys[0], &args[0], sum.as_bytes())?;
    Ok(reply)
}

/// `HGET key field`.
fn hget(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    optional(db, read(db, &keys[0])?.get(&args[0]))
}

/// `HMGET key field [field ...]`.
fn hmget(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    values_of(db, read(db, &keys[0])?, args)
}

/// The value of each field, or nil.
pub(super) fn values_of(
    db: &dyn View,
    hash: LiveHash<'_>,
    fields: &[Bytes],
) -> Result<RespValue, RespValue> {
    let value = |field: &Bytes| match hash.get(field) {
        Some(value) => db.bulk(value),
        None => db.charge_reply(1, 0).map(|()| RespValue::Null),
    };
    fields.iter().map(value).collect::<Result<_, _>>().map(RespValue::Array)
}

/// `HEXISTS key field`.
fn hexists(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(flag(read(db, &keys[0])?.get(&args[0]).is_some()))
}

/// `HSTRLEN key field`.
fn hstrlen(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(number(read(db, &keys[0])?.get(&args[0]).map_or(0, <[u8]>::len)))
}

/// `HLEN key`.
fn hlen(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    Ok(number(read(db, &keys[0])?.len()))
}

/// `HGETALL key`.
fn hgetall(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    let pairs = read_ranked(db, &keys[0])?.iter();
    aggregate(db, FlatShape::Map, &mut pairs.flat_map(|(field, value)| [field, value]))
}

/// `HKEYS key`.
fn hkeys(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    aggregate(db, FlatShape::Array, &mut read_ranked(db, &keys[0])?.iter().map(|(field, _)| field))
}

/// `HVALS key`.
fn hvals(db: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    aggregate(db, FlatShape::Array, &mut read_ranked(db, &keys[0])?.iter().map(|(_, value)| value))
}

/// `HRANDFIELD key [count [WITHVALUES]]`.
fn hrandfield(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    if args.is_empty() {
        let hash = read_ranked(db, &keys[0])?;
        return optional(db, hash.by_rank(1)(db.random_below(hash.len())).map(|(field, _)| field));
    }
    let (count, with_values) = picks::parse(args, "withvalues")?;
    let hash = read_ranked(db, &keys[0])?;
    picks::charge(db, hash.len(), count)?;
    let ranks = picks::ranks(picks::seed(db), hash.len(), count);
    let pair_at = hash.by_rank(ranks.len());
    let pairs = ranks.map_while(pair_at);
    if with_values {
        aggregate(db, FlatShape::Pairs, &mut pairs.flat_map(|(field, value)| [field, value]))
    } else {
        aggregate(db, FlatShape::Array, &mut pairs.map(|(field, _)| field))
    }
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`.
fn hscan(db: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let cursor = arguments::cursor(&args[0])?;
    let (live, mut items) = (read(db, &keys[0])?, Vec::new());
    let hash = live.stored();
    if hash.is_empty() {
        return Ok(scan_reply(0, items));
    }
    let (options, with_values) = ScanOptions::of_pairs(&args[1..], "novalues", db.call_level())?;
    let size =
        |(field, value): (&[u8], &[u8])| field.len() + if with_values { value.len() } else { 0 };
    let mut sizes = hash.scan(cursor, options.count).1.map(size);
    let (next, pairs) = hash.scan(cursor, options.count_within_budget(&mut sizes));
    for (field, value) in pairs {
        if is_scanned(db, &options, field)? && !live.is_expired(field) {
            items.push(db.bulk(field)?);
            if with_values {
                items.push(db.bulk(value)?);
            }
        }
    }
    Ok(scan_reply(next, items))
}
