//! Types that the results of all operations share.

use std::time::Duration;

use bytes::Bytes;

use super::error::Failure;
use crate::pb;

/// A cached value. A value that was set as text is read as text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// UTF-8.
    Text(String),
    /// Any bytes.
    Bytes(Bytes),
}

impl Value {
    /// The value as bytes, also if it is text.
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Value::Text(text) => text.as_bytes(),
            Value::Bytes(bytes) => bytes,
        }
    }

    /// The value as text; `None` if it is not UTF-8.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Value::Text(text) => Some(text),
            Value::Bytes(bytes) => std::str::from_utf8(bytes).ok(),
        }
    }

    /// The bytes, without a copy.
    pub fn into_bytes(self) -> Bytes {
        match self {
            Value::Text(text) => Bytes::from(text),
            Value::Bytes(bytes) => bytes,
        }
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Value::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Value::Text(text)
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Value::Bytes(bytes)
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Value::Bytes(bytes.into())
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Value::Bytes(Bytes::copy_from_slice(bytes))
    }
}

/// A cache entry that a read found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    /// The stored value.
    pub value: Value,
    /// The entry's version, for conditional writes.
    pub version: u64,
    /// Remaining time to live; `None` if the key never expires.
    pub ttl: Option<Duration>,
}

/// Converts a duration from the wire; zero if it is negative.
pub(super) fn duration(ttl: pb::Ttl) -> Duration {
    let seconds = u64::try_from(ttl.seconds).unwrap_or(0);
    Duration::new(seconds, u32::try_from(ttl.nanos).unwrap_or(0).min(999_999_999))
}

/// Extracts the text or binary value of a message.
macro_rules! value_of {
    ($module:ident, $form:expr) => {
        $form.map(|form| match form {
            $crate::pb::$module::ValueForm::Value(text) => $crate::Value::Text(text),
            $crate::pb::$module::ValueForm::ValueBytes(bytes) => $crate::Value::Bytes(bytes),
        })
    };
}
pub(super) use value_of;

impl Found {
    /// Converts an entry from the wire.
    pub(super) fn of(entry: pb::Entry) -> Result<Found, Failure> {
        let value = value_of!(entry, entry.value_form);
        let value = value.ok_or_else(|| Failure::bad_answer("an entry without a value"))?;
        Ok(Found { value, version: entry.version, ttl: entry.ttl.map(duration) })
    }

    pub(super) fn if_any(entry: Option<pb::Entry>) -> Result<Option<Found>, Failure> {
        entry.map(Found::of).transpose()
    }
}

/// Converts a timestamp from the wire, where 0 means none.
pub(super) fn at_ms(at_ms: u64) -> Option<u64> {
    (at_ms != 0).then_some(at_ms)
}
