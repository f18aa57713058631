//! The commands on the deadlines of hash fields. Replies and keyspace events are those of Redis 8.8.

use bytes::Bytes;

use super::field_arguments::{
    EX, EXAT, FieldOptions, FieldTtl, PX, PXAT, TimeScale, conditional_fields, counted_fields,
};
use super::{read, take_fields, update, values_of};
use crate::collection::{HashMut, SMALL_BYTES_MAX, deadlines_size};
use crate::redis::call::{Db, TimeUse, View};
use crate::redis::cause::{Cause, causes};
use crate::redis::elements::{flag, total_bytes};
use crate::redis::row::access::{READ, READ_UPDATE, UPDATE};
use crate::redis::row::{ChangeProof, Row};
use crate::types::CallEffect::Expires;
use crate::types::{ExpireCondition, Level, RespValue};

causes! {
    HEXPIRE = 60, [("hexpire", b'h')], Del;
    HPERSIST = 61, [("hpersist", b'h')], Del;
    HEXPIRED = 62, [("hexpired", b'h')], Both;
    HSET_EXPIRE = 63, [("hset", b'h'), ("hexpire", b'h')], Del;
}

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("hexpire", -6, 117, Level::THREE, |db, keys, args| expire(db, "hexpire", EX, &keys[0], args))
        .flags(&["write", "fast"]).key(&[UPDATE]).effect(Expires)
        .about("hash", "Give fields a TTL in seconds")
        .note("As in Redis 8. See [field expiry](../guide/collections.md#expire-hash-fields)."),
    Row::write("hpexpire", -6, 118, Level::THREE, |db, keys, args| expire(db, "hpexpire", PX, &keys[0], args))
        .flags(&["write", "fast"]).key(&[UPDATE]).effect(Expires)
        .about("hash", "Give fields a TTL in milliseconds"),
    Row::write("hexpireat", -6, 119, Level::THREE, |db, keys, args| expire(db, "hexpireat", EXAT, &keys[0], args))
        .flags(&["write", "fast"]).key(&[UPDATE]).effect(Expires)
        .about("hash", "Make fields expire at a Unix time in seconds"),
    Row::write("hpexpireat", -6, 120, Level::THREE, |db, keys, args| expire(db, "hpexpireat", PXAT, &keys[0], args))
        .flags(&["write", "fast"]).key(&[UPDATE]).effect(Expires)
        .about("hash", "Make fields expire at a Unix time in milliseconds"),
    Row::read("httl", -5, 121, Level::THREE, |db, keys, args| times(db, EX, &keys[0], args))
        .flags(&["readonly", "fast"]).key(&[READ]).time_use(TimeUse::NamedFields)
        .about("hash", "Get the seconds that fields have left")
        .note("Rounds up, as Redis does. Valkey rounds to the nearest second."),
    Row::read("hpttl", -5, 122, Level::THREE, |db, keys, args| times(db, PX, &keys[0], args))
        .flags(&["readonly", "fast"]).key(&[READ]).time_use(TimeUse::NamedFields)
        .about("hash", "Get the milliseconds that fields have left"),
    Row::read("hexpiretime", -5, 123, Level::THREE, |db, keys, args| times(db, EXAT, &keys[0], args))
        .flags(&["readonly", "fast"]).key(&[READ]).time_use(TimeUse::NamedFields)
        .about("hash", "Get the deadlines of fields in Unix seconds"),
    Row::read("hpexpiretime", -5, 124, Level::THREE, |db, keys, args| times(db, PXAT, &keys[0], args))
        .flags(&["readonly", "fast"]).key(&[READ]).time_use(TimeUse::NamedFields)
        .about("hash", "Get the deadlines of fields in Unix milliseconds"),
    Row::write("hpersist", -5, 125, Level::THREE, hpersist).flags(&["write", "fast"]).key(&[UPDATE]).effect(Expires)
        .about("hash", "Keep fields without a deadline"),
    Row::write("hgetex", -5, 126, Level::THREE, hgetex).flags(&["write", "fast"]).key(&[READ_UPDATE]).effect(Expires)
        .about("hash", "Read fields and change their deadlines"),
    Row::write("hsetex", -6, 127, Level::THREE, hsetex).flags(&["write", "denyoom", "fast"]).key(&[UPDATE])
        .effect(Expires).proof(ChangeProof::Positive)
        .about("hash", "Write fields together with their deadlines")
        .note("Also takes Valkey's `NX` and `XX`, which test the key."),
];

