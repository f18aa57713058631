//! Stampede protection: one caller fills a missing key, while the others wait or get the stale value. See
//! docs/guide/caching.md#fill-a-missing-key-once and docs/adr/0026.

use bytes::{BufMut, Bytes, BytesMut};

use super::body::{CommandBody, OVERHEAD_BYTES};
use super::fields::{
    CacheSettings, Expiry, Limits, Value, get_bool, get_key, get_option, invalid, put_key,
    put_option,
};
use crate::types::database::key_level;
use crate::types::limits::{FILL_BETA_MILLI_MAX, FILL_TOKEN_MS_MAX, FILL_WAIT_MS_MAX};
use crate::types::reply::reply_record::{get_found, put_found};
use crate::types::wire::{self, get_u8, get_u64, get_varint, put_varint};
use crate::types::{Error, Found, Level, Version};

/// Encoded bytes of a fill beyond `OVERHEAD_BYTES`: times, token and version.
const FILL_BYTES: usize = 11 + 10 + 8 + 11;

/// The tags of a `GetOrFill` among the operations of a forwarded frame.
const TAKE_TAG: u8 = 4;
const TAKE_FOR_TAG: u8 = 5;
const RELEASE_TAG: u8 = 6;

/// Store the value that the holder of a fill token has computed. Refused at apply if the key has changed since the
/// token was issued.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fill {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub value: Value,
    /// The value becomes stale this many milliseconds after the entry's log time. One caller is then asked to refill
    /// it, and the others get the stale value until `expiry`.
    pub soft_ms: Option<u64>,
    /// Never `Keep`.
    pub expiry: Expiry,
    /// How long the value took to compute, milliseconds. Early refreshes are based on it.
    pub cost_ms: u64,
    /// The token that `GetOrFill` returned.
    pub token: u64,
    /// Set by the leader: the key has not changed from the token's issue up to the write with this version. `None` is
    /// refused.
    pub since: Option<Version>,
}

/// Read a key, or get a token to fill it, or give a token back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GetOrFill {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// How long to wait for another caller's fill, milliseconds.
    pub wait_ms: u64,
    /// Accept a stale value while another caller fills the key.
    pub stale_ok: bool,
    /// How early a refill may start, in thousandths of the value's `cost_ms`: 1000 is recommended, 0 is never (XFetch:
    /// Vattani, Chierichetti, Lowenstein, "Optimal Probabilistic Cache Stampede Prevention", VLDB 2015).
    pub beta_milli: u32,
    pub token: TokenAction,
}

/// What a `GetOrFill` does with the key's token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum TokenAction {
    /// Take it if the key needs a fill, for `raft.fills.token_ttl`.
    #[default]
    Take,
    /// Take it if the key needs a fill, for this many milliseconds.
    TakeFor { ttl_ms: u64 },
    /// Give this token back, and read nothing.
    Release(u64),
}

/// The result of `GetOrFill`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FillAnswer {
    Hit(Found),
    /// A stale value; another caller is refilling the key.
    Stale {
        found: Found,
        /// How long it has been stale, milliseconds.
        age_ms: u64,
    },
    /// The caller must fill the key. No other caller is asked to for `token_ms`.
    Fill {
        /// For `Fill`. At least 1, at most 2^53 - 1.
        token: u64,
        /// How long other callers wait, milliseconds. The token stays valid until the key changes.
        token_ms: u64,
        /// The current value, if any.
        found: Option<Found>,
    },
    /// The wait timed out while another caller fills the key.
    Busy,
    /// The answer to `TokenAction::Release`.
    Released,
}

impl CommandBody for Fill {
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

/// `GetOrFill` never enters the log, but is forwarded between nodes like other operations.
impl GetOrFill {
    /// Takes the token for the default time, and neither waits nor accepts a stale value.
    pub fn new(key: Bytes) -> Self {
        GetOrFill { key, wait_ms: 0, stale_ok: false, beta_milli: 0, token: TokenAction::Take }
    }

    pub fn is_release(&self) -> bool {
        matches!(self.token, TokenAction::Release(_))
    }

    /// The lowest level that has the request.
    pub fn level(&self) -> Level {
        match self.token {
            TokenAction::Take => key_level(&self.key),
            TokenAction::TakeFor { .. } | TokenAction::Release(_) => Level::FILL_TOKEN_ACTIONS,
        }
    }

    /// Upper bound of the encoded size.
    pub fn encoded_bytes(&self) -> usize {
        5 + self.key.len() + 10 + 1 + 5 + 10
    }

    /// Validates a client's arguments.
    ///
    /// # Errors
    /// `InvalidArgument` with the field and its limit.
    pub fn check(&self, limits: &Limits) -> Result<(), Error> {
        limits.check_key(&self.key)?;
        if self.wait_ms > FILL_WAIT_MS_MAX {
            return invalid("wait", format!("{} ms, at most {FILL_WAIT_MS_MAX}", self.wait_ms));
        }
        if self.beta_milli > FILL_BETA_MILLI_MAX {
            let max = FILL_BETA_MILLI_MAX / 1_000;
            return invalid("beta", format!("{} thousandths, at most {max}", self.beta_milli));
        }
        match self.token {
            TokenAction::TakeFor { ttl_ms } if !(1..=FILL_TOKEN_MS_MAX).contains(&ttl_ms) => {
                invalid("token_ttl", format!("{ttl_ms} ms, 1 to {FILL_TOKEN_MS_MAX} are allowed"))
            }
            _ => Ok(()),
        }
    }

    /// Begins with its tag among the operations of a frame.
    pub fn encode(&self, out: &mut BytesMut) {
        let (tag, number) = match self.token {
            TokenAction::Take => (TAKE_TAG, None),
            TokenAction::TakeFor { ttl_ms } => (TAKE_FOR_TAG, Some(ttl_ms)),
            TokenAction::Release(token) => (RELEASE_TAG, Some(token)),
        };
        out.put_u8(tag);
        if let Some(number) = number {
            put_varint(out, number);
        }
        put_key(out, &self.key);
        put_varint(out, self.wait_ms);
        out.put_u8(u8::from(self.stale_ok));
        put_varint(out, u64::from(self.beta_milli));
    }

    /// Reads what follows the tag.
    pub fn decode(tag: u8, input: &mut Bytes) -> Result<Self, wire::Error> {
        let token = match tag {
            TAKE_TAG => TokenAction::Take,
            TAKE_FOR_TAG => TokenAction::TakeFor { ttl_ms: get_varint(input, "token time")? },
            RELEASE_TAG => TokenAction::Release(get_varint(input, "fill token")?),
            _ => return Err(wire::Error::Tag { what: "forward.operations", tag: tag.into() }),
        };
        Ok(GetOrFill {
            token,
            key: get_key(input)?,
            wait_ms: get_varint(input, "lease wait")?,
            stale_ok: get_bool(input, "lease stale")?,
            beta_milli: wire::get_narrow(input, "lease beta")?,
        })
    }
}

impl FillAnswer {
    /// Bytes of the value, if there is one.
    pub fn payload_bytes(&self) -> usize {
        match self {
            FillAnswer::Hit(found)
            | FillAnswer::Stale { found, .. }
            | FillAnswer::Fill { found: Some(found), .. } => found.value.data.len(),
            FillAnswer::Fill { found: None, .. } | FillAnswer::Busy | FillAnswer::Released => 0,
        }
    }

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
            FillAnswer::Released => out.put_u8(5),
        }
    }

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
            5 => FillAnswer::Released,
            tag => return Err(wire::Error::Tag { what: "fill answer", tag: tag.into() }),
        })
    }
}
