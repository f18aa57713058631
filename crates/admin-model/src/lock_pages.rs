//! The locks that clients hold: `/admin/locks` and `/admin/locks/break`.

use serde::{Deserialize, Serialize};

/// How long nobody gets a broken lock, unless the operator says otherwise. `raftcache lock run` stops its command within this time.
pub const BREAK_GRACE_MS_DEFAULT: u64 = 2_000;
/// The most locks of a page.
pub const LOCK_ROWS_MAX: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LocksPage {
    /// In the order of their databases and keys.
    pub locks: Vec<LockRow>,
    /// Asks for the next page; `None` at the end.
    pub cursor: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LockRow {
    /// Escaped, as a hot key is.
    pub key: String,
    pub key_base64: String,
    pub database: u8,
    /// Escaped. `None` for a user who may not break the lock, because the owner's name suffices to release it.
    pub owner: Option<String>,
    /// In digits, because JavaScript and `jq` round numbers above 2^53.
    pub token: String,
    /// The time left.
    pub ttl_ms: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct LockBreakPage {
    pub broken: bool,
    /// The lock as the call found it; `None` if nobody held it.
    pub lock: Option<LockRow>,
}
