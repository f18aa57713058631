//! Protection against stampedes: one caller fills a key that is missing, the others wait for it or are
//! served what was there. See docs/guide/locks.md and docs/adr/0007.

use bytes::{BufMut, Bytes, BytesMut};

use super::body::{Body, OVERHEAD_BYTES};
use super::fields::{
    CacheSettings, Expiry, Limits, Value, get_bool, get_key, get_option, invalid, put_key,
    put_option,
};
use crate::types::limits::{LEASE_BETA_MILLI_MAX, LEASE_WAIT_MS_MAX};
use crate::types::reply_record::{get_found, put_found};
use crate::types::wire::{self, get_u8, get_u64, get_varint, put_varint};
use crate::types::{Error, Found, Version};

/// What a fill takes beyond any other command: times, token and version.
const FILL_BYTES: usize = 11 + 10 + 8 + 11;

/// Store what a caller with a token has worked out. Refused at apply if anything happened to the key
/// since the token was given.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fill {
    /// 1..=`limits.key_max` bytes.
    pub key: Bytes,
    /// The value.
    pub value: Value,
    /// This many milliseconds after the entry's log time the value is stale: one caller is asked to
    /// fill it again and the others are served it until `expiry`.
    pub soft_ms: Option<u64>,
    /// When it ends: never `Keep`.
    pub expiry: Expiry,
    /// How long the value took to work out, milliseconds: what early refreshes go by.
    pub cost_ms: u64,
    /// What `GetOrFill` answered.
    pub token: u64,
    /// Set by the leader that knows the token as good: nothing has happened to the key since the
    /// write with this version. `None` is refused.
    pub since: Option<Version>,
}

/// Read a key, or get the right to fill it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetOrFill {
    /// 1..=`limits.key_max` bytes.
    pub key: Bytes,
    /// How long to wait for another caller's fill, milliseconds.
    pub wait_ms: u64,
    /// A stale value will do where another caller fills the key.
    pub stale_ok: bool,
    /// How early a value may be asked to be filled again, in thousandths of the time it took to work
    /// out: 1000 is right, 0 is never (XFetch: Vattani, Chierichetti, Lowenstein, "Optimal
    /// Probabilistic Cache Stampede Prevention", VLDB 2015).
    pub beta_milli: u32,
}

/// What `GetOrFill` answers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FillAnswer {
    /// The value.
    Hit(Found),
    /// A value that is to be filled again; another caller does.
    Stale {
        /// The value.
        found: Found,
        /// How long it has been stale, milliseconds.
        age_ms: u64,
    },
    /// The caller is to fill the key: nobody else is asked to for as long as the token is good.
    Fill {
        /// For `Fill`. At least 1, at most 2^53 - 1.
        token: u64,
        /// How long it is good, milliseconds.
        token_ms: u64,
        /// The value that is there still, if any.
        found: Option<Found>,
    },
    /// Another caller fills the key, and the wait is over.
    Busy,
}

impl Body for Fill {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.value.data.len()
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + FILL_BYTES + self.payload_bytes()
    }

    fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_value(&self.value)?;
        limits.check_expiry(self.expiry)?;
        if self.token == 0 {
            return invalid("token", "is 0; tokens start at 1".to_owned());
        }
        if matches!(self.expiry, Expiry::Keep | Expiry::KeepOrAfterMs(_)) {
            return invalid("expiry", "a fill keeps no deadline".to_owned());
        }
        let ttl_ms_max = limits.ttl_ms_max();
        match self.soft_ms {
            Some(soft_ms) if !(1..=ttl_ms_max).contains(&soft_ms) => {
                invalid("soft_ttl", format!("{soft_ms} ms, 1 to {ttl_ms_max} are allowed"))
            }
            _ => Ok(()),
        }
    }

    fn stamp(&mut self, _limits: &Limits, cache: &CacheSettings) {
        cache.stamp(&mut self.expiry);
    }

    fn encode(&self, out: &mut BytesMut) {
        let Fill { key, value, soft_ms, expiry, cost_ms, token, since } = self;
        put_key(out, key);
        value.encode(out);
        put_option(out, *soft_ms);
        expiry.encode(out);
        put_varint(out, *cost_ms);
        out.put_u64_le(*token);
        put_option(out, since.map(|since| since.0));
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Fill {
            key: get_key(input)?,
            value: Value::decode(input)?,
            soft_ms: get_option(input, "fill soft")?,
            expiry: Expiry::decode(input)?,
            cost_ms: get_varint(input, "fill cost")?,
            token: get_u64(input, "fill token")?,
            since: get_option(input, "fill since")?.map(Version),
        })
    }
}

