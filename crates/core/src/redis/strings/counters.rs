//! `INCR`, `DECR`, `INCRBY`, `DECRBY`, `INCRBYFLOAT`.

use crate::types::RespValue;
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::{
    Command, Error, Increment, IncrementFloat, Reply, ShardAnswer, TransactionStep,
};
use bytes::Bytes;

use crate::redis::parse::{key, parse_i64};
use crate::redis::plan::{Context, Plan, render};
use crate::redis::row::{ChangeProof, Row};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("decr", 2, increment).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Decrement the integer value of a key by one")
        .proof(ChangeProof::Integer),
    Row::typed("decrby", 3, increment).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Decrement the integer value of a key by the given number")
        .proof(ChangeProof::Integer),
    Row::typed("incr", 2, increment).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Increment the integer value of a key by one")
        .proof(ChangeProof::Integer),
    Row::typed("incrby", 3, increment).flags(&["write", "denyoom", "fast"]).key(&[&["RW", "access", "update"]])
        .about("string", "Increment the integer value of a key by the given amount")
        .proof(ChangeProof::Integer),
    Row::typed("incrbyfloat", 3, increment_float).flags(&["write", "denyoom", "fast"])
        .key(&[&["RW", "access", "update"]])
        .about("string", "Increment the float value of a key by the given amount")
        .note("The sum is exact and rounded to 17 decimals, so that all replicas agree. Redis uses `long double`, so \
            its last digits can differ. A number has at most 512 bytes and 309 digits before the point. \
            Hexadecimal numbers are refused."),
];

/// `INCR key`, `DECR key`, `INCRBY key number`, `DECRBY key number`.
fn increment(
    command: &'static Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let number = args.get(2).map_or(Ok(1), |arg| parse_i64(arg))?;
    let delta = match command.name.starts_with("decr") {
        true => number.checked_neg(),
        false => Some(number),
    };
    let delta = delta.ok_or_else(|| RespValue::error("ERR decrement would overflow"))?;
    let increment = Increment { key: key(&args[1], context)?, delta, new_ttl_ms: None };
    Ok(Plan::one(TransactionStep::Write(Command::Increment(increment)), |result| {
        render::answer(result, |answer| match answer {
            ShardAnswer::Written(Reply::Integer { value, .. }) => Some(RespValue::Integer(*value)),
            _ => None,
        })
    }))
}

/// `INCRBYFLOAT key number`.
fn increment_float(
    _: &'static Row,
    args: &[Bytes],
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let (key, delta) = (key(&args[1], context)?, args[2].clone());
    if delta.len() > FLOAT_BYTES_MAX {
        return Err(RespValue::error("ERR value is not a valid float"));
    }
    let increment = Command::IncrementFloat(IncrementFloat { key, delta, new_ttl_ms: None });
    Ok(Plan::one(TransactionStep::Write(increment), float))
}

/// Redis returns the sum as the text it stored.
fn float(result: Result<ShardAnswer, Error>) -> RespValue {
    render::answer(result, |answer| match answer {
        ShardAnswer::Written(Reply::Float { text, .. }) => Some(RespValue::text(text.to_string())),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use crate::types::{Reason, Version};

    use super::*;
    use crate::redis::tests::*;

    fn delta(words: &[&str]) -> i64 {
        match step(words) {
            TransactionStep::Write(Command::Increment(increment)) => increment.delta,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_is_added() {
        assert_eq!(delta(&["incr", "k"]), 1);
        assert_eq!(delta(&["DECR", "k"]), -1);
        assert_eq!(delta(&["incrby", "k", "-7"]), -7);
        assert_eq!(delta(&["decrby", "k", "7"]), -7);
        assert_eq!(delta(&["incrby", "k", "-9223372036854775808"]), i64::MIN);
        let least = error(&["decrby", "k", "-9223372036854775808"]);
        assert_eq!(least, "ERR decrement would overflow");
        let none = error(&["incrby", "k", "1.5"]);
        assert_eq!(none, "ERR value is not an integer or out of range");
        let long = "1".repeat(FLOAT_BYTES_MAX + 1);
        assert_eq!(error(&["incrbyfloat", "k", &long]), "ERR value is not a valid float");
    }

    #[test]
    fn answers_are_shown() {
        let version = Version(1);
        assert_eq!(
            rendered(&["incr", "k"], Reply::Integer { version, value: 5 }),
            RespValue::Integer(5)
        );
        let text = "1.5".into();
        let float = rendered(&["incrbyfloat", "k", "1"], Reply::Float { version, text });
        assert_eq!(float, RespValue::text("1.5"));
        let texts = [
            (Reason::NotInteger, "ERR value is not an integer or out of range"),
            (Reason::Overflow, "ERR increment or decrement would overflow"),
            (Reason::NotFloat, "ERR value is not a valid float"),
            (Reason::NotFinite, "ERR increment would produce NaN or Infinity"),
        ];
        for (reason, text) in texts {
            let rendered = render(&["incr", "k"], Err(reason.into()));
            assert_eq!(rendered, RespValue::error(text));
        }
    }
}
