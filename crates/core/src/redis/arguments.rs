//! Arguments that the commands of several collection types share, with Redis's errors.

use std::ops::Range;

use bytes::Bytes;

use super::error_reply::error_reply;
use super::parse::{c_string, is, parse_i64, syntax_error};
use super::row::{KeyPositions, Row};
use crate::text::glob;
use crate::types::double::parse_double;
use crate::types::limits::SCAN_KEYS_MAX;
use crate::types::{Level, RespValue, validate};

/// Elements that a scan visits without `COUNT`.
const SCAN_COUNT_DEFAULT: usize = 10;
/// Bytes of elements after which a page of a scan ends, so that a large `COUNT` stays within the reply budget.
const SCAN_PAGE_BYTES: usize = 1 << 20;
/// A match that could take more steps is not started. It counts as more work than a call may do.
const MATCH_STEPS_MAX: usize = 1 << 27;
/// The steps that are reported for a match that could exceed `MATCH_STEPS_MAX`.
pub(super) const MATCH_NOT_TRIED: u64 = u32::MAX as u64;

/// The timeout of a blocking pop, rounded up to milliseconds. `None` waits forever.
///
/// # Errors
/// If it is no number or negative. Redis 7.0 also calls a timeout negative that overflows 63 bits.
pub fn timeout_seconds(arg: &[u8]) -> Result<Option<u64>, RespValue> {
    let seconds = parse_double(arg)
        .ok_or_else(|| RespValue::error("ERR timeout is not a float or out of range"))?;
    let ms = (seconds * 1_000.0).ceil();
    timeout(if ms < i64::MAX as f64 { ms as i64 } else { -1 })
}

/// The timeout of `XREAD BLOCK`. `None` waits forever.
///
/// # Errors
/// If it is no integer or negative.
pub fn timeout_ms(arg: &[u8]) -> Result<Option<u64>, RespValue> {
    let not_integer = |_| RespValue::error("ERR timeout is not an integer or out of range");
    timeout(parse_i64(arg).map_err(not_integer)?)
}

fn timeout(ms: i64) -> Result<Option<u64>, RespValue> {
    let ms = u64::try_from(ms).map_err(|_| RespValue::error("ERR timeout is negative"))?;
    Ok((ms > 0).then_some(ms))
}

/// An integer that is `least` or more.
///
/// # Errors
/// `error`, also if the argument is no integer.
pub fn at_least(arg: &[u8], least: usize, error: &str) -> Result<usize, RespValue> {
    let number = parse_i64(arg).ok().filter(|number| *number >= 0).map(magnitude);
    number.filter(|number| *number >= least).ok_or_else(|| RespValue::error(error))
}

/// The absolute value, as a number of elements.
pub fn magnitude(number: i64) -> usize {
    usize::try_from(number.unsigned_abs()).unwrap_or(usize::MAX)
}

