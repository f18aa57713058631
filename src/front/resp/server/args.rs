//! Argument parsers of the server commands.

use bytes::Bytes;
use raftcache_core::types::RespValue;

/// Parses an integer argument.
///
/// # Errors
/// Redis's text.
pub(super) fn integer(arg: &Bytes) -> Result<i64, RespValue> {
    let text = std::str::from_utf8(arg).ok();
    // No plus, no leading zeros, as `string2ll` has it.
    let plain = |text: &&str| {
        let digits = text.strip_prefix('-').unwrap_or(text);
        **text == *"0" || digits.starts_with(|c: char| ('1'..='9').contains(&c))
    };
    let number = text.filter(plain).and_then(|text| text.parse().ok());
    number.ok_or_else(|| RespValue::error("ERR value is not an integer or out of range"))
}

/// Whether an argument equals `expected`, ignoring case.
pub(super) fn is(arg: &Bytes, expected: &str) -> bool {
    arg.eq_ignore_ascii_case(expected.as_bytes())
}

/// Redis's text for options that do not fit together.
pub(super) fn syntax_error() -> RespValue {
    RespValue::error("ERR syntax error")
}
