//! Commands that change when a key expires.

use bytes::{BufMut, Bytes, BytesMut};

use super::body::CommandBody;
use super::fields::{Expiry, Limits, get_key, put_key};
use crate::types::Error;
use crate::types::wire::{self, get_u8};

/// Change when a key expires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expire {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// `Never` makes the key persist. `Keep` only updates its recency, not its version. A deadline in the past deletes
    /// the key.
    pub expiry: Expiry,
    pub condition: ExpireCondition,
}

/// A condition on the key's current deadline. A key without a deadline counts as expiring last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpireCondition {
    Always,
    /// The key has no deadline (`NX` in Redis).
    IfNone,
    /// The key has a deadline (`XX`).
    IfSome,
    /// The new deadline is later (`GT`).
    IfLater,
    /// The new deadline is earlier (`LT`).
    IfEarlier,
    /// The key has a deadline, and the new one is earlier (`XX LT`).
    IfSomeAndEarlier,
}

impl ExpireCondition {
    /// Whether a deadline may change from `kept_ms` to `new_ms`. `u64::MAX` stands for none.
    pub(crate) fn allows(self, kept_ms: u64, new_ms: u64) -> bool {
        match self {
            Self::Always => true,
            Self::IfNone => kept_ms == u64::MAX,
            Self::IfSome => kept_ms != u64::MAX,
            Self::IfLater => new_ms > kept_ms,
            Self::IfEarlier => new_ms < kept_ms,
            Self::IfSomeAndEarlier => kept_ms != u64::MAX && new_ms < kept_ms,
        }
    }
}

impl CommandBody for Expire {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        match self.expiry {
            // A time to live of 0 deletes the key, as in Redis.
            Expiry::AfterMs(0) => Ok(()),
            expiry => limits.check_expiry(expiry),
        }
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        self.expiry.encode(out);
        out.put_u8(match self.condition {
            ExpireCondition::Always => 0,
            ExpireCondition::IfNone => 1,
            ExpireCondition::IfSome => 2,
            ExpireCondition::IfLater => 3,
            ExpireCondition::IfEarlier => 4,
            ExpireCondition::IfSomeAndEarlier => 5,
        });
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let (key, expiry) = (get_key(input)?, Expiry::decode(input)?);
        let condition = match get_u8(input, "expire condition")? {
            0 => ExpireCondition::Always,
            1 => ExpireCondition::IfNone,
            2 => ExpireCondition::IfSome,
            3 => ExpireCondition::IfLater,
            4 => ExpireCondition::IfEarlier,
            5 => ExpireCondition::IfSomeAndEarlier,
            tag => return Err(wire::Error::Tag { what: "expire condition", tag: u64::from(tag) }),
        };
        Ok(Expire { key, expiry, condition })
    }
}
