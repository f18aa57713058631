//! String commands: the `GET` and `SET` families, `APPEND`, `GETRANGE`, `MGET`, `MSET`.
//!
//! Other commands treat a string as a number (`counters.rs`, `bounded_counter.rs`) or as bits (`bits.rs`), or compare two
//! strings (`lcs.rs`).

mod bit_operations;
pub(super) mod bits;
pub(super) mod bounded_counter;
pub(super) mod counters;
pub(super) mod lcs;

use std::mem::discriminant;

use crate::types::RespValue;
use crate::types::commands::fields::value_digest;
use crate::types::commands::tied_steps::tied;
use crate::types::{
    Answer, Append, Command, Condition, Error, Expiry, GetRange, LimitSetting, Query, Reason,
    Reply, Set, SetRange, ShardAnswer, TransactionStep, Watch,
};
use bytes::Bytes;

use super::error_reply::{error_reply, partial_error_reply};
use super::parse::{is, key, parse_i64, syntax_error, value};
use super::plan::{Context, Plan, render, steps};
use super::row::{ChangeProof, Row};
use super::time::Unit;
use crate::types::request::{Multi, Operation, Response};
use crate::types::validate;

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::typed("append", 3, append).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "insert"]])
        .about("string", "Append a value to a key"),
    Row::typed("digest", 2, digest).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("string", "Get the digest of the value stored in a key")
        .note("As in Redis 8.4: the 64-bit XXH3 hash of the value, as 16 hexadecimal digits. The node reads the whole \
            value, as for `GET`."),
    Row::typed("get", 2, get).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("string", "Get the value of a key"),
    Row::typed("getrange", 4, get_range).flags(&["readonly"]).key(&[&["RO", "access"]])
        .about("string", "Get a substring of the string stored at a key"),
    Row::typed("getset", 3, get_set).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Set the string value of a key and return its old value"),
    Row::typed("mget", -2, mget).flags(&["readonly", "fast"]).keys(1, -1, 1, &[&["RO", "access"]])
        .about("string", "Get the values of all the given keys")
        .note("Atomic over shards by setting."),
    Row::typed("mset", -3, mset).flags(&["write", "denyoom"]).keys(1, -1, 2, &[&["OW", "update"]])
        .about("string", "Set multiple keys to multiple values")
        .proof(ChangeProof::Status)
        .note("Atomic by setting, and has the limits of `EXEC`. With `per-shard`, if one of \
            several shards fails, the error says how many keys changed."),
    Row::typed("msetex", -4, mset_ex).flags(&["write", "denyoom", "movablekeys"])
        .counted_keys(1, 2, &[&["OW", "update"]])
        .about("string", "Set multiple keys with one expiration, optionally only if none or all of them exist")
        .note("As in Redis 8.4. Has the limits of `EXEC`, with each key counted twice."),
    Row::typed("msetnx", -3, mset_nx).flags(&["write", "denyoom"]).keys(1, -1, 2, &[&["OW", "insert"]])
        .about("string", "Set multiple keys to multiple values, only if none of the keys exist"),
    Row::typed("psetex", 4, set_ex).flags(&["write", "denyoom"]).key(&[&["OW", "update"]])
        .about("string", "Set the value and expiration in milliseconds of a key")
        .proof(ChangeProof::Status),
    Row::typed("set", -3, set).flags(&["write", "denyoom"])
        .key(&[&["RW", "access", "update", "variable_flags"]]).access_of_call(key_flags_of_set)
        .about("string", "Set the string value of a key")
        .proof(ChangeProof::Status).no_proof_if(has_absolute_deadline)
        .note("Supports `NX XX GET EX PX EXAT PXAT KEEPTTL`. It adds `IFEQ` (Valkey 8.1, Redis 8.4) and `IFNE` (Redis \
            8.4), which compare bytes. The comparison value has the size limit of a value. Key, value and \
            comparison value together must fit `limits.request_max`. `IFDEQ` and `IFDNE` (Redis 8.4) compare the value's \
            `DIGEST`. A digest must have exactly 16 hexadecimal digits, even if the key is \
            absent."),
    Row::typed("setex", 4, set_ex).flags(&["write", "denyoom"]).key(&[&["OW", "update"]])
        .about("string", "Set the value and expiration of a key")
        .proof(ChangeProof::Status),
    Row::typed("setnx", 3, set_nx).flags(&["write", "denyoom", "fast"]).key(&[&["OW", "insert"]])
        .about("string", "Set the value of a key, only if the key does not exist")
        .proof(ChangeProof::Positive),
    Row::typed("setrange", 4, set_range).flags(&["write", "denyoom"]).key(&[&["RW", "update"]])
        .about("string", "Overwrite part of a string at key starting at the specified offset")
        .note("`ERR string exceeds maximum allowed size (proto-max-bulk-len)` comes at `limits.value_max`. With an \
            empty value, the command is a read that is never stale."),
    Row::typed("strlen", 2, strlen).flags(&["readonly", "fast"]).key(&[&["RO"]])
        .about("string", "Get the length of the value stored in a key"),
    Row::typed("substr", 4, get_range).flags(&["readonly"]).key(&[&["RO", "access"]])
        .about("string", "Get a substring of the string stored at a key"),
];

