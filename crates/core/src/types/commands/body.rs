//! The trait that the struct of every command and query implements.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::fields::{CacheSettings, Limits};
use crate::types::database::client_key;
use crate::types::{Error, wire};

/// Most bytes a command takes besides its keys and value: tag, kind, expiry, condition or offset, and
/// two lengths.
pub(super) const OVERHEAD_BYTES: usize = 1 + 1 + 11 + 11 + 5 + 5;

/// The keys, size, limits and encoding of a command or query. Its effect on a shard is in `shard::machine::commands`.
pub(super) trait CommandBody: Sized {
    /// The key, or the first of several; `None` if the command has no key of its own.
    fn key(&self) -> Option<&Bytes>;

    /// The keys after the first. They belong to the same shard.
    fn other_keys(&self) -> &[Bytes] {
        &[]
    }

    /// Bytes of the value and of every other variable-length field except the keys.
    fn value_bytes(&self) -> usize {
        0
    }

    /// Bytes of keys and value.
    fn payload_bytes(&self) -> usize {
        let Some(first) = self.key() else { return self.value_bytes() };
        let mut bytes = client_key(first).len() + self.value_bytes();
        for key in self.other_keys() {
            bytes += client_key(key).len();
        }
        bytes
    }

    /// Upper bound of the encoded size, tag included.
    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.payload_bytes()
    }

    /// Validates a client's arguments. The keys are already checked.
    fn check(&self, _limits: &Limits) -> Result<(), Error> {
        Ok(())
    }

    /// Copies this node's settings into the command before it is proposed, so that every replica applies the same.
    fn stamp(&mut self, _limits: &Limits, _cache: &CacheSettings) {}

    /// Appends the fields. They are part of the log format: append only.
    ///
    /// # Panics
    /// If a field exceeds its limit in `types::limits`: it could be logged but never decoded.
    fn encode(&self, out: &mut BytesMut);

    /// Reads the fields; keys and values share the input's buffer.
    fn decode(input: &mut Bytes) -> Result<Self, wire::Error>;
}

/// A field that was added after a command's tag was released. If it is set, the command has its second tag, and the
/// field precedes the others as a varint.
pub(super) trait Extended {
    fn extension(&self) -> Option<u64>;

    /// Sets the field to a value of `extension`.
    fn extend(&mut self, extension: u64) -> Result<(), wire::Error>;
}

macro_rules! behind_pointer {
    ($pointer:ident, $to_mut:path) => {
        impl<T: CommandBody + Clone> CommandBody for $pointer<T> {
            fn key(&self) -> Option<&Bytes> {
                T::key(self)
            }

            fn other_keys(&self) -> &[Bytes] {
                T::other_keys(self)
            }

            fn value_bytes(&self) -> usize {
                T::value_bytes(self)
            }

            fn encoded_bytes(&self) -> usize {
                T::encoded_bytes(self)
            }

            fn check(&self, limits: &Limits) -> Result<(), Error> {
                T::check(self, limits)
            }

            fn stamp(&mut self, limits: &Limits, cache: &CacheSettings) {
                T::stamp($to_mut(self), limits, cache);
            }

            fn encode(&self, out: &mut BytesMut) {
                T::encode(self, out);
            }

            fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
                T::decode(input).map($pointer::new)
            }
        }
    };
}

// Large commands are boxed, so that they do not enlarge every `Command`.
behind_pointer!(Box, Box::as_mut);
// A call is shared, because a node clones it for each attempt.
behind_pointer!(Arc, Arc::make_mut);
