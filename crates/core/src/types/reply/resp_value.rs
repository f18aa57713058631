//! RESP replies before encoding.

use bytes::Bytes;

use crate::types::{ErrorKind, ErrorText, FlatReply, LimitSetting};

/// A reply, independent of the client's protocol version
/// (<https://redis.io/docs/latest/develop/reference/protocol-spec/>). Types that RESP2 lacks are flattened on encoding,
/// as in Redis: a map becomes an array of keys and values, a set an array, a boolean an integer, a double a bulk
/// string.
#[derive(Clone, PartialEq, Debug)]
pub enum RespValue {
    /// A short text without line breaks: `+OK`.
    Simple(&'static str),
    /// A script's status reply; encoded like `Simple`.
    Status(Bytes),
    /// An error code and message, such as `ERR syntax error`, without the `-` and without line breaks.
    Error(ErrorText),
    Integer(i64),
    Bulk(Bytes),
    /// `_` in RESP3, the null bulk string `$-1` in RESP2.
    Null,
    /// Null in place of an array (an aborted `EXEC`): `_` in RESP3, `*-1` in RESP2.
    NullArray,
    Double(f64),
    /// Decimal digits: `(` in RESP3, a bulk string in RESP2.
    BigNumber(Bytes),
    /// `#t` in RESP3, `:1` in RESP2.
    Bool(bool),
    Array(Vec<RespValue>),
    Map(Vec<(RespValue, RespValue)>),
    Set(Vec<RespValue>),
    /// An out-of-band message; an array in RESP2.
    Push(Vec<RespValue>),
    /// Text for people and its format, such as `txt`: `=txt:` in RESP3, a bulk string in RESP2.
    Verbatim([u8; 3], Bytes),
    /// An aggregate of strings, doubles and nulls in one buffer: the elements of a collection.
    Flat(Box<FlatReply>),
    /// A map in RESP3, an array of two-element arrays in RESP2 (`XREAD`).
    NestedMap(Vec<(RespValue, RespValue)>),
    /// A reply whose two forms have no common shape (`JSON.NUMINCRBY`). Level 4.
    ByProtocol(Box<ProtocolForms>),
}

/// Both forms of a reply. A shard does not know the client's protocol, and a retry may use the other one.
#[derive(Clone, PartialEq, Debug)]
pub struct ProtocolForms {
    pub resp2: RespValue,
    pub resp3: RespValue,
}

impl RespValue {
    /// `+OK`.
    pub const OK: RespValue = RespValue::Simple("OK");

    /// An error; `text` includes the error code.
    pub fn error(text: impl Into<String>) -> Self {
        RespValue::Error(ErrorText::new(text, ErrorKind::Other))
    }

    /// The error for a request that exceeds `setting`.
    pub fn over_limit(text: impl Into<String>, setting: impl Into<LimitSetting>) -> Self {
        RespValue::Error(ErrorText::new(text, ErrorKind::Limit(setting.into())))
    }

    /// The reply of `TIME`: seconds and microseconds since the Unix epoch.
    pub fn time(wall_us: u64) -> Self {
        let parts = [wall_us / 1_000_000, wall_us % 1_000_000];
        RespValue::Array(parts.map(|part| RespValue::text(part.to_string())).into())
    }

    /// Plain text for people.
    pub fn verbatim(text: String) -> Self {
        RespValue::Verbatim(*b"txt", text.into())
    }

    /// A bulk string with a copy of `bytes`.
    pub fn bulk(bytes: &[u8]) -> Self {
        RespValue::Bulk(Bytes::copy_from_slice(bytes))
    }

    /// An array of two-element arrays.
    pub fn array_of_pairs(pairs: impl IntoIterator<Item = (RespValue, RespValue)>) -> Self {
        RespValue::Array(pairs.into_iter().map(|(a, b)| RespValue::Array(vec![a, b])).collect())
    }

    /// A reply with one form for each protocol.
    pub fn by_protocol(resp2: RespValue, resp3: RespValue) -> Self {
        RespValue::ByProtocol(Box::new(ProtocolForms { resp2, resp3 }))
    }

    /// The value that a RESP3 client decodes: without `Flat`, `NestedMap` and `ByProtocol` at any depth.
    pub fn expanded(self) -> Self {
        let all = |items: Vec<Self>| items.into_iter().map(Self::expanded).collect();
        match self {
            RespValue::Flat(flat) => flat.expand(),
            RespValue::ByProtocol(forms) => forms.resp3.expanded(),
            RespValue::Array(items) => RespValue::Array(all(items)),
            RespValue::Set(items) => RespValue::Set(all(items)),
            RespValue::Push(items) => RespValue::Push(all(items)),
            RespValue::Map(pairs) | RespValue::NestedMap(pairs) => RespValue::Map(
                pairs.into_iter().map(|(key, value)| (key.expanded(), value.expanded())).collect(),
            ),
            scalar => scalar,
        }
    }

    /// A bulk string of a text.
    pub fn text(text: impl Into<String>) -> Self {
        RespValue::Bulk(Bytes::from(text.into()))
    }
}
