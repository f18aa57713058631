//! Commands on keys of any kind: inspect, delete, copy and rename.

use bytes::{Bytes, BytesMut};

use super::body::CommandBody;
use super::fields::{Condition, Limits, get_key, put_key};
use crate::types::{Error, wire};

/// Read a key's metadata: whether it exists, its length, version and deadline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inspect {
    pub key: Bytes,
}

/// Delete a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delete {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub condition: Condition,
}

/// Copy or rename a key. The target gets the value and deadline of the source, and a new version. Changes nothing if
/// both keys are the same.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyKey {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// At most `limits.key_max` bytes; of the same shard.
    pub to: Bytes,
    /// Applies to `to`.
    pub condition: Condition,
}

impl CommandBody for Inspect {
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

impl CommandBody for Delete {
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

impl CommandBody for CopyKey {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn other_keys(&self) -> &[Bytes] {
        std::slice::from_ref(&self.to)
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
