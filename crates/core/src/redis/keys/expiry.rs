//! Expiry: the `EXPIRE` family, `PERSIST`, `GETEX` and the `TTL` family.

use crate::types::RespValue;
use crate::types::{Command, Expire, ExpireCondition, Expiry, Meta, Reason, TransactionStep};
use bytes::Bytes;

use crate::redis::error_reply::error_reply;
use crate::redis::parse::{is, key, parse_i64, syntax_error};
use crate::redis::plan::{Context, Plan, render, steps};
use crate::redis::row::Row;
use crate::redis::time::Unit;

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("expire", -3, expire).flags(&["write", "fast"]).key(&[&["RW", "update"]])
        .about("generic", "Set a key's time to live in seconds"),
    Row::typed("expireat", -3, expire).flags(&["write", "fast"]).key(&[&["RW", "update"]])
        .about("generic", "Set the expiration for a key as a UNIX timestamp")
        .note("Returns `TRYAGAIN` while no majority of the nodes agrees on the wall-clock time. So do the options \
            `EXAT` and `PXAT`. Otherwise one wrong clock could expire keys early."),
    Row::typed("expiretime", 2, ttl).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("generic", "Get the expiration Unix timestamp for a key").note("As `EXPIREAT`."),
    Row::typed("getex", -2, get_ex).flags(&["write", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Get the value of a key and optionally set its expiration")
        .note("Never returns a stale value, even without options after `READONLY`."),
    Row::typed("persist", 2, persist).flags(&["write", "fast"]).key(&[&["RW", "update"]])
        .about("generic", "Remove the expiration from a key"),
    Row::typed("pexpire", -3, expire).flags(&["write", "fast"]).key(&[&["RW", "update"]])
        .about("generic", "Set a key's time to live in milliseconds"),
    Row::typed("pexpireat", -3, expire).flags(&["write", "fast"]).key(&[&["RW", "update"]])
        .about("generic", "Set the expiration for a key as a UNIX timestamp specified in milliseconds")
        .note("As `EXPIREAT`."),
    Row::typed("pexpiretime", 2, ttl).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("generic", "Get the expiration Unix timestamp for a key in milliseconds").note("As `EXPIREAT`."),
    Row::typed("pttl", 2, ttl).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("generic", "Get the time to live for a key in milliseconds"),
    Row::typed("ttl", 2, ttl).flags(&["readonly", "fast"]).key(&[&["RO", "access"]])
        .about("generic", "Get the time to live for a key in seconds"),
];

/// `EXPIRE key time [NX | XX | GT | LT]`. A time in the past deletes the key.
fn expire(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let condition = condition(&args[3..])?;
    let name = command.name;
    let unit = Unit { seconds: !name.starts_with('p'), relative: !name.ends_with("at") };
    let expiry = unit.of_number(parse_i64(&args[2])?, name, context)?;
    let expire = Expire { key: key(&args[1], context)?, expiry, condition };
    Ok(Plan::one(TransactionStep::Write(Command::Expire(expire)), render::took_effect))
}

/// `PERSIST key`.
fn persist(_: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (expiry, condition) = (Expiry::Never, ExpireCondition::IfSome);
    let expire = Expire { key: key(&args[1], context)?, expiry, condition };
    Ok(Plan::one(TransactionStep::Write(Command::Expire(expire)), render::took_effect))
}

fn condition(options: &[Bytes]) -> Result<ExpireCondition, RespValue> {
    let (mut nx, mut xx, mut gt, mut lt) = (false, false, false, false);
    for keyword in options {
        match keyword {
            keyword if is(keyword, "nx") => nx = true,
            keyword if is(keyword, "xx") => xx = true,
            keyword if is(keyword, "gt") => gt = true,
            keyword if is(keyword, "lt") => lt = true,
            keyword => {
                let keyword = crate::redis::parse::printable(keyword);
                return Err(RespValue::error(format!("ERR Unsupported option {keyword}")));
            }
        }
    }
    if nx && (xx || gt || lt) {
        let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
        return Err(RespValue::error(text));
    }
    Ok(match (xx, gt, lt) {
        (_, true, true) => {
            let text = "ERR GT and LT options at the same time are not compatible";
            return Err(RespValue::error(text));
        }
        // A key without a deadline counts as expiring last.
        (_, true, false) => ExpireCondition::IfLater,
        (true, false, true) => ExpireCondition::IfSomeAndEarlier,
        (false, false, true) => ExpireCondition::IfEarlier,
        (true, false, false) => ExpireCondition::IfSome,
        (false, false, false) if nx => ExpireCondition::IfNone,
        (false, false, false) => ExpireCondition::Always,
    })
}

/// `GETEX key [EX | PX | EXAT | PXAT time | PERSIST]`. Without an option it is a read. An invalid time is an error
/// only if the key exists, as in Redis.
fn get_ex(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let (mut persist, mut time) = (false, None);
    let mut options = args[2..].iter();
    while let Some(keyword) = options.next() {
        if is(keyword, "persist") && time.is_none() {
            persist = true;
            continue;
        }
        let unit = Unit::of_option(keyword).ok_or_else(syntax_error)?;
        let same = time.is_none_or(|(other, _)| other == unit);
        if persist || !same {
            return Err(syntax_error());
        }
        time = Some((unit, options.next().ok_or_else(syntax_error)?));
    }
    let key = key(&args[1], context)?;
    let expiry = match time {
        Some((unit, time)) => match unit.positive(time, command.name, context) {
            Ok(expiry) => expiry,
            Err(error) => {
                let reply = |meta: Option<&_>| meta.map_or(RespValue::Null, |_| error);
                let render = |result| render::string_meta(result, reply);
                return Ok(Plan::one(steps::inspect(key), render));
            }
        },
        None if persist => Expiry::Never,
        None => return Ok(Plan::one(steps::get(key), render::value)),
    };
    let expire = Expire { key, expiry, condition: ExpireCondition::Always };
    Ok(Plan::one(TransactionStep::Write(Command::GetExpire(expire)), render::previous_value))
}

/// `TTL`, `PTTL`, `EXPIRETIME`, `PEXPIRETIME`: -2 for a missing key, -1 for a key without a deadline. Seconds are
/// rounded to the nearest, as in Redis.
fn ttl(command: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    let time_of: fn(&Meta) -> Result<Option<u64>, Reason> = match command.name {
        "ttl" => |meta| Ok(meta.ttl_ms.map(seconds)),
        "pttl" => |meta| Ok(meta.ttl_ms),
        "expiretime" => |meta| Ok(wall_ms(meta)?.map(seconds)),
        _ => wall_ms,
    };
    Ok(Plan::one(steps::inspect(key(&args[1], context)?), move |result| {
        render::meta(result, |meta| match meta.map(time_of) {
            None => RespValue::Integer(-2),
            Some(Ok(None)) => RespValue::Integer(-1),
            Some(Ok(Some(time))) => render::integer(time),
            Some(Err(reason)) => error_reply(&reason.into()),
        })
    }))
}

/// The key's deadline in Unix milliseconds; `None` if it never expires.
fn wall_ms(meta: &Meta) -> Result<Option<u64>, Reason> {
    if meta.deadline.is_never() {
        return Ok(None);
    }
    meta.deadline.wall_ms().map(Some).ok_or(Reason::NoWallTime)
}

fn seconds(ms: u64) -> u64 {
    ms.saturating_add(500) / 1_000
}

#[cfg(test)]
mod tests {
    use crate::types::{Answer, Deadline, Query, Reply, ValueKind, Version};

    use super::*;
    use crate::redis::tests::*;

    fn of(words: &[&str]) -> (Expiry, ExpireCondition) {
        match step(words) {
            TransactionStep::Write(Command::Expire(expire)) => (expire.expiry, expire.condition),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn times_are_in_the_unit_of_the_name() {
        use ExpireCondition::*;
        assert_eq!(of(&["expire", "k", "5"]), (Expiry::AfterMs(5_000), Always));
        assert_eq!(of(&["pexpire", "k", "5"]), (Expiry::AfterMs(5), Always));
        assert_eq!(of(&["expireat", "k", "5"]), (Expiry::AtMs(5_000), Always));
        assert_eq!(of(&["pexpireat", "k", "5"]), (Expiry::AtMs(5), Always));
        assert_eq!(of(&["expire", "k", "0"]), (Expiry::AfterMs(0), Always));
        assert_eq!(of(&["expire", "k", "-5"]), (Expiry::AfterMs(0), Always));
        assert_eq!(of(&["persist", "k"]), (Expiry::Never, IfSome));
    }

    #[test]
    fn conditions_are_those_of_redis() {
        use ExpireCondition::*;
        let of = |words: &[&str]| of(&[&["expire", "k", "1"], words].concat()).1;
        assert_eq!(of(&["nx"]), IfNone);
        assert_eq!(of(&["XX"]), IfSome);
        assert_eq!(of(&["gt"]), IfLater);
        assert_eq!(of(&["xx", "gt"]), IfLater);
        assert_eq!(of(&["lt"]), IfEarlier);
        assert_eq!(of(&["lt", "xx", "lt"]), IfSomeAndEarlier);
        let wrong = |words: &[&str]| error(&[&["expire", "k", "1"], words].concat());
        assert_eq!(wrong(&["other"]), "ERR Unsupported option other");
        let incompatible = "ERR NX and XX, GT or LT options at the same time are not compatible";
        assert_eq!(wrong(&["nx", "gt"]), incompatible);
        let incompatible = "ERR GT and LT options at the same time are not compatible";
        assert_eq!(wrong(&["gt", "lt"]), incompatible);
    }

    #[test]
    fn what_does_not_fit_is_told_as_redis_does() {
        let invalid = "ERR invalid expire time in 'expire' command";
        assert_eq!(error(&["expire", "k", "9223372036854775807"]), invalid);
        assert_eq!(error(&["expire", "k", "-9223372036854775808"]), invalid);
        let invalid = "ERR invalid expire time in 'pexpire' command";
        assert_eq!(error(&["pexpire", "k", "9223372036854775807"]), invalid);
        assert_eq!(of(&["pexpire", "k", "-9223372036854775808"]).0, Expiry::AfterMs(0));
        let none = "ERR value is not an integer or out of range";
        assert_eq!(error(&["expire", "k", "soon"]), none);
    }

    #[test]
    fn answers_are_shown() {
        let version = Version(1);
        let words = &["expire", "k", "1"];
        let expires = Reply::Expires { version, deadline: Deadline::new(1, None) };
        assert_eq!(rendered(words, expires), RespValue::Integer(1));
        assert_eq!(rendered(words, Reply::Deleted { version }), RespValue::Integer(1));
        assert_eq!(rendered(words, Reply::NotFound), RespValue::Integer(0));
        let failed = Reply::ConditionFailed { current: Some(version) };
        assert_eq!(rendered(words, failed), RespValue::Integer(0));
    }

    fn expiry(words: &[&str]) -> Expiry {
        match step(words) {
            TransactionStep::Write(Command::GetExpire(expire)) => expire.expiry,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn getex_takes_one_kind_of_time() {
        assert!(matches!(step(&["getex", "k"]), TransactionStep::Read(Query::Get(_))));
        assert_eq!(expiry(&["getex", "k", "EX", "2"]), Expiry::AfterMs(2_000));
        assert_eq!(expiry(&["getex", "k", "pxat", "2"]), Expiry::AtMs(2));
        assert_eq!(expiry(&["getex", "k", "Persist"]), Expiry::Never);
        for words in [
            &["getex", "k", "ex"][..],
            &["getex", "k", "keepttl"],
            &["getex", "k", "nx"],
            &["getex", "k", "persist", "ex", "1"],
            &["getex", "k", "ex", "1", "persist"],
            &["getex", "k", "ex", "1", "px", "1"],
        ] {
            assert_eq!(error(words), "ERR syntax error", "{words:?}");
        }
    }

    #[test]
    fn a_wrong_time_is_an_error_only_for_a_key_that_is_there() {
        let words = &["getex", "k", "ex", "0"];
        assert!(matches!(step(words), TransactionStep::Read(Query::Inspect(_))));
        assert_eq!(read(words, Answer::Meta(None)), RespValue::Null);
        let (version, kind) = (Version(1), ValueKind::Bytes);
        let meta = Meta {
            version,
            value_bytes: 1,
            kind,
            ttl_ms: None,
            deadline: Deadline::NEVER,
            frequency: None,
            saved_bytes: 0,
            collection: None,
        };
        let invalid = RespValue::error("ERR invalid expire time in 'getex' command");
        assert_eq!(read(words, Answer::Meta(Some(meta))), invalid);
    }

    #[test]
    fn values_are_shown() {
        let previous_value = || Box::new(found("v"));
        assert_eq!(
            rendered(&["getdel", "k"], Reply::DeletedWithValue(previous_value())),
            RespValue::text("v")
        );
        assert_eq!(rendered(&["getdel", "k"], Reply::NotFound), RespValue::Null);
        let get_ex = &["getex", "k", "ex", "1"];
        assert_eq!(
            rendered(get_ex, Reply::ExpiresWithValue(previous_value())),
            RespValue::text("v")
        );
        assert_eq!(
            rendered(get_ex, Reply::DeletedWithValue(previous_value())),
            RespValue::text("v")
        );
        let swapped = Reply::Swapped { version: Version(1), old: None };
        assert_eq!(rendered(&["getset", "k", "v"], swapped), RespValue::Null);
    }

    #[test]
    fn times_are_shown_as_redis_does() {
        let (version, kind) = (Version(1), ValueKind::Bytes);
        let never = Meta {
            version,
            value_bytes: 1,
            kind,
            ttl_ms: None,
            deadline: Deadline::NEVER,
            frequency: None,
            saved_bytes: 0,
            collection: None,
        };
        let deadline = Deadline::new(2_000, Some(500));
        let ends = Meta { ttl_ms: Some(1_499), deadline, ..never };
        let expected = [("ttl", 1), ("pttl", 1_499), ("expiretime", 3), ("pexpiretime", 2_500)];
        for (name, time) in expected {
            let of = |meta| read(&[name, "k"], Answer::Meta(meta));
            assert_eq!(of(None), RespValue::Integer(-2));
            assert_eq!(of(Some(never)), RespValue::Integer(-1));
            assert_eq!(of(Some(ends)), RespValue::Integer(time), "{name}");
            let unknown = Meta { deadline: Deadline::new(2_000, None), ..ends };
            let refused = matches!(of(Some(unknown)), RespValue::Error(_));
            assert_eq!(refused, name.ends_with("expiretime"), "{name}");
        }
    }
}