/// Redis's text for a value that would be too long; its limit is 512 MB, ours
/// `limits.value_max`.
pub(crate) const TOO_LONG: &str = "ERR string exceeds maximum allowed size (proto-max-bulk-len)";

/// Characters of a digest: 64 bits in hexadecimal.
const DIGEST_CHARS: usize = 16;
const BAD_DIGEST: &str = "ERR must be exactly 16 hexadecimal characters";

/// `GET key`.
fn get(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::one(steps::get(key(&args[1], context)?), render::value))
}

/// `DIGEST key`: the digest that `IFDEQ` and `IFDNE` compare with.
fn digest(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::one(steps::get(key(&args[1], context)?), |result| match render::value(result) {
        RespValue::Bulk(value) => RespValue::Bulk(format!("{:016x}", value_digest(&value)).into()),
        null_or_error => null_or_error,
    }))
}

/// `STRLEN key`.
fn strlen(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    Ok(Plan::one(steps::length(key(&args[1], context)?), value_bytes))
}

/// `GETRANGE key start end`, and `SUBSTR`, its old name.
fn get_range(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (start, end) = (parse_i64(&args[2])?, parse_i64(&args[3])?);
    let key = key(&args[1], context)?;
    Ok(Plan::one(TransactionStep::Read(Query::GetRange(GetRange { key, start, end })), |result| {
        render::answer(result, |answer| match answer {
            ShardAnswer::Read { answer: Answer::Value(found), .. } => {
                let part = found.as_ref().map(|found| found.value.data.clone());
                Some(RespValue::Bulk(part.unwrap_or_default()))
            }
            _ => None,
        })
    }))
}

/// `APPEND key value`.
fn append(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (key, value) = (key(&args[1], context)?, value(&args[2], context)?);
    Ok(Plan::one(
        TransactionStep::Write(Command::Append(Append { key, value, new_ttl_ms: None })),
        length,
    ))
}

/// `SETRANGE key offset value`. With an empty value it is a read, as in Redis.
fn set_range(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let offset = u64::try_from(parse_i64(&args[2])?)
        .map_err(|_| RespValue::error("ERR offset is out of range"))?;
    let (key, value) = (key(&args[1], context)?, value(&args[3], context)?);
    if value.data.is_empty() {
        return Ok(Plan::one(steps::length(key), value_bytes));
    }
    let bytes = offset.saturating_add(value.data.len() as u64);
    if bytes > context.limits.string_max() as u64 {
        return Err(RespValue::over_limit(TOO_LONG, LimitSetting::Value));
    }
    Ok(Plan::one(
        TransactionStep::Write(Command::SetRange(SetRange {
            key,
            offset,
            value,
            new_ttl_ms: None,
        })),
        length,
    ))
}

