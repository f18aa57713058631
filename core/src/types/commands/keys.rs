//! Keys, whatever they hold: look at them, delete, copy and rename them.

use bytes::{Bytes, BytesMut};

use super::body::Body;
use super::fields::{Condition, Limits, get_key, put_key};
use crate::types::{Error, wire};

/// Read all but the value: whether the key exists, its length, version and deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inspect {
    /// The key.
    pub key: Bytes,
}

/// Delete a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delete {
    /// 1..=`limits.key_max` bytes.
    pub key: Bytes,
    /// What must hold at apply.
    pub condition: Condition,
}

/// Copy a key to another one, or rename it. Value and deadline are those of the first; its version is
/// new. To itself it changes nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyKey {
    /// 1..=`limits.key_max` bytes.
    pub key: Bytes,
    /// 1..=`limits.key_max` bytes; of the same shard.
    pub to: Bytes,
    /// What must hold of `to` at apply.
    pub condition: Condition,
}

impl Body for Inspect {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Inspect { key: get_key(input)? })
    }
}

impl Body for Delete {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.condition.value_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_condition(&self.condition, self.payload_bytes())
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.condition.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Delete { key: get_key(input)?, condition: Condition::decode(input)? })
    }
}

impl Body for CopyKey {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn target(&self) -> Option<&Bytes> {
        Some(&self.to)
    }

    fn value_bytes(&self) -> usize {
        self.condition.value_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_condition(&self.condition, self.payload_bytes())
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_key(out, &self.to);
        self.condition.encode(out);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let (key, to) = (get_key(input)?, get_key(input)?);
        Ok(CopyKey { key, to, condition: Condition::decode(input)? })
    }
}