// The replies for one field.
const ABSENT: i64 = -2;
const NO_DEADLINE: i64 = -1;
const UNCHANGED: i64 = 0;
const CHANGED: i64 = 1;
const REMOVED: i64 = 2;
/// Charged to the reply for each number.
const NUMBER_BYTES: usize = 8;

/// Checks that the hash can take `added` and deadlines for `fields`.
fn check_room<'a>(
    db: &dyn Db,
    key: &[u8],
    fields: impl ExactSizeIterator<Item = &'a Bytes>,
    added: &[Bytes],
) -> Result<(), RespValue> {
    let (elements, bytes) = deadlines_size(fields.len(), fields.map(Bytes::len).sum());
    // A deadline needs the large form, so the estimate must be of that form.
    db.check_growth(
        key,
        elements + added.len() / 2,
        SMALL_BYTES_MAX.max(bytes + total_bytes(added)),
    )
}

fn change_field(
    hash: &mut HashMut<'_>,
    now_ms: u64,
    field: &[u8],
    ttl: FieldTtl,
    condition: ExpireCondition,
) -> i64 {
    let live = hash.view().live_at(now_ms);
    if live.get(field).is_none() {
        return ABSENT;
    }
    let allows = |ttl_ms| {
        condition == ExpireCondition::Always
            || condition.allows(live.ttl_ms(field).unwrap_or(u64::MAX), ttl_ms)
    };
    match ttl {
        FieldTtl::Keep => UNCHANGED,
        FieldTtl::AfterMs(ttl_ms) if !allows(ttl_ms) => UNCHANGED,
        FieldTtl::AfterMs(0) => {
            hash.remove(field);
            REMOVED
        }
        FieldTtl::AfterMs(ttl_ms) => {
            hash.expire_after(field, now_ms, ttl_ms);
            CHANGED
        }
        FieldTtl::Clear => {
            if hash.persist(field) {
                CHANGED
            } else {
                NO_DEADLINE
            }
        }
    }
}