/// Whether Redis gives `TOO_LONG` too, so that a client may expect it. A bit offset past its limit has another error.
pub fn is_too_long_for_redis(args: &[Bytes]) -> bool {
    const REDIS_STRING_BYTES_MAX: u64 = 512 << 20;
    let [name, _, offset, value] = args else { return false };
    let offset = std::str::from_utf8(offset).ok().and_then(|text| text.parse::<u64>().ok());
    name.eq_ignore_ascii_case(b"setrange")
        && offset.is_some_and(|offset| {
            offset.saturating_add(value.len() as u64) > REDIS_STRING_BYTES_MAX
        })
}

fn value_bytes(result: Result<ShardAnswer, Error>) -> RespValue {
    render::string_meta(result, |meta| render::integer(meta.map_or(0, |meta| meta.value_bytes)))
}

fn length(result: Result<ShardAnswer, Error>) -> RespValue {
    match result {
        Err(Error { reason: Reason::TooLarge { .. }, .. }) => {
            RespValue::over_limit(TOO_LONG, LimitSetting::Value)
        }
        result => render::length(result),
    }
}

/// Makes a condition of the argument that follows its keyword.
pub type Comparison = fn(&Bytes, &Context<'_>) -> Result<Condition, RespValue>;

/// The comparison that `IFEQ`, `IFNE`, `IFDEQ` or `IFDNE` selects. `None` for any other argument.
pub fn comparison(keyword: &[u8]) -> Option<Comparison> {
    if is(keyword, "ifeq") {
        Some(|arg, context| compared(arg, context).map(Condition::IfValue))
    } else if is(keyword, "ifne") {
        Some(|arg, context| compared(arg, context).map(Condition::IfNotValue))
    } else if is(keyword, "ifdeq") {
        Some(|arg, _| parse_digest(arg).map(Condition::IfDigest))
    } else if is(keyword, "ifdne") {
        Some(|arg, _| parse_digest(arg).map(Condition::IfNotDigest))
    } else {
        None
    }
}

fn parse_digest(arg: &[u8]) -> Result<u64, RespValue> {
    let next =
        |digest: u64, byte: &u8| Some(digest << 4 | u64::from(char::from(*byte).to_digit(16)?));
    let digest = (arg.len() == DIGEST_CHARS).then(|| arg.iter().try_fold(0, next));
    digest.flatten().ok_or_else(|| RespValue::error(BAD_DIGEST))
}

/// A value to compare with, within the limits of the front end.
///
/// # Errors
/// If the value is too long. The error names the limit.
pub fn compared(arg: &Bytes, context: &Context<'_>) -> Result<Bytes, RespValue> {
    let (bytes, bytes_max) = (arg.len(), context.limits.value_max);
    if bytes > bytes_max {
        let setting = context.limits.value_setting();
        return Err(error_reply(&validate::too_long("condition", bytes, bytes_max, setting)));
    }
    Ok(arg.clone())
}

/// The options of `SET`, as `parseExtendedStringArgumentsOrReply` of Redis takes them: in any order, the
/// last of the same kind counts, and only one kind of condition and of expiry.
struct Options<'a> {
    condition: Condition,
    get: bool,
    keep_ttl: bool,
    time: Option<(Unit, &'a Bytes)>,
}

impl<'a> Options<'a> {
    fn parse(rest: &'a [Bytes], context: &Context<'_>) -> Result<Self, RespValue> {
        let condition = Condition::Always;
        let mut options = Options { condition, get: false, keep_ttl: false, time: None };
        let mut rest = rest.iter();
        while let Some(keyword) = rest.next() {
            match keyword {
                keyword if is(keyword, "nx") => options.only(Condition::IfAbsent)?,
                keyword if is(keyword, "xx") => options.only(Condition::IfPresent)?,
                keyword if is(keyword, "get") => options.get = true,
                keyword if is(keyword, "keepttl") && options.time.is_none() => {
                    options.keep_ttl = true
                }
                keyword => {
                    if let Some(condition) = comparison(keyword) {
                        let value = rest.next().ok_or_else(syntax_error)?;
                        options.only(condition(value, context)?)?;
                        continue;
                    }
                    let unit = Unit::of_option(keyword).ok_or_else(syntax_error)?;
                    let same = options.time.is_none_or(|(other, _)| other == unit);
                    if options.keep_ttl || !same {
                        return Err(syntax_error());
                    }
                    options.time = Some((unit, rest.next().ok_or_else(syntax_error)?));
                }
            }
        }
        Ok(options)
    }

    /// The expiry that the options give. `name` is the command, for errors.
    fn expiry(&self, name: &str, context: &Context<'_>) -> Result<Expiry, RespValue> {
        match self.time {
            Some((unit, time)) => unit.positive(time, name, context),
            None if self.keep_ttl => Ok(Expiry::Keep),
            None => Ok(Expiry::Never),
        }
    }

    fn only(&mut self, condition: Condition) -> Result<(), RespValue> {
        let same = discriminant(&self.condition) == discriminant(&condition);
        if !same && self.condition != Condition::Always {
            return Err(syntax_error());
        }
        self.condition = condition;
        Ok(())
    }
}

/// The key flags of `SET`: `GET` or a comparison anywhere in the options makes it read the key.
fn key_flags_of_set(args: &[Bytes]) -> &'static [&'static str] {
    let mut rest = args.iter().skip(3);
    match rest.clone().any(|keyword| is(keyword, "get")) {
        true => &["RW", "access", "update"],
        false if rest.any(|keyword| comparison(keyword).is_some()) => &["RW", "update"],
        false => &["OW", "update"],
    }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET]
