//! What the file of a family says of each of its commands.

use bytes::{Bytes, BytesMut};

use super::fields::{CacheSettings, Limits};
use crate::types::{Error, wire};

/// Most bytes a command takes besides its keys and value: tag, kind, expiry, condition or offset, and
/// two lengths.
pub(super) const OVERHEAD_BYTES: usize = 1 + 1 + 11 + 11 + 5 + 5;

/// What is to be known of a command, or of a query, wherever it passes: its keys, its size, its limits
/// and its bytes. What it does stands in `core::machine::commands`.
pub(super) trait Body: Sized {
    /// The key it works on, the first if there are two; `None` if it is not about one key.
    fn key(&self) -> Option<&Bytes>;

    /// The other key it works on, of the same shard.
    fn target(&self) -> Option<&Bytes> {
        None
    }

    /// Bytes of its value, or of what else beside the keys has a length of its own.
    fn value_bytes(&self) -> usize {
        0
    }

    /// Bytes of keys and value.
    fn payload_bytes(&self) -> usize {
        let keys = self.key().into_iter().chain(self.target());
        keys.map(Bytes::len).sum::<usize>() + self.value_bytes()
    }

    /// Upper bound of the encoded size, tag included.
    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.payload_bytes()
    }

    /// Refuses what a client may not ask for; its keys have been checked.
    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        Ok(())
    }

    /// Writes into the command what the log is to know of this node's settings.
    fn stamp(&mut self, _limits: &Limits, _cache: &CacheSettings) {}

    /// Appends its fields. They are a part of the log format: append only.
    ///
    /// # Panics
    /// If one is past its limit in `types::limits`: it could be logged and never read again.
    fn encode(&self, out: &mut BytesMut);

    /// Reads its fields; keys and values share the input's buffer.
    fn decode(input: &mut Bytes) -> Result<Self, wire::Error>;
}
