//! Argument parsers, with Redis's errors.

use crate::types::RespValue;
use crate::types::{Database, Value, ValueKind};
use bytes::Bytes;

use super::error_reply::{NOT_INTEGER, error_reply};
use super::plan::Context;
use crate::types::validate;

/// Most bytes of an argument that an error quotes (`%.128s` in Redis).
const QUOTED_BYTES_MAX: usize = 128;

/// An argument as an error quotes it: truncated, on one line.
pub fn printable(arg: &[u8]) -> String {
    let text = c_string(arg);
    String::from_utf8_lossy(&text[..text.len().min(QUOTED_BYTES_MAX)]).replace(['\r', '\n'], " ")
}

/// The database that an argument names.
///
/// # Errors
/// Redis's texts.
pub fn database(arg: &[u8]) -> Result<Database, RespValue> {
    let number = parse_i64(arg)?;
    if i32::try_from(number).is_err() {
        let text = "ERR value is out of range, value must between -2147483648 and 2147483647";
        return Err(RespValue::error(text));
    }
    Database::new(number).ok_or_else(|| RespValue::error("ERR DB index is out of range"))
}

/// Whether an argument equals `keyword`, ignoring case. Bytes after a NUL are ignored, because Redis compares C
/// strings here.
pub fn is(arg: &[u8], keyword: &str) -> bool {
    c_string(arg).eq_ignore_ascii_case(keyword.as_bytes())
}

/// An argument up to its first NUL.
pub fn c_string(arg: &[u8]) -> &[u8] {
    let end = arg.iter().position(|byte| *byte == 0).unwrap_or(arg.len());
    &arg[..end]
}

/// `ERR syntax error`.
pub fn syntax_error() -> RespValue {
    RespValue::error("ERR syntax error")
}

/// Redis's error for a wrong number of arguments. `name` is that of a row.
pub fn wrong_arity(name: &str) -> RespValue {
    RespValue::error(format!("ERR wrong number of arguments for '{name}' command"))
}

/// Parses an integer as Redis does (`string2ll`): no space, no `+`, no leading zero, no `-0`.
///
/// # Errors
/// `ERR value is not an integer or out of range`.
pub fn parse_i64(arg: &[u8]) -> Result<i64, RespValue> {
    let digits = arg.strip_prefix(b"-").unwrap_or(arg);
    let plain = match digits {
        [b'0'] => arg.len() == 1,
        [b'1'..=b'9', rest @ ..] => rest.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    let text = if plain { std::str::from_utf8(arg).ok() } else { None };
    text.and_then(|text| text.parse().ok()).ok_or_else(|| RespValue::error(NOT_INTEGER))
}

/// The stored key of an argument that is within the limits of the front end.
///
/// # Errors
/// If the key is too long. The error names the limit.
pub fn key(arg: &Bytes, context: &Context<'_>) -> Result<Bytes, RespValue> {
    let key = validate::key(context.limits, arg.clone()).map_err(|error| error_reply(&error))?;
    Ok(context.database.stored_key(key))
}

/// A value within the limits of the front end.
///
/// # Errors
/// If the value is too long. The error names the limit.
pub fn value(arg: &Bytes, context: &Context<'_>) -> Result<Value, RespValue> {
    let data = validate::value(context.limits, arg.clone()).map_err(|error| error_reply(&error))?;
    Ok(Value { data, kind: ValueKind::Bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_those_of_redis() {
        for n in [0, 1, -1, 10, i64::MAX, i64::MIN] {
            assert_eq!(parse_i64(n.to_string().as_bytes()), Ok(n));
        }
        let none: [&[u8]; 12] = [
            b"",
            b"-",
            b"+1",
            b" 1",
            b"1 ",
            b"01",
            b"-0",
            b"1.0",
            b"1e3",
            b"1\0",
            b"9223372036854775808",
            b"\xff",
        ];
        for text in none {
            assert_eq!(parse_i64(text), Err(RespValue::error(NOT_INTEGER)), "{text:?}");
        }
    }

    #[test]
    fn words_end_at_a_zero_byte() {
        assert!(is(b"kEEpttl", "keepttl"));
        assert!(is(b"nx\0other", "nx"));
        assert!(!is(b"n", "nx"));
    }
}
