//! The arguments of the commands that name hash fields behind `FIELDS`. Errors are those of Redis 8.8.

use bytes::Bytes;

use crate::redis::arguments::at_least;
use crate::redis::call::View;
use crate::redis::parse::{is, parse_i64, printable, wrong_arity};
use crate::types::{ExpireCondition, RespValue};

/// The greatest time that Redis takes for a field.
const TIME_MS_MAX: u64 = (1 << 46) - 1;

/// How a command states a time.
#[derive(Clone, Copy)]
pub(in crate::redis) struct TimeScale {
    pub unit_ms: u64,
    /// Since the Unix epoch, instead of from now.
    pub is_absolute: bool,
}

pub(in crate::redis) const EX: TimeScale = TimeScale { unit_ms: 1_000, is_absolute: false };
pub(in crate::redis) const PX: TimeScale = TimeScale { unit_ms: 1, is_absolute: false };
pub(super) const EXAT: TimeScale = TimeScale { unit_ms: 1_000, is_absolute: true };
pub(super) const PXAT: TimeScale = TimeScale { unit_ms: 1, is_absolute: true };

impl TimeScale {
    /// The present on this scale, milliseconds.
    pub fn now_ms(self, db: &dyn View) -> Result<u64, RespValue> {
        if self.is_absolute { db.wall_ms() } else { Ok(0) }
    }

    /// Parses a time of the command `name`. Returns the time to live, which is 0 if the time has passed.
    pub fn ttl_ms(self, db: &dyn View, name: &str, arg: &[u8]) -> Result<u64, RespValue> {
        let time = u64::try_from(parse_i64(arg)?)
            .map_err(|_| RespValue::error("ERR invalid expire time, must be >= 0"))?;
        match time.saturating_mul(self.unit_ms) {
            time_ms @ ..=TIME_MS_MAX => Ok(time_ms.saturating_sub(self.now_ms(db)?)),
            _ => Err(RespValue::error(format!("ERR invalid expire time in '{name}' command"))),
        }
    }
}

fn keyword<T: Copy>(word: &[u8], choices: &[(&str, T)]) -> Option<T> {
    choices.iter().find(|(name, _)| is(word, name)).map(|(_, meaning)| *meaning)
}