/// An integer whose sign selects a mode.
///
/// # Errors
/// If it is no integer, or cannot be negated.
pub fn negatable(arg: &[u8]) -> Result<i64, RespValue> {
    match parse_i64(arg)? {
        i64::MIN => Err(RespValue::error(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        number => Ok(number),
    }
}

/// The count of `LPOP`, `SPOP` or `ZPOPMIN`. It may be 0.
///
/// # Errors
/// If it is no integer or negative.
pub fn pop_count(arg: &[u8]) -> Result<usize, RespValue> {
    at_least(arg, 0, "ERR value is out of range, must be positive")
}

/// The ranks from `start` to `stop` inclusive among `len` elements; `0..0` if there are none. A negative rank counts
/// from the end.
pub fn rank_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let absolute = |rank: i64| if rank < 0 { rank + len as i64 } else { rank };
    let (start, stop) = (absolute(start).max(0), absolute(stop).min(len as i64 - 1));
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

/// Whether an argument is the second of two keywords.
///
/// # Errors
/// A syntax error if it is neither.
pub fn is_second(arg: &[u8], keywords: [&str; 2]) -> Result<bool, RespValue> {
    let found = keywords.iter().position(|keyword| is(arg, keyword));
    found.map(|at| at == 1).ok_or_else(syntax_error)
}

/// Parses `end [COUNT count]` of `LMPOP` and `ZMPOP`. Returns whether the end is `ends[1]`, and the count.
///
/// # Errors
/// Redis's texts.
pub fn multi_pop(args: &[Bytes], ends: [&str; 2]) -> Result<(bool, usize), RespValue> {
    let (end, options) = args.split_first().ok_or_else(syntax_error)?;
    let end = is_second(end, ends)?;
    match options {
        [] => Ok((end, 1)),
        [keyword, count, rest @ ..] if is(keyword, "count") => {
            let count = at_least(count, 1, "ERR count should be greater than 0")?;
            if rest.is_empty() { Ok((end, count)) } else { Err(syntax_error()) }
        }
        _ => Err(syntax_error()),
    }
}

/// The `numkeys` argument of a whole command line.
fn numkeys<'a>(row: &Row, args: &'a [Bytes]) -> &'a [u8] {
    let arg = match row.key_positions {
        KeyPositions::Counted { count_at, .. } => args.get(count_at),
        KeyPositions::DestinationAndCounted => args.get(2),
        _ => None,
    };
    arg.map_or(&[], |arg| arg)
}

/// The error of a command line whose `numkeys` is not a positive integer.
pub fn numkeys_error(row: &Row, args: &[Bytes]) -> Option<RespValue> {
    at_least(numkeys(row, args), 1, "ERR numkeys should be greater than 0").err()
}

/// `Row::keys_error` of `LMPOP`, `ZMPOP` and their blocking forms.
pub fn multi_pop_keys_error(row: &Row, args: &[Bytes]) -> RespValue {
    numkeys_error(row, args).unwrap_or_else(syntax_error)
}

/// `Row::keys_error` of the algebra of sorted sets.
pub fn input_keys_error(row: &Row, args: &[Bytes]) -> RespValue {
    match parse_i64(numkeys(row, args)) {
        Ok(1..) => syntax_error(),
        Ok(_) => RespValue::error(format!(
            "ERR at least 1 input key is needed for '{}' command",
            row.name
        )),
        Err(error) => error,
    }
}

/// A scan cursor, as `strtoul` of C reads it.
///
/// # Errors
/// `ERR invalid cursor`.
pub fn cursor(arg: &[u8]) -> Result<u64, RespValue> {
    let (negative, digits) = match c_string(arg) {
        [] => return Ok(0),
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    let text = std::str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'));
    let number = text.and_then(|text| text.parse::<u64>().ok());
    let number = number.ok_or_else(|| RespValue::error("ERR invalid cursor"))?;
    Ok(if negative { number.wrapping_neg() } else { number })
}

/// The options of `HSCAN`, `SSCAN` and `ZSCAN`.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions<'a> {
    /// Invariant: 1 to `SCAN_KEYS_MAX`. `COUNT` is a hint, so a larger one is lowered.
    pub count: usize,
    pattern: Option<&'a [u8]>,
}

impl<'a> ScanOptions<'a> {
    /// Parses `[MATCH pattern] [COUNT count]`.
    ///
    /// # Errors
    /// Redis's texts; ours for a pattern that is too long.
    pub fn parse(args: &'a [Bytes]) -> Result<Self, RespValue> {
        Self::from_options(args.chunks(2))
    }

    /// Parses the scan options of a hash or a sorted set. Also returns whether the scan shows values or scores: from level 3
    /// on, the keyword `names_only` leaves them out.
    pub(super) fn of_pairs(
        args: &'a [Bytes],
        names_only: &'static str,
        level: Level,
    ) -> Result<(Self, bool), RespValue> {
        if !level.has_newer_read_options() {
            return Ok((Self::parse(args)?, true));
        }
        let options = || Self::split(args, names_only);
        Ok((Self::from_options(options().flatten())?, options().all(|option| option.is_some())))
    }

