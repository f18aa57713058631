//! The leader's part in the waits for locks (docs/adr/0023-blocking.md#locks).

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::types::waiting::LockState;
use raftcache_core::types::{Error, Write};

use super::ShardGroup;

impl ShardGroup {
    /// The state of a lock by the leader's clock. No majority confirms it, so it is only a hint.
    ///
    /// # Errors
    /// If this replica does not lead, or does not serve the key.
    pub async fn lock_state(&self, key: &Bytes, deadline: Instant) -> Result<LockState, Error> {
        let replica = &self.inner.replica;
        let now_ms = self.log_time_ms(deadline).await?;
        if replica.is_busy() {
            self.machine_free(deadline).await?;
        }
        replica.with_machine(|machine| machine.lock_state(key, now_ms))
    }

    /// See `KeyWatches::order_locks`.
    #[inline]
    pub(super) fn order_locks(&self, writes: &mut [Write]) {
        let inner = &self.inner;
        let state_of =
            |key: &Bytes| inner.replica.try_with_machine(|it| it.lock_state(key, 0))?.ok();
        if inner.key_watches.order_locks(writes, |key| self.key_hash(key), state_of) {
            inner.queue.handover.expect_lock();
        }
    }
}
