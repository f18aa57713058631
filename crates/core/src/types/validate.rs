//! Checks of keys, values and patterns as a client sends them. Every error names the field and its limit.

use bytes::Bytes;

use super::commands::fields::Limits;
use super::limits::PATTERN_BYTES_MAX;
use super::{Error, LimitSetting, NamedLimit, Reason};

/// The error for bad input.
pub fn invalid(field: &'static str, problem: impl Into<String>) -> Error {
    Reason::InvalidArgument { field, problem: problem.into() }.into()
}

/// The error for input that exceeds a setting. The setting's name follows `problem`, in parentheses.
#[cold]
pub fn over_limit(field: &'static str, problem: &str, limit: impl Into<NamedLimit>) -> Error {
    let limit: NamedLimit = limit.into();
    invalid(field, format!("{problem} ({limit})")).exceeding(limit)
}

/// The error for a field that has more bytes than a setting allows.
#[cold]
pub fn too_long(
    field: &'static str,
    bytes: usize,
    bytes_max: usize,
    limit: impl Into<NamedLimit>,
) -> Error {
    over_limit(field, &format!("has {bytes} bytes; at most {bytes_max} are allowed"), limit)
}

/// A key: at most `limits.key_max` bytes.
pub fn key(limits: &Limits, key: Bytes) -> Result<Bytes, Error> {
    let max = limits.key_max;
    match key.len() {
        n if n > max => Err(too_long("key", n, max, LimitSetting::Key)),
        _ => Ok(key),
    }
}

/// Data of a value: at most `limits.value_max` bytes, none is allowed.
pub fn value(limits: &Limits, data: Bytes) -> Result<Bytes, Error> {
    let max = limits.value_max;
    let n = data.len();
    if n > max {
        return Err(too_long("value", n, max, limits.value_setting()));
    }
    Ok(data)
}

/// A glob pattern: at most [`PATTERN_BYTES_MAX`] bytes.
pub fn pattern(pattern: &Bytes) -> Result<(), Error> {
    match pattern.len() {
        0..=PATTERN_BYTES_MAX => Ok(()),
        n => {
            let problem = format!("has {n} bytes; at most {PATTERN_BYTES_MAX} are allowed");
            Err(invalid("pattern", problem))
        }
    }
}
