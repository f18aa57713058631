//! The leader's part of the change feed: keeps the shard recording while it has readers.

use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::limits::FEED_LEASE_MS;
use raftcache_core::types::{Command, Error, FeedMode, RecordFeed};
use tokio::time::timeout_at;

use super::{ShardGroup, late};

/// Recording is extended when less than this remains.
const RENEW_BELOW_MS: u64 = FEED_LEASE_MS / 5 * 4;

impl ShardGroup {
    /// Makes the shard record in this mode. With `confirm`, its ring then covers every write that was acknowledged
    /// before the call. Only on the leader.
    ///
    /// # Errors
    /// Fails as a linearizable read does, or as a write does if the shard does not record yet.
    pub async fn prepare_feed(
        &self,
        mode: FeedMode,
        confirm: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let prepare = self.record_and_confirm(mode, confirm, deadline);
        let prepare = self.inner.replica.between_long_entries(prepare);
        timeout_at(deadline, prepare).await.map_err(|_| late())?
    }

    async fn record_and_confirm(
        &self,
        mode: FeedMode,
        confirm: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (inner, now_ms) = (&self.inner, self.log_time_ms(deadline).await?);
        let left_ms = || {
            inner.replica.with_machine(|machine| machine.feed_lease_ms(mode)).saturating_sub(now_ms)
        };
        let renewing = match left_ms() {
            0 => Some(timeout_at(deadline, inner.renewing.lock()).await.map_err(|_| late())?),
            1..RENEW_BELOW_MS => inner.renewing.try_lock().ok(),
            _ => None,
        };
        if renewing.is_some() && left_ms() < RENEW_BELOW_MS {
            let record = vec![Command::RecordFeed(RecordFeed::new(mode)).into()];
            match self.write(record, deadline).await {
                Ok(_) => {}
                Err(error) if left_ms() == 0 => return Err(error),
                Err(error) => tracing::debug!(%error, "the next reader extends the recording"),
            }
        }
        drop(renewing);
        if !confirm {
            return Ok(());
        }
        // Readers confirm several times a second, so they hear of an expiry before the batcher's own tick.
        if inner.replica.with_machine(Machine::feed_due_ms).is_some_and(|due_ms| due_ms <= now_ms) {
            inner.queue.want_tick();
        }
        inner.barrier.pass(deadline).await.map(drop)
    }

    /// Sets the size of this replica's ring, and drops the oldest changes beyond it. Blocks during a long entry.
    pub fn resize_ring(&self, bytes: usize) {
        self.inner.replica.with_machine_mut(|machine| machine.set_feed_bytes_max(bytes));
    }
}