    /// The level of a scan with this cursor and these options.
    pub(super) fn level(args: &'a [Bytes], names_only: &'static str) -> Level {
        let mut options = Self::split(args.get(1..).unwrap_or_default(), names_only);
        if options.any(|option| option.is_none()) { Level::THREE } else { Level::TWO }
    }

    /// Each option with its value; `None` for the keyword `flag`, which has no value.
    fn split(
        mut args: &'a [Bytes],
        flag: &'static str,
    ) -> impl Iterator<Item = Option<&'a [Bytes]>> {
        std::iter::from_fn(move || {
            let is_flag = is(args.first()?, flag);
            let (option, rest) = args.split_at(if is_flag { 1 } else { args.len().min(2) });
            args = rest;
            Some((!is_flag).then_some(option))
        })
    }

    fn from_options(given: impl Iterator<Item = &'a [Bytes]>) -> Result<Self, RespValue> {
        let mut options = ScanOptions { count: SCAN_COUNT_DEFAULT, pattern: None };
        for option in given {
            match option {
                [keyword, count] if is(keyword, "count") => match parse_i64(count)? {
                    count @ 1.. => options.count = magnitude(count).min(SCAN_KEYS_MAX as usize),
                    _ => return Err(syntax_error()),
                },
                [keyword, pattern] if is(keyword, "match") => {
                    validate::pattern(pattern).map_err(|error| error_reply(&error))?;
                    options.pattern = Some(&pattern[..]).filter(|pattern| pattern != b"*");
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    /// Whether the scan returns this field or member, and how many steps the match took.
    pub fn matches(&self, name: &[u8]) -> (bool, u64) {
        let Some(pattern) = self.pattern else { return (true, 0) };
        if pattern.len().saturating_mul(name.len()) > MATCH_STEPS_MAX {
            return (false, MATCH_NOT_TRIED);
        }
        let (matches, steps) = glob::matches(pattern, name);
        (matches, steps as u64)
    }

    /// `count`, lowered if the next elements, which have these sizes, make too large a page.
    pub fn count_within_budget(&self, sizes: &mut dyn Iterator<Item = usize>) -> usize {
        let mut bytes = 0;
        let fitting = sizes.take_while(|size| {
            bytes += size;
            bytes <= SCAN_PAGE_BYTES
        });
        fitting.count().clamp(1, self.count)
    }
}

/// The reply of a scan.
pub fn scan_reply(cursor: u64, items: Vec<RespValue>) -> RespValue {
    RespValue::Array(vec![RespValue::text(cursor.to_string()), RespValue::Array(items)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_timeout_of_zero_waits_forever() {
        for (text, ms) in [("0", None), ("0.0", None), ("0.0001", Some(1)), ("1.5", Some(1_500))] {
            assert_eq!(timeout_seconds(text.as_bytes()), Ok(ms), "{text}");
        }
        assert_eq!((timeout_ms(b"0"), timeout_ms(b"7")), (Ok(None), Ok(Some(7))));
        for text in ["-1", "inf", "1e30"] {
            assert_eq!(
                timeout_seconds(text.as_bytes()),
                Err(RespValue::error("ERR timeout is negative"))
            );
        }
    }

    #[test]
    fn a_range_stays_within_the_collection() {
        assert_eq!(rank_range(i64::MIN, i64::MAX, 3), 0..3);
        assert_eq!(rank_range(-2, -2, 3), 1..2);
        for (start, stop, len) in
            [(0, -4, 3), (3, 9, 3), (2, 1, 3), (0, -1, 0), (i64::MAX, i64::MIN, 3)]
        {
            assert_eq!(rank_range(start, stop, len), 0..0);
        }
    }
}