/// [EX | PX | EXAT | PXAT time | KEEPTTL]`.
fn set(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let options = Options::parse(&args[3..], context)?;
    let expiry = options.expiry(command.name, context)?;
    let (key, value) = (key(&args[1], context)?, value(&args[2], context)?);
    let set = Set::new(key, value, expiry, options.condition);
    Ok(match options.get {
        true => Plan::one(TransactionStep::Write(Command::GetSet(set)), old),
        false => Plan::one(TransactionStep::Write(Command::Set(set)), ok_or_nothing),
    })
}

/// `SETNX key value`.
fn set_nx(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (key, value) = (key(&args[1], context)?, value(&args[2], context)?);
    let (expiry, condition) = (Expiry::Never, Condition::IfAbsent);
    let set = Command::Set(Set::new(key, value, expiry, condition));
    Ok(Plan::one(TransactionStep::Write(set), render::took_effect))
}

/// `SETEX key seconds value`, `PSETEX key milliseconds value`.
fn set_ex(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let unit = Unit { seconds: command.name == "setex", relative: true };
    let expiry = unit.positive(&args[2], command.name, context)?;
    let (key, value) = (key(&args[1], context)?, value(&args[3], context)?);
    let set = Set::new(key, value, expiry, Condition::Always);
    Ok(Plan::one(TransactionStep::Write(Command::Set(set)), render::ok))
}

fn ok_or_nothing(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Set { .. }) => Some(RespValue::OK),
        ShardAnswer::Written(Reply::ConditionFailed { .. }) => Some(RespValue::Null),
        _ => None,
    })
}

/// The key's previous value, whether or not the write took effect.
fn old(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Swapped { old, .. }) => Some(render::bulk(old.as_deref())),
        ShardAnswer::Written(Reply::NotSwapped { current }) => {
            Some(render::bulk(current.as_deref()))
        }
        _ => None,
    })
}

/// `GETSET key value`: the key loses its deadline.
fn get_set(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (key, value) = (key(&args[1], context)?, value(&args[2], context)?);
    let (expiry, condition) = (Expiry::Never, Condition::Always);
    let swap = Command::GetSet(Set::new(key, value, expiry, condition));
    Ok(Plan::one(TransactionStep::Write(swap), old))
}