/// Parses `FIELDS numfields field [field ...]` in a command without options.
pub(super) fn counted_fields(args: &[Bytes]) -> Result<&[Bytes], RespValue> {
    if !is(&args[0], "fields") {
        return Err(RespValue::error(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    let count = at_least(&args[1], 1, "ERR Number of fields must be a positive integer")?;
    if count != args.len() - 2 {
        return Err(RespValue::error(
            "ERR The `numfields` parameter must match the number of arguments",
        ));
    }
    Ok(&args[2..])
}

/// Parses options before and after `FIELDS`, and returns the arguments that it counts. `count` finds their number in all
/// that follows the keyword. `option` takes any value of an option, and returns false for an unknown one.
fn fields_among_options<'a>(
    mut rest: &'a [Bytes],
    count: impl Fn(&[Bytes]) -> Result<usize, RespValue>,
    mut option: impl FnMut(&[u8], &mut &'a [Bytes]) -> Result<bool, RespValue>,
) -> Result<&'a [Bytes], RespValue> {
    let mut fields = None;
    while let Some(word) = rest.split_off_first() {
        if !is(word, "fields") {
            if !option(word, &mut rest)? {
                return Err(RespValue::error(format!("ERR unknown argument: {}", printable(word))));
            }
        } else if fields.is_some() {
            return Err(RespValue::error("ERR FIELDS keyword specified multiple times"));
        } else {
            let end = count(rest)?.saturating_add(1);
            let counted = rest
                .split_off(..end)
                .ok_or_else(|| RespValue::error("ERR wrong number of arguments"))?;
            fields = Some(&counted[1..]);
        }
    }
    fields.ok_or_else(|| RespValue::error("ERR missing FIELDS argument"))
}

/// Redis reads `numfields` as a 32-bit integer.
fn field_count(arg: &[u8], error: &'static str) -> Result<usize, RespValue> {
    let count = at_least(arg, 1, error)?;
    i32::try_from(count).map(|_| count).map_err(|_| RespValue::error(error))
}

/// Parses `[NX | XX | GT | LT] FIELDS numfields field [field ...]`.
pub(super) fn conditional_fields(args: &[Bytes]) -> Result<(ExpireCondition, &[Bytes]), RespValue> {
    use ExpireCondition::{Always, IfEarlier, IfLater, IfNone, IfSome};
    let count = |rest: &[Bytes]| match rest {
        [count, _, ..] => field_count(count, "ERR Parameter `numFields` should be greater than 0"),
        _ => Err(RespValue::error("ERR FIELDS requires at least numfields and one field argument")),
    };
    let (mut condition, mut has_conflict) = (None, false);
    let fields = fields_among_options(args, count, |word, _| {
        let named =
            keyword(word, &[("nx", IfNone), ("xx", IfSome), ("gt", IfLater), ("lt", IfEarlier)]);
        has_conflict |= condition.is_some() && condition != named;
        condition = named;
        Ok(named.is_some())
    })?;
    if has_conflict {
        return Err(RespValue::error("ERR Multiple condition flags specified"));
    }
    Ok((condition.unwrap_or(Always), fields))
}

/// What a command does with the deadline of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::redis) enum FieldTtl {
    Keep,
    Clear,
    /// 0 removes the field.
    AfterMs(u64),
}

/// The arguments of `HGETEX` or `HSETEX`.
#[derive(Default)]
pub(in crate::redis) struct FieldOptions<'a> {
    /// For `HSETEX`, each with its value.
    pub fields: &'a [Bytes],
    pub ttl: Option<FieldTtl>,
    /// `FXX` or `FNX`.
    pub if_fields_exist: Option<bool>,
    /// Valkey's `XX` or `NX`.
    pub if_key_exists: Option<bool>,
}

fn check_unset<T>(option: Option<T>, names: &str) -> Result<(), RespValue> {
    let error =
        |_| Err(RespValue::error(format!("ERR Only one of {names} arguments can be specified")));
    option.map_or(Ok(()), error)
}

impl<'a> FieldOptions<'a> {
    pub fn parse(db: &dyn View, name: &str, args: &'a [Bytes]) -> Result<Self, RespValue> {
        let sets = name == "hsetex";
        let (untimed, ttl_names) = match sets {
            true => (("keepttl", FieldTtl::Keep), "EX, PX, EXAT, PXAT or KEEPTTL"),
            false => (("persist", FieldTtl::Clear), "EX, PX, EXAT, PXAT or PERSIST"),
        };
        let count = |rest: &[Bytes]| {
            let count = rest.first().ok_or_else(|| wrong_arity(name))?;
            Ok(field_count(count, "ERR invalid number of fields")? * if sets { 2 } else { 1 })
        };
        let mut options = Self::default();
        let fields = fields_among_options(args, count, |word, rest| {
            if let Some(scale) =
                keyword(word, &[("ex", EX), ("px", PX), ("exat", EXAT), ("pxat", PXAT)])
            {
                check_unset(options.ttl, ttl_names)?;
                let time = rest
                    .split_off_first()
                    .ok_or_else(|| RespValue::error("ERR missing expire time"))?;
                options.ttl = Some(FieldTtl::AfterMs(scale.ttl_ms(db, name, time)?));
            } else if let Some(ttl) = keyword(word, &[untimed]) {
                check_unset(options.ttl.replace(ttl), ttl_names)?;
            } else if sets && let Some(exist) = keyword(word, &[("fxx", true), ("fnx", false)]) {
                check_unset(options.if_fields_exist.replace(exist), "FXX or FNX")?;
            } else if sets && let Some(exists) = keyword(word, &[("xx", true), ("nx", false)]) {
                check_unset(options.if_key_exists.replace(exists), "XX or NX")?;
            } else {
                return Ok(false);
            }
            Ok(true)
        })?;
        Ok(FieldOptions { fields, ..options })
    }
}
