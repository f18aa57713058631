//! `DUMP` and `RESTORE` (ADR 0028).
//!
//! With `limits.value_max` at 128 MiB, a payload may expand to 512 MiB and 32 million elements. A higher limit raises
//! both in proportion. A restored string is not compressed. After `DUMP`, a consumer's `inactive` time equals its
//! `idle` time.
//!
//! A shard serves other requests while it restores a large collection. They wait if the `RESTORE` is in a script, or in
//! a transaction or pipeline over several shards. They can also wait if a field of the value expires meanwhile.

use bytes::Bytes;

use crate::rdb::{
    self, EncodedValue, LoadedValue, ModuleId, ParsedPayload, RdbClock, RdbType, RdbWriter,
    ValueSize,
};
use crate::redis::call::{Db, Ttl, View};
use crate::redis::cause::Cause;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::row::Row;
use crate::redis::row::access::{OVERWRITE, READ};
use crate::types::{CallEffect, Level, LimitSetting, RespValue};

pub(crate) const RESTORE_ID: u16 = 681;

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::read("dump", 2, 680, Level::THREE, dump).flags(&["readonly"]).key(&[READ])
        .about("generic", "Encode the value of a key for RESTORE")
        .effect(CallEffect::Dumps)
        .note("Not compressed. [Some payloads](../guide/migrating.md#copy-single-keys) need a recent Redis."),
    Row::write("restore", -4, RESTORE_ID, Level::THREE, restore).flags(&["write", "denyoom"]).key(&[OVERWRITE])
        .about("generic", "Store a value that DUMP encoded").categories(&["@keyspace", "@dangerous"])
        .loads(restored_bytes).level_of_options(payload_level).cause(Cause::RESTORE)
        .note("Reads [payloads](../guide/migrating.md#copy-single-keys) of Redis 6 to 8 and Valkey. `FREQ` is capped at \
            31. `IDLETIME` has no effect, because idle times are not replicated."),
];

/// Only a value with times needs the group to know the wall time.
fn clock(view: &dyn View, has_times: bool) -> Result<RdbClock, RespValue> {
    let wall_ms = if has_times { view.wall_ms()? } else { 0 };
    Ok(RdbClock { log_time_ms: view.log_time_ms(), wall_ms })
}

/// `DUMP key`.
fn dump(view: &dyn View, keys: &[Bytes], _: &[Bytes]) -> Result<RespValue, RespValue> {
    let charge = |bytes| view.charge_reply(0, bytes);
    let mut writer = RdbWriter::new(&charge);
    let layout = match view.any_collection(&keys[0]) {
        Ok(None) => return Ok(RespValue::Null),
        Ok(Some(value)) => {
            let has_times = !value.side().is_empty();
            view.charge_scan(value.len() + value.side().len(), 0)?;
            if value.records().is_some() {
                view.charge_lookups(value.len(), value.logical_bytes() as usize)?;
            }
            if has_times && value.hash().is_some() {
                view.charge_lookups(value.len(), 0)?;
            }
            writer.collection(value, clock(view, has_times)?)?
        }
        Err(_) => writer.string(&view.string(&keys[0])?.unwrap_or_default())?,
    };
    Ok(RespValue::Bulk(writer.into_payload(layout).into()))
}

#[derive(Default)]
struct RestoreOptions {
    replaces: bool,
    is_absolute: bool,
    frequency: Option<u8>,
}

impl RestoreOptions {
    fn parse(args: &[Bytes]) -> Result<Self, RespValue> {
        let (mut options, mut has_idle_time, mut args) = (Self::default(), false, args.iter());
        while let Some(option) = args.next() {
            let mut number = || parse_i64(args.next().ok_or_else(syntax_error)?);
            if is(option, "replace") {
                options.replaces = true;
            } else if is(option, "absttl") {
                options.is_absolute = true;
            } else if is(option, "idletime") && options.frequency.is_none() {
                u64::try_from(number()?).map_err(|_| invalid("IDLETIME", ""))?;
                has_idle_time = true;
            } else if is(option, "freq") && !has_idle_time {
                options.frequency =
                    Some(u8::try_from(number()?).map_err(|_| invalid("FREQ", " and <= 255"))?);
            } else {
                return Err(syntax_error());
            }
        }
        Ok(options)
    }
}

fn invalid(name: &str, upper_bound: &str) -> RespValue {
    RespValue::error(format!("ERR Invalid {name} value, must be >= 0{upper_bound}"))
}