/// It never enters the log, but travels between nodes as other operations do.
impl GetOrFill {
    /// Upper bound of the encoded size.
    pub fn encoded_bytes(&self) -> usize {
        5 + self.key.len() + 10 + 1 + 5
    }

    /// Refuses what a client may not ask for.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and its limit.
    pub fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_key(&self.key)?;
        if self.wait_ms > LEASE_WAIT_MS_MAX {
            return invalid("wait", format!("{} ms, at most {LEASE_WAIT_MS_MAX}", self.wait_ms));
        }
        if self.beta_milli > LEASE_BETA_MILLI_MAX {
            let max = LEASE_BETA_MILLI_MAX / 1_000;
            return invalid("beta", format!("{} thousandths, at most {max}", self.beta_milli));
        }
        Ok(())
    }

    /// Appends its fields.
    pub fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_varint(out, self.wait_ms);
        out.put_u8(u8::from(self.stale_ok));
        put_varint(out, u64::from(self.beta_milli));
    }

    /// Reads its fields.
    ///
    /// # Errors
    /// If the bytes are none of `encode`.
    pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(GetOrFill {
            key: get_key(input)?,
            wait_ms: get_varint(input, "lease wait")?,
            stale_ok: get_bool(input, "lease stale")?,
            beta_milli: u32::try_from(get_varint(input, "lease beta")?)
                .map_err(|_| wire::Error::Malformed { what: "lease beta" })?,
        })
    }
}

impl FillAnswer {
    /// Bytes of values in it.
    pub fn payload_bytes(&self) -> usize {
        match self {
            FillAnswer::Hit(found)
            | FillAnswer::Stale { found, .. }
            | FillAnswer::Fill { found: Some(found), .. } => found.value.data.len(),
            FillAnswer::Fill { found: None, .. } | FillAnswer::Busy => 0,
        }
    }

    /// Appends it.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            FillAnswer::Hit(found) => {
                out.put_u8(1);
                put_found(out, Some(found));
            }
            FillAnswer::Stale { found, age_ms } => {
                out.put_u8(2);
                put_found(out, Some(found));
                put_varint(out, *age_ms);
            }
            FillAnswer::Fill { token, token_ms, found } => {
                out.put_u8(3);
                out.put_u64_le(*token);
                put_varint(out, *token_ms);
                put_found(out, found.as_ref());
            }
            FillAnswer::Busy => out.put_u8(4),
        }
    }

    /// Reads what `encode` wrote.
    ///
    /// # Errors
    /// If the bytes are none of its.
    pub fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let some = |input: &mut Bytes| -> Result<Found, wire::Error> {
            get_found(input)?.ok_or(wire::Error::Malformed { what: "fill answer" })
        };
        Ok(match get_u8(input, "fill answer")? {
            1 => FillAnswer::Hit(some(input)?),
            2 => FillAnswer::Stale {
                found: some(input)?,
                age_ms: get_varint(input, "fill answer age")?,
            },
            3 => FillAnswer::Fill {
                token: get_u64(input, "fill answer token")?,
                token_ms: get_varint(input, "fill answer time")?,
                found: get_found(input)?,
            },
            4 => FillAnswer::Busy,
            tag => return Err(wire::Error::Tag { what: "fill answer", tag: tag.into() }),
        })
    }
}
