//! Locks: a separate kind of key, with an owner and a fencing token. See docs/guide/locks.md.

use bytes::{Bytes, BytesMut};

use super::body::CommandBody;
use super::fields::{CacheSettings, Limits, get_bounded, get_key, invalid, put_bounded, put_key};
use crate::types::limits::{LOCK_OWNER_BYTES_MAX, LOCK_TTL_MS_MAX, LOCKS_MAX};
use crate::types::wire::{self, get_varint, put_varint};
use crate::types::{Error, Version};

/// Acquire a lock, or renew it if this owner holds it. The fencing token is the key's version: it grows with each new
/// holder and stays the same while the lock is held.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lock {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    /// Chosen by the caller: 1..=`LOCK_OWNER_BYTES_MAX` bytes.
    pub owner: Bytes,
    /// The lock expires this many milliseconds after the entry's log time.
    pub ttl_ms: u64,
    /// [`Lock::limit`], and a role such as [`Lock::give_way`] sets. Part of the log, so that replicas whose nodes are
    /// configured differently decide alike.
    pub locks_max: u32,
}

/// The bits of `Lock::locks_max` that hold the limit. The others, far above the range of its setting, hold a role. Only nodes
/// set a role, and each needs `Level::LOCK_WAITS`.
const LIMIT_BITS: u32 = u32::MAX >> 2;
const REVOCABLE: u32 = 1 << 30;
const GRACE: u32 = 2 << 30;
const GIVES_WAY: u32 = 3 << 30;

impl Lock {
    /// The lock that takes the place of a broken one, and holds off the next holder for `ttl_ms`. Clients must not know
    /// `nonce`, so that none has the same owner.
    pub fn of_grace(key: Bytes, broken: Version, nonce: u64, ttl_ms: u64) -> Self {
        let owner = format!("broken:{}:{nonce:016x}", broken.0).into();
        Lock { key, owner, ttl_ms, locks_max: GRACE | LOCKS_MAX }
    }

    /// See [`Lock::of_grace`]. Such a lock goes ahead of the waiters.
    pub fn is_grace(&self) -> bool {
        self.role() == GRACE
    }

    /// Makes the command leave a free lock to its waiters, and reply `NotHeld`. It still extends the owner's own lock.
    pub fn give_way(&mut self) {
        self.locks_max = GIVES_WAY | self.limit();
    }

    /// See [`Lock::give_way`].
    pub fn gives_way(&self) -> bool {
        self.role() == GIVES_WAY
    }

    /// Lets a `PutBack` release the lock that the command creates, until its owner locks or renews it again.
    pub fn make_revocable(&mut self) {
        self.locks_max = REVOCABLE | self.limit();
    }

    /// See [`Lock::make_revocable`].
    pub fn is_revocable(&self) -> bool {
        self.role() == REVOCABLE
    }

    /// Locks that the group may hold, this one included.
    pub fn limit(&self) -> u32 {
        self.locks_max & LIMIT_BITS
    }

    pub(super) fn has_role(&self) -> bool {
        self.role() != 0
    }

    fn role(&self) -> u32 {
        self.locks_max & !LIMIT_BITS
    }
}

/// Extend a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Renew {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub owner: Bytes,
    /// The token that `Lock` returned.
    pub token: Version,
    /// The lock expires this many milliseconds after the entry's log time.
    pub ttl_ms: u64,
}

/// Release a lock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unlock {
    /// At most `limits.key_max` bytes.
    pub key: Bytes,
    pub owner: Bytes,
    /// The token that `Lock` returned.
    pub token: Version,
}

fn put_owner(out: &mut BytesMut, owner: &[u8]) {
    put_bounded(out, owner, LOCK_OWNER_BYTES_MAX);
}

fn get_owner(input: &mut Bytes) -> Result<Bytes, wire::Error> {
    get_bounded(input, "owner", LOCK_OWNER_BYTES_MAX)
}

fn check_owner(owner: &[u8]) -> Result<(), Error> {
    match owner.len() {
        1..=LOCK_OWNER_BYTES_MAX => Ok(()),
        len => invalid("owner", format!("{len} bytes, 1 to {LOCK_OWNER_BYTES_MAX} are allowed")),
    }
}

fn check_ttl(ttl_ms: u64) -> Result<(), Error> {
    match ttl_ms {
        1..=LOCK_TTL_MS_MAX => Ok(()),
        _ => invalid("ttl", format!("{ttl_ms} ms, 1 to {LOCK_TTL_MS_MAX} are allowed")),
    }
}

fn check_token(token: Version) -> Result<(), Error> {
    match token {
        Version(0) => invalid("token", "is 0; tokens start at 1".to_owned()),
        _ => Ok(()),
    }
}

impl CommandBody for Lock {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.owner.len()
    }

    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        check_owner(&self.owner)?;
        check_ttl(self.ttl_ms)
    }

    fn stamp(&mut self, limits: &Limits, _cache: &CacheSettings) {
        self.locks_max = self.role() | limits.locks_max;
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_owner(out, &self.owner);
        put_varint(out, self.ttl_ms);
        put_varint(out, u64::from(self.locks_max));
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        let (key, owner) = (get_key(input)?, get_owner(input)?);
        let ttl_ms = get_varint(input, "ttl")?;
        let locks_max = wire::get_narrow(input, "locks")?;
        Ok(Lock { key, owner, ttl_ms, locks_max })
    }
}

impl CommandBody for Renew {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.owner.len()
    }

    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        check_owner(&self.owner)?;
        check_ttl(self.ttl_ms)?;
        check_token(self.token)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_owner(out, &self.owner);
        put_varint(out, self.token.0);
        put_varint(out, self.ttl_ms);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Renew {
            key: get_key(input)?,
            owner: get_owner(input)?,
            token: Version(get_varint(input, "token")?),
            ttl_ms: get_varint(input, "ttl")?,
        })
    }
}

impl CommandBody for Unlock {
    fn key(&self) -> Option<&Bytes> {
        Some(&self.key)
    }

    fn value_bytes(&self) -> usize {
        self.owner.len()
    }

    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        check_owner(&self.owner)?;
        check_token(self.token)
    }

    fn encode(&self, out: &mut BytesMut) {
        put_key(out, &self.key);
        put_owner(out, &self.owner);
        put_varint(out, self.token.0);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(Unlock {
            key: get_key(input)?,
            owner: get_owner(input)?,
            token: Version(get_varint(input, "token")?),
        })
    }
}
