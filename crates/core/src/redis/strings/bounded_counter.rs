//! `INCREX`: an increment within bounds that also sets the key's deadline. It serves rate limits.

use bytes::Bytes;

use crate::collection::StringValue;
use crate::redis::call::{Db, Ttl};
use crate::redis::cause::{Cause, causes};
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::redis::row::Row;
use crate::redis::row::access::READ_UPDATE;
use crate::redis::time::{self, Unit};
use crate::text::decimal::{Decimal, ParsedFloat};
use crate::types::CallEffect::Strings;
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::{Level, RespValue};

causes! {
    INCRBY_EXPIRE = 150, [("incrby", b'$'), ("expire", b'g')], Del;
    INCRBY_PERSIST = 151, [("incrby", b'$'), ("persist", b'g')], Del;
    INCRBYFLOAT_EXPIRE = 152, [("incrbyfloat", b'$'), ("expire", b'g')], Del;
    INCRBYFLOAT_PERSIST = 153, [("incrbyfloat", b'$'), ("persist", b'g')], Del;
}

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::write("increx", -2, 8, Level::FIVE, increment).flags(&["write", "denyoom", "fast"]).key(&[READ_UPDATE])
        .about("string", "Increment the value of a key within bounds, and set its expiration")
        .effect(Strings).cause(Cause::INCRBY).makes_length(|_| FLOAT_BYTES_MAX as u64)
        .note("As in Redis 8.8. `BYFLOAT` adds as `INCRBYFLOAT` does. `limits.ttl_max` does not apply."),
];

/// A longer number is rounded in the reply, so that the reply stays small enough to be remembered.
const EXACT_REPLY_BYTES_MAX: usize = 128;

enum Amount {
    Integer(i64),
    Float(Decimal),
}

#[derive(Default)]
struct IncrementOptions<'a> {
    amount: Option<Amount>,
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    saturates: bool,
    time: Option<(Unit, &'a [u8])>,
    persists: bool,
    /// `ENX`.
    keeps_deadline: bool,
}

/// The text to store, unless a bound refuses the increment, and the reply.
type Sum = (Option<String>, RespValue);

impl<'a> IncrementOptions<'a> {
    fn parse(mut args: &'a [Bytes]) -> Result<Self, RespValue> {
        let mut options = Self::default();
        while let Some(name) = args.split_off_first() {
            let mut value = || args.split_off_first().map(|it| &it[..]).ok_or_else(syntax_error);
            let is_repeated = match Unit::of_option(name) {
                Some(unit) => options.time.replace((unit, value()?)).is_some(),
                None if is(name, "byint") || is(name, "byfloat") => {
                    // Redis checks the amount before the later options.
                    options.amount = Some(match (value()?, is(name, "byfloat")) {
                        _ if options.amount.is_some() => return Err(syntax_error()),
                        (text, true) => Amount::Float(float_amount(text)?),
                        (text, false) => Amount::Integer(integer(text, "Increment")?),
                    });
                    false
                }
                None if is(name, "lbound") => options.lower.replace(value()?).is_some(),
                None if is(name, "ubound") => options.upper.replace(value()?).is_some(),
                None if is(name, "saturate") => std::mem::replace(&mut options.saturates, true),
                None if is(name, "persist") => std::mem::replace(&mut options.persists, true),
                None if is(name, "enx") => std::mem::replace(&mut options.keeps_deadline, true),
                None => return Err(syntax_error()),
            };
            if is_repeated || options.persists && (options.time.is_some() || options.keeps_deadline)
            {
                return Err(syntax_error());
            }
        }
        Ok(options)
    }

    fn ttl(&self, db: &dyn Db) -> Result<Ttl, RespValue> {
        let Some((unit, time)) = self.time else {
            return match (self.keeps_deadline, self.persists) {
                (true, _) => Err(RespValue::error("ERR ENX flag requires an expiration")),
                (_, true) => Ok(Ttl::Never),
                _ => Ok(Ttl::Keep),
            };
        };
        let invalid = || time::invalid("increx");
        let ms = parse_i64(time)?.checked_mul(if unit.seconds { 1_000 } else { 1 });
        let ms = ms.filter(|ms| *ms > 0).ok_or_else(invalid)?;
        if !unit.relative {
            return Ok(Ttl::AfterMs(ms.cast_unsigned().saturating_sub(db.wall_ms()?)));
        }
        // Redis refuses a deadline beyond 64 bits. Only such a time to live needs the wall time.
        if ms > i64::MAX / 2 {
            ms.checked_add_unsigned(db.wall_ms()?).ok_or_else(invalid)?;
        }
        Ok(Ttl::AfterMs(ms.cast_unsigned()))
    }
}

fn increment(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let (key, options) = (&keys[0], IncrementOptions::parse(args)?);
    let (is_float, mut ttl) = (matches!(options.amount, Some(Amount::Float(_))), Ttl::Keep);
    // Redis checks the time after the other arguments, and before the value.
    let old = || {
        ttl = options.ttl(db)?;
        let text = |value: StringValue| match value.len() {
            ..=FLOAT_BYTES_MAX => value.into_bytes(),
            _ => Bytes::new(),
        };
        Ok(db.string(key)?.map_or(Bytes::from_static(b"0"), text))
    };
    let (sum, reply) = match &options.amount {
        None => add_integers(1, &options, old),
        Some(Amount::Integer(amount)) => add_integers(*amount, &options, old),
        Some(Amount::Float(amount)) => add_floats(amount, &options, old),
    }?;
    let Some(sum) = sum else { return Ok(reply) };
    let ttl = match (ttl, db.has_deadline(key)) {
        (Ttl::AfterMs(_), true) if options.keeps_deadline => Ttl::Keep,
        (ttl, _) => ttl,
    };
    db.set_cause(match (ttl, is_float) {
        (Ttl::AfterMs(_), false) => Cause::INCRBY_EXPIRE,
        (Ttl::AfterMs(_), true) => Cause::INCRBYFLOAT_EXPIRE,
        (Ttl::Never, false) if db.has_deadline(key) => Cause::INCRBY_PERSIST,
        (Ttl::Never, true) if db.has_deadline(key) => Cause::INCRBYFLOAT_PERSIST,
        (_, false) => Cause::INCRBY,
        (_, true) => Cause::INCRBYFLOAT,
    });
    match ttl {
        Ttl::AfterMs(0) if db.string(key)?.is_some() => db.delete(key)?,
        Ttl::AfterMs(0) => {}
        ttl => db.set_string(key, sum.as_bytes(), ttl)?,
    }
    Ok(reply)
}

