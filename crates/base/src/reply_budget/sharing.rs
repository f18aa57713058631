//! Lets the connections of a node share equal parts of their unsent replies, so that many slow readers of one value cost it once.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use raftcache_core::codec::resp::encode::Output;

use super::{ConnectionReplyBudget, HeldReplyBytes};
use crate::byte_budget::SharedBuffer;

/// A shorter buffer is not worth its entry.
const BYTES_MIN: usize = 16 << 10;
/// Nothing is compared while the replies hold less than one part in this many of their budget.
const USED_DIVISOR: usize = 32;

/// One connection's use of a shared buffer.
struct SharedReply {
    buffer: Arc<SharedBuffer>,
    connection: Arc<ConnectionReplyBudget>,
}

impl AsRef<[u8]> for SharedReply {
    fn as_ref(&self) -> &[u8] {
        &self.buffer.bytes
    }
}

impl Drop for SharedReply {
    fn drop(&mut self) {
        self.connection.shared.fetch_sub(self.buffer.bytes.len(), Relaxed);
    }
}

impl ConnectionReplyBudget {
    /// The unsent bytes that `share_buffer` has returned.
    #[inline]
    pub(super) fn shared_bytes(&self) -> usize {
        self.shared.load(Relaxed)
    }

    /// Returns the same bytes in a shared buffer, which counts them from now on. The caller then releases its own charge.
    ///
    /// # Errors
    /// Returns `bytes` if sharing is not worth its cost.
    pub fn share_buffer(self: &Arc<Self>, bytes: Bytes) -> Result<Bytes, Bytes> {
        let all = &self.replies.all;
        if bytes.len() < BYTES_MIN || all.allows(all.used().saturating_mul(USED_DIVISOR)) {
            return Err(bytes);
        }
        self.shared.fetch_add(bytes.len(), Relaxed);
        let buffer = self.replies.shared.share(bytes, all, self.class());
        Ok(Bytes::from_owner(SharedReply { buffer, connection: Arc::clone(self) }))
    }
}

impl HeldReplyBytes {
    /// Shares the new buffers of a Redis connection's output, which this charge is for.
    pub fn share_output(&self, output: &mut Output) {
        output.replace_new_pieces(|piece| self.share.share_buffer(piece).unwrap_or_else(|own| own));
    }

    /// Sets the held size to the part of a connection's `unsent_bytes` that is not shared.
    #[inline]
    pub fn resize_unshared(&self, unsent_bytes: usize) {
        self.resize(unsent_bytes.saturating_sub(self.share.shared_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use crate::metrics::Metrics;
    use crate::reply_budget::NodeReplyBudget;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_shared_reply_counts_once_for_the_node_and_whole_for_each_connection() {
        let node = NodeReplyBudget::new(4 * MIB, MIB, &Metrics::new());
        let connections = [(); 20].map(|()| node.share());
        let unsent = connections.each_ref().map(|connection| {
            let budget = connection.budget(usize::MAX);
            budget.reserve(MIB).unwrap();
            connection.share_buffer(vec![7; MIB].into()).unwrap()
        });
        assert_eq!(node.all.used(), MIB);
        assert!(!connections[0].has_capacity());
        drop(unsent);
        assert_eq!((node.all.used(), connections[0].shared_bytes()), (0, 0));
    }
}
