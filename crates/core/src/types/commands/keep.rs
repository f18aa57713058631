//! Which strings are *kept*: the policy `volatile-cache-lru` never evicts them (docs/adr/0007-eviction-and-expiry.md).
//!
//! Apply decides by the write itself. It cannot see the script or the transaction that a `Set` came from, so the node
//! marks such a `Set` first.

use super::body::Extended;
use super::{CallEffect, Command, Expiry, RestorePiece, Set, SourcePolicy, TransactionStep};
use crate::types::wire;

/// Longest string that is taken for a lock or a token rather than for a cached value. Part of the rules of apply.
pub const TOKEN_BYTES_MAX: usize = 256;

/// Whether a `Set` stores a kept string. A shard below level 6 ignores it. The numbers are tags in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Keep {
    /// If the value is short, and the write is conditional or replaces a kept key.
    #[default]
    ByWrite = 0,
    Always = 1,
    Never = 2,
}

/// For a copy of a string that was kept, or was not.
impl From<bool> for Keep {
    fn from(is_kept: bool) -> Self {
        if is_kept { Keep::Always } else { Keep::Never }
    }
}

impl Set {
    #[inline]
    pub fn is_short(&self) -> bool {
        self.value.plain_len() <= TOKEN_BYTES_MAX
    }
}

impl Command {
    fn set_mut(&mut self) -> Option<&mut Set> {
        if let Command::Set(set) | Command::GetSet(set) = self { Some(set) } else { None }
    }

    /// Marks a write of a Lua script. Only a long string with a TTL is a cache entry.
    pub fn mark_scripted(&mut self) {
        if let Some(set) = self.set_mut()
            && (set.is_short() || matches!(set.expiry, Expiry::Never | Expiry::Keep))
        {
            set.keep = Keep::Always;
        }
    }

    /// Marks a write that a live import replays. A TTL that it leaves alone counts as none.
    pub fn mark_replayed(&mut self, source: SourcePolicy) {
        if let Some(set) = self.set_mut() {
            let has_ttl = !matches!(set.expiry, Expiry::Never | Expiry::Keep);
            set.keep = Keep::from(source.keeps(has_ttl));
        }
    }

    /// Whether it has a mark, which a build without level 6 cannot decode.
    pub fn is_marked(&self) -> bool {
        match self {
            _ if self.is_tied() => true,
            Command::Set(set) | Command::GetSet(set) => set.keep != Keep::ByWrite,
            Command::RestorePiece(restore) => restore.is_kept,
            _ => false,
        }
    }

    pub fn unmark(&mut self) {
        self.untie();
        match self {
            Command::Set(set) | Command::GetSet(set) => set.keep = Keep::ByWrite,
            Command::RestorePiece(restore) => restore.is_kept = false,
            _ => {}
        }
    }

    fn may_write_collection(&self) -> bool {
        match self {
            Command::Call(call) => !matches!(call.effect, CallEffect::Strings | CallEffect::Loads),
            Command::Script(script) => !script.read_only,
            _ => false,
        }
    }
}

/// Marks the writes of a client's transaction. Its strings belong to the collections that it writes, and its watches
/// make each write conditional.
pub fn mark_transaction(steps: &mut [TransactionStep], has_watches: bool) {
    let has_collection =
        steps.iter().filter_map(TransactionStep::write).any(Command::may_write_collection);
    if !has_collection && !has_watches {
        return;
    }
    for step in steps {
        if let TransactionStep::Write(command) = step
            && let Some(set) = command.set_mut().filter(|set| has_collection || set.is_short())
        {
            set.keep = Keep::Always;
        }
    }
}

const MALFORMED: wire::Error = wire::Error::Malformed { what: "mark of a kept string" };

impl Extended for Set {
    #[inline]
    fn extension(&self) -> Option<u64> {
        (self.keep != Keep::ByWrite).then_some(self.keep as u64)
    }

    fn extend(&mut self, tag: u64) -> Result<(), wire::Error> {
        let keep = [Keep::Always, Keep::Never].into_iter().find(|keep| *keep as u64 == tag);
        keep.map(|keep| self.keep = keep).ok_or(MALFORMED)
    }
}

/// Makes `is_kept` the extension of these commands.
macro_rules! extended_by_flag {
    ($($body:ty),+) => {$(
        impl Extended for $body {
            fn extension(&self) -> Option<u64> {
                self.is_kept.then_some(Keep::Always as u64)
            }

            fn extend(&mut self, tag: u64) -> Result<(), wire::Error> {
                self.is_kept = true;
                if tag == Keep::Always as u64 { Ok(()) } else { Err(MALFORMED) }
            }
        }
    )+};
}

extended_by_flag!(RestorePiece, Box<super::PutValue>);