fn crossed_bounds() -> RespValue {
    RespValue::error("ERR LBOUND can't be greater than UBOUND")
}

fn integer(text: &[u8], name: &str) -> Result<i64, RespValue> {
    parse_i64(text)
        .map_err(|_| RespValue::error(format!("ERR {name} is not an integer or out of range")))
}

fn add_integers(
    amount: i64,
    options: &IncrementOptions<'_>,
    old: impl FnOnce() -> Result<Bytes, RespValue>,
) -> Result<Sum, RespValue> {
    let number =
        |arg: Option<&[u8]>, name, default| arg.map_or(Ok(default), |arg| integer(arg, name));
    let lower = number(options.lower, "LBOUND", i64::MIN)?;
    let upper = number(options.upper, "UBOUND", i64::MAX)?;
    if lower > upper {
        return Err(crossed_bounds());
    }
    let old = parse_i64(&old()?)?;
    let reply = |new, added| RespValue::Array([new, added].map(RespValue::Integer).into());
    let new = old.saturating_add(amount).clamp(lower, upper);
    if !options.saturates && old.checked_add(amount) != Some(new) {
        return Ok((None, reply(old, 0)));
    }
    let overflow = || RespValue::error("ERR applied increment would overflow");
    Ok((Some(new.to_string()), reply(new, new.checked_sub(old).ok_or_else(overflow)?)))
}

fn float(text: &[u8], name: &str) -> Result<Option<Decimal>, RespValue> {
    match ParsedFloat::parse(text).filter(|_| text.len() <= FLOAT_BYTES_MAX) {
        Some(ParsedFloat::Finite(number)) => Ok(Some(number)),
        Some(ParsedFloat::Infinite) => Ok(None),
        None => Err(RespValue::error(format!("ERR {name} is not a valid float"))),
    }
}

fn infinite(what: &str) -> RespValue {
    RespValue::error(format!("ERR {what} cannot be Infinity"))
}

fn float_amount(text: &[u8]) -> Result<Decimal, RespValue> {
    float(text, "Increment")?.ok_or_else(|| infinite("BYFLOAT increment"))
}

fn add_floats(
    amount: &Decimal,
    options: &IncrementOptions<'_>,
    old: impl FnOnce() -> Result<Bytes, RespValue>,
) -> Result<Sum, RespValue> {
    let bound = |arg: Option<&[u8]>, name, is_lower| match arg.map(|arg| (float(arg, name), arg)) {
        Some((Ok(None), arg)) if arg.starts_with(b"-") != is_lower => Err(infinite(name)),
        parsed => parsed.map_or(Ok(None), |(bound, _)| bound),
    };
    let lower = bound(options.lower, "LBOUND", true)?;
    let upper = bound(options.upper, "UBOUND", false)?;
    if lower.as_ref().zip(upper.as_ref()).is_some_and(|(lower, upper)| upper.is_below(lower)) {
        return Err(crossed_bounds());
    }
    let old = float(&old()?, "value")?.ok_or_else(|| infinite("value"))?;
    let too_long = || RespValue::error("ERR increment would produce NaN or Infinity");
    let sum = |a: &Decimal, b: &Decimal| a.sum(b).ok_or_else(too_long);
    let exact = float(sum(&old, amount)?.as_bytes(), "value")?.ok_or_else(too_long)?;
    let passed = lower.filter(|it| exact.is_below(it)).or(upper.filter(|it| it.is_below(&exact)));
    let is_refused = passed.is_some() && !options.saturates;
    let new = if is_refused { old.clone() } else { passed.unwrap_or(exact) };
    let (text, added) = (sum(&new, &Decimal::ZERO)?, sum(&new, &old.negated())?);
    let reply = RespValue::Array(vec![float_reply(&text), float_reply(&added)]);
    Ok(((!is_refused).then_some(text), reply))
}

fn float_reply(text: &str) -> RespValue {
    let double =
        RespValue::Double(text.parse().expect("a sum has only digits, a sign and a point"));
    match text.len() {
        ..=EXACT_REPLY_BYTES_MAX => RespValue::by_protocol(RespValue::text(text), double),
        _ => double,
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::machine::tests::call_rows::{machine_of, redis};
    use crate::types::RespValue::{self, Array, Integer};

    #[test]
    fn only_an_absolute_expiry_needs_the_wall_time() {
        let mut machine = machine_of(1 << 20);
        assert_eq!(redis(&mut machine, "increx n px 500"), Array(vec![Integer(1), Integer(1)]));
        assert_eq!(redis(&mut machine, "pttl n"), Integer(500));
        assert_eq!(
            redis(&mut machine, "increx n lbound 2 ubound 1 exat 9"),
            super::crossed_bounds()
        );
        assert!(matches!(redis(&mut machine, "increx n exat 9"), RespValue::Error(_)));
        assert_eq!(redis(&mut machine, "increx n"), Array(vec![Integer(2), Integer(1)]));
    }
}
