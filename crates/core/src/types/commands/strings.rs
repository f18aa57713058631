//! String commands: get, set, append, and ranges of a value.

use bytes::{BufMut, Bytes, BytesMut};

use super::Keep;
use super::body::CommandBody;
use super::fields::{CacheSettings, Condition, Expiry, Limits, Value, get_key, put_key};
use crate::types::Error;
use crate::types::wire::{self, get_u64, get_varint, put_varint};

/// Read the value of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Get {
    pub key: Bytes,
}

/// Read part of a value, like `GETRANGE` in Redis. Offsets count from 0, or from the end if negative (-1 is the last
/// byte). The range is inclusive, and is clipped to the value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetRange {
    pub key: Bytes,
    /// First byte.
    pub start: i64,
    /// Last byte.
    pub end: i64,
}

/// Set a key to a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Set {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub value: Value,
    pub expiry: Expiry,
    pub condition: Condition,
    pub keep: Keep,
}

impl Set {
    /// A write without a mark.
    #[inline]
    pub fn new(key: Bytes, value: Value, expiry: Expiry, condition: Condition) -> Self {
        Set { key, value, expiry, condition, keep: Keep::ByWrite }
    }
}

/// Append to a value; an absent key is created. Keeps the deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Append {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// The result is text only if both the old value and this one are.
    pub value: Value,
    /// Time to live if the key is created, milliseconds: `cache.default_ttl` of the node that receives the request.
    pub new_ttl_ms: Option<u64>,
}

/// Overwrite part of a value, padding it with zero bytes if it is too short. An absent key counts as empty. An empty
/// `value` changes nothing. Keeps the deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetRange {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// In bytes from the start of the value.
    pub offset: u64,
    /// The result is text only if both the old value and this one are, and it is valid UTF-8.
    pub value: Value,
    /// Time to live if the key is created, milliseconds: `cache.default_ttl` of the node that receives the request.
    pub new_ttl_ms: Option<u64>,
}

impl CommandBody for Get {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Get { key: get_key(input)? })
    }
}

impl CommandBody for GetRange {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        out.put_i64_le(self.start);
        out.put_i64_le(self.end);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(GetRange {
            key: get_key(input)?,
            start: get_u64(input, "start")?.cast_signed(),
            end: get_u64(input, "end")?.cast_signed(),
        })
    }
}

impl CommandBody for Set {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.data.len() + self.condition.value_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_value(&self.value)?;
        limits.check_condition(&self.condition, self.payload_bytes())?;
        limits.check_expiry(self.expiry)
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        cache.stamp(&mut self.expiry);
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.value.encode(out);
        self.expiry.encode(out);
        self.condition.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Set::new(
            get_key(input)?,
            Value::decode(input)?,
            Expiry::decode(input)?,
            Condition::decode(input)?,
        ))
    }
}

impl CommandBody for Append {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.data.len()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_value(&self.value)
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        self.new_ttl_ms = cache.new_ttl_ms();
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.value.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Append { key: get_key(input)?, value: Value::decode_part(input)?, new_ttl_ms: None })
    }
}

impl CommandBody for SetRange {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.data.len()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_value(&self.value)?;
        let value_bytes = self.offset.saturating_add(self.value.data.len() as u64);
        limits.check_string_bytes("offset", value_bytes)
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        self.new_ttl_ms = cache.new_ttl_ms();
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_varint(out, self.offset);
        self.value.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(SetRange {
            key: get_key(input)?,
            offset: get_varint(input, "offset")?,
            value: Value::decode_part(input)?,
            new_ttl_ms: None,
        })
    }
}
