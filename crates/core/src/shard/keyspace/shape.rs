//! The shapes of cache entries: plain values, locks, filled values, collections and edited strings.

/// Says how the data of an entry is to be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    Plain,
    /// The value is the lock's owner. Never evicted, and refused by commands on values.
    Lock,
    /// Written under a fill token: a `Refill` follows the value.
    Filled,
    /// A small collection: the value is its packed form.
    Collection,
    /// A large collection or a paged string. The entry holds it beside the key, and has no value bytes.
    Tree,
    /// A string that is hashed in chunks, and flat in every format: see `edited.rs`.
    Edited,
}

/// When a value that was filled under a token is to be filled again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refill {
    /// When the value becomes stale, log time in milliseconds; `NEVER` if it does not.
    pub soft_ms: u64,
    /// How long the value took to compute, milliseconds.
    pub cost_ms: u32,
}

impl Refill {
    /// Encoded size.
    pub const BYTES: usize = 12;

    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..8].copy_from_slice(&self.soft_ms.to_le_bytes());
        bytes[8..].copy_from_slice(&self.cost_ms.to_le_bytes());
        bytes
    }

    /// `None` unless the length is `BYTES`.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (soft_ms, cost_ms) = bytes.split_at_checked(8)?;
        Some(Refill {
            soft_ms: u64::from_le_bytes(soft_ms.try_into().ok()?),
            cost_ms: u32::from_le_bytes(cost_ms.try_into().ok()?),
        })
    }
}