/// `MGET key [key ...]`. Keys of one shard are read atomically only when batched with writes.
fn mget(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let keys = args[1..].iter().map(|arg| key(arg, context));
    let steps =
        keys.map(|key| key.map(steps::get)).collect::<Result<Vec<TransactionStep>, RespValue>>()?;
    let count = steps.len();
    Ok(Plan::many(steps, move |results| {
        let value = |result| match result {
            Err(Error { reason: Reason::WrongKind, .. }) => RespValue::Null,
            result => render::value(result),
        };
        let values: Vec<RespValue> = results.take(count).map(value).collect();
        let failed = values.iter().position(|value| matches!(value, RespValue::Error(_)));
        match failed {
            Some(at) => values.into_iter().nth(at).expect("it was found there"),
            None => RespValue::Array(values),
        }
    }))
}

/// `MSET key value [key value ...]`.
fn mset(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let steps = tied(sets(command, args, context)?);
    Ok(Plan::many(steps, |results| {
        render::tally(results).map_or_else(|error| error, |_| RespValue::OK)
    }))
}

/// `MSETNX key value [key value ...]`.
fn mset_nx(
    command: &'static Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    Ok(all_or_none(sets(command, args, context)?, &Condition::IfAbsent, context))
}

/// `MSETEX numkeys key value [key value ...] [NX | XX] [EX | PX | EXAT | PXAT time | KEEPTTL]`.
fn mset_ex(
    command: &'static Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let count = parse_i64(&args[1]).ok().filter(|count| (1..=i64::from(i32::MAX)).contains(count));
    let count = count.and_then(|count| usize::try_from(count).ok());
    let count = count.ok_or_else(|| RespValue::error("ERR invalid numkeys value"))?;
    let Some((pairs, rest)) = args[2..].split_at_checked(2 * count) else {
        return Err(RespValue::error("ERR wrong number of key-value pairs"));
    };
    let options = Options::parse(rest, context)?;
    let compares = !matches!(
        options.condition,
        Condition::Always | Condition::IfAbsent | Condition::IfPresent
    );
    if options.get || compares {
        return Err(syntax_error());
    }
    let expiry = options.expiry(command.name, context)?;
    let steps = pairs.as_chunks::<2>().0.iter().map(|pair| {
        let (key, value) = (key(&pair[0], context)?, value(&pair[1], context)?);
        let set = Set::new(key, value, expiry, Condition::Always);
        Ok(TransactionStep::Write(Command::Set(set)))
    });
    Ok(all_or_none(steps.collect::<Result<_, RespValue>>()?, &options.condition, context))
}

/// A transaction that watches all its keys: each must meet the condition and must not hold a lock.
fn all_or_none(steps: Vec<TransactionStep>, condition: &Condition, context: &Context<'_>) -> Plan {
    let keys = steps.iter().filter_map(TransactionStep::key);
    let watches = keys.map(|key| Watch::new(key.clone(), condition.clone())).collect();
    let multi = Multi { consistency: context.consistency, ..Multi::transaction(watches, steps) };
    Plan::operation(Operation::Multi(multi), set_all)
}

fn sets(
    command: &'static Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Vec<TransactionStep>, RespValue> {
    if args.len().is_multiple_of(2) {
        return Err(command.wrong_arity());
    }
    let pairs = args[1..].as_chunks::<2>().0.iter();
    pairs.map(|pair| Ok(steps::set(key(&pair[0], context)?, value(&pair[1], context)?))).collect()
}

/// 1 if all keys were set, 0 if one of them did not meet the condition.
fn set_all(result: Result<Response, Error>) -> RespValue {
    let results = match result {
        Ok(Response::Multi(results)) => results,
        Ok(Response::Shard(ShardAnswer::Written(Reply::Aborted { .. }))) => {
            return RespValue::Integer(0);
        }
        Ok(_) => return error_reply(&ShardAnswer::mismatch()),
        Err(error) => return error_reply(&error),
    };
    let set = results.iter().filter(|result| result.is_ok()).count();
    match results.into_iter().find_map(Result::err) {
        Some(error) => partial_error_reply(&error, set),
        None => RespValue::Integer(1),
    }
}

/// With a deadline in the past, `SET` replies `OK` and leaves an absent key unchanged.
fn has_absolute_deadline(args: &[Bytes]) -> bool {
    args[3..].iter().any(|option| is(option, "exat") || is(option, "pxat"))
}

#[cfg(test)]
mod tests;