/// Changes the deadlines of fields, and replies with a number for each.
fn change_fields(
    db: &mut dyn Db,
    key: &[u8],
    fields: &[Bytes],
    ttl: FieldTtl,
    condition: ExpireCondition,
) -> Result<RespValue, RespValue> {
    let cause = match ttl {
        FieldTtl::Keep | FieldTtl::Clear => Cause::HPERSIST,
        FieldTtl::AfterMs(0) => Cause::HDEL,
        FieldTtl::AfterMs(_) => check_room(db, key, fields.iter(), &[]).map(|()| Cause::HEXPIRE)?,
    };
    db.set_cause(cause);
    let mut replies = Vec::with_capacity(fields.len());
    update(db, key, |hash, now_ms| {
        let outcomes = fields.iter().map(|field| change_field(hash, now_ms, field, ttl, condition));
        replies.extend(outcomes.map(RespValue::Integer));
    })?;
    Ok(RespValue::Array(replies))
}

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS numfields field [field ...]`, on any scale.
fn expire(
    db: &mut dyn Db,
    name: &str,
    scale: TimeScale,
    key: &[u8],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    read(db, key)?;
    let ttl_ms = scale.ttl_ms(db, name, &args[0])?;
    let (condition, fields) = conditional_fields(&args[1..])?;
    db.charge_reply(fields.len(), fields.len() * NUMBER_BYTES)?;
    change_fields(db, key, fields, FieldTtl::AfterMs(ttl_ms), condition)
}

/// `HPERSIST key FIELDS numfields field [field ...]`.
fn hpersist(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    read(db, &keys[0])?;
    let fields = counted_fields(args)?;
    db.charge_reply(fields.len(), fields.len() * NUMBER_BYTES)?;
    change_fields(db, &keys[0], fields, FieldTtl::Clear, ExpireCondition::Always)
}

/// `HTTL key FIELDS numfields field [field ...]`, on any scale.
fn times(
    db: &dyn View,
    scale: TimeScale,
    key: &[u8],
    args: &[Bytes],
) -> Result<RespValue, RespValue> {
    let (hash, fields) = (read(db, key)?, counted_fields(args)?);
    db.charge_reply(fields.len(), fields.len() * NUMBER_BYTES)?;
    // The wall time is that of the last log entry, as the TTL is.
    let passed_ms = if scale.is_absolute { 0 } else { db.now_ms() - db.log_time_ms() };
    let time_of = |field: &Bytes| {
        Ok(RespValue::Integer(match hash.ttl_ms(field) {
            Some(ttl_ms) => {
                // Another read may have brought a later time than the one at which this field was found alive.
                let ttl_ms = ttl_ms.saturating_sub(passed_ms).max(1);
                let time = scale.now_ms(db)?.saturating_add(ttl_ms).div_ceil(scale.unit_ms);
                i64::try_from(time).unwrap_or(i64::MAX)
            }
            None => hash.get(field).map_or(ABSENT, |_| NO_DEADLINE),
        }))
    };
    fields.iter().map(time_of).collect::<Result<_, _>>().map(RespValue::Array)
}

/// `HGETEX key [EX time | PX time | EXAT time | PXAT time | PERSIST] FIELDS numfields field [field ...]`.
fn hgetex(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let hash = read(db, &keys[0])?;
    let FieldOptions { fields, ttl, .. } = FieldOptions::parse(db, "hgetex", args)?;
    if ttl == Some(FieldTtl::AfterMs(0)) {
        db.set_cause(Cause::HDEL);
        return take_fields(db, keys, fields);
    }
    let values = values_of(db, hash, fields)?;
    change_fields(db, &keys[0], fields, ttl.unwrap_or(FieldTtl::Keep), ExpireCondition::Always)?;
    Ok(values)
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX time | ... | KEEPTTL] FIELDS numfields field value [field value ...]`.
fn hsetex(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (key, options) = (&keys[0], FieldOptions::parse(db, "hsetex", args)?);
    let (hash, pairs) = (read(db, key)?, options.fields.as_chunks::<2>().0);
    let fields = || pairs.iter().map(|[field, _]| field);
    if options.if_key_exists.is_some_and(|exists| exists == hash.is_empty())
        || options
            .if_fields_exist
            .is_some_and(|exist| fields().any(|field| hash.get(field).is_some() != exist))
    {
        return Ok(flag(false));
    }
    let ttl = options.ttl.unwrap_or(FieldTtl::Clear);
    if let FieldTtl::AfterMs(1..) = ttl {
        check_room(db, key, fields(), options.fields)?;
        db.set_cause(Cause::HSET_EXPIRE);
    } else {
        db.check_growth(key, pairs.len(), total_bytes(options.fields))?;
        db.set_cause(Cause::HSET);
    }
    update(db, key, |hash, now_ms| {
        for [field, value] in pairs {
            hash.insert_at(field, value, now_ms, ttl != FieldTtl::Clear);
            if let FieldTtl::AfterMs(ttl_ms @ 1..) = ttl {
                hash.expire_after(field, now_ms, ttl_ms);
            }
        }
    })?;
    if ttl == FieldTtl::AfterMs(0) {
        change_fields(db, key, &Vec::from_iter(fields().cloned()), ttl, ExpireCondition::Always)?;
    }
    Ok(flag(true))
}