impl From<rdb::Error> for RespValue {
    fn from(error: rdb::Error) -> Self {
        match error {
            rdb::Error::Footer => {
                RespValue::error("ERR DUMP payload version or checksum are wrong")
            }
            rdb::Error::Damaged => RespValue::error("ERR Bad data format"),
            rdb::Error::TooLarge => {
                let text = "ERR value: the payload expands beyond the limit (limits.value_max)";
                RespValue::over_limit(text, LimitSetting::Value)
            }
            rdb::Error::Unsupported(_) | rdb::Error::InvalidDocument => {
                RespValue::error(format!("ERR Bad data format: {error}"))
            }
            rdb::Error::UnfinishedFilter => RespValue::error(format!("ERR {error}")),
        }
    }
}

/// The level that added the payload's type, if it is a module's.
fn payload_level(args: &[Bytes]) -> Level {
    let id = args[1].split_first().and_then(|(byte, value)| ModuleId::of_value(*byte, value));
    id.and_then(|id| id.layout()?.collection_type()).map_or(Level::ONE, |of| of.level())
}

/// 0 for a payload that `restore` refuses.
fn restored_bytes(args: &[Bytes], value_bytes_max: usize) -> u64 {
    let mut size = ValueSize::default();
    let value = EncodedValue::of_payload(&args[1], value_bytes_max, &mut size);
    value.map_or(0, |value| size.logical_bytes(value.layout))
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`.
fn restore(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (key, options) = (&keys[0], RestoreOptions::parse(&args[2..])?);
    let exists = !matches!(db.any_collection(key), Ok(None));
    if exists && !options.replaces {
        return Err(RespValue::error("BUSYKEY Target key name already exists."));
    }
    let ttl = match u64::try_from(parse_i64(&args[0])?).map_err(|_| invalid("TTL", ""))? {
        0 => Ttl::Reset,
        at_ms if options.is_absolute => Ttl::AfterMs(at_ms.saturating_sub(db.wall_ms()?)),
        ttl_ms => Ttl::AfterMs(ttl_ms),
    };
    let mut size = ValueSize::default();
    let prebuilt = db.prebuilt(&args[1]);
    let parsed = match &prebuilt {
        // A record of level 3 gets the errors of that level.
        _ if payload_level(args) > db.call_level() => {
            rdb::unseal(&args[1]).and(Err(rdb::Error::MODULE_DATA))
        }
        Some(prebuilt) => Ok(prebuilt.parsed(&mut size)),
        None => ParsedPayload::new(&args[1], db.value_bytes_max(), db.seed(), &mut size),
    };
    db.charge_scan(size.elements, size.inflated_bytes)?;
    let value = load(db, key, parsed?, size, args[1].len())?;
    match (value, ttl) {
        (_, Ttl::AfterMs(0)) if exists => db.delete(key)?,
        (_, Ttl::AfterMs(0)) => {}
        (LoadedValue::String(string), ttl) => db.set_string(key, &string, ttl)?,
        (LoadedValue::Collection(collection), ttl) => db.store_with(key, collection, ttl)?,
    }
    if let Some(frequency) = options.frequency {
        db.set_frequency(key, frequency);
    }
    Ok(RespValue::OK)
}

/// Charges a measured value, and builds it.
fn load<'a>(
    db: &dyn Db,
    key: &[u8],
    parsed: ParsedPayload<'a>,
    size: ValueSize,
    payload_bytes: usize,
) -> Result<LoadedValue<'a>, RespValue> {
    let layout = parsed.encoded.layout;
    if layout == RdbType::Json {
        // The upper bound is several times the usual size, so the text stands for the document until that is built.
        db.charge_scan(0, size.bytes)?;
        db.charge_scratch(size.inflated_bytes)?;
        db.charge_memory(size.bytes.saturating_sub(payload_bytes))?;
        let value = parsed.load(clock(db, false)?)?;
        if let LoadedValue::Collection(document) = &value {
            let bytes = document.view().logical_bytes() as usize;
            db.charge_memory(bytes.saturating_sub(size.bytes.max(payload_bytes)))?;
        }
        return Ok(value);
    }
    db.charge_lookups(size.elements, size.bytes)?;
    if layout != RdbType::String {
        let bytes = size.logical_bytes(layout);
        db.check_collection_bytes(key, bytes)?;
        db.charge_memory((bytes as usize).saturating_sub(payload_bytes))?;
    }
    if layout == RdbType::Bloom {
        db.charge_scratch(size.inflated_bytes)?;
    }
    Ok(parsed.load(clock(db, size.has_times)?)?)
}
