//! Commands on numeric values.

use bytes::{BufMut, Bytes, BytesMut};

use super::body::CommandBody;
use super::fields::{CacheSettings, Limits, get_bounded, get_key, invalid, put_bounded, put_key};
use crate::types::Error;
use crate::types::limits::FLOAT_BYTES_MAX;
use crate::types::wire::{self, get_u64};

/// Add to an integer; an absent key counts as 0. Keeps the deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Increment {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub delta: i64,
    /// Time to live if the key is created, milliseconds: `cache.default_ttl` of the node that receives the request.
    pub new_ttl_ms: Option<u64>,
}

/// Add to a decimal number; an absent key counts as 0. Keeps the deadline. The sum is exact, then rounded to 17
/// decimals (see `shard::machine::commands::decimal`).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncrementFloat {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// The number to add, as text, for example `-1.5e3`. At most `FLOAT_BYTES_MAX` bytes.
    pub delta: Bytes,
    /// Time to live if the key is created, milliseconds: `cache.default_ttl` of the node that receives the request.
    pub new_ttl_ms: Option<u64>,
}

impl CommandBody for Increment {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        self.new_ttl_ms = cache.new_ttl_ms();
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        out.put_i64_le(self.delta);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let (key, delta) = (get_key(input)?, get_u64(input, "delta")?.cast_signed());
        Ok(Increment { key, delta, new_ttl_ms: None })
    }
}

impl CommandBody for IncrementFloat {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.delta.len()
    }

    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        match self.delta.len() {
            len if len > FLOAT_BYTES_MAX => {
                invalid("delta", format!("{len} bytes, at most {FLOAT_BYTES_MAX}"))
            }
            _ => Ok(()),
        }
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        self.new_ttl_ms = cache.new_ttl_ms();
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_bounded(out, &self.delta, FLOAT_BYTES_MAX);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let key = get_key(input)?;
        let delta = get_bounded(input, "delta", FLOAT_BYTES_MAX)?;
        Ok(IncrementFloat { key, delta, new_ttl_ms: None })
    }
}
