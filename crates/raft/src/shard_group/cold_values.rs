//! What a leader loads from the disk tier for writes and fills.

use bytes::Bytes;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::shard::tiered::{PinnedValue, StoredValue, TieredValue};
use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_core::types::{Batch, Error, Write};
use tokio::sync::SemaphorePermit;

use super::ShardGroup;
use crate::tier::replica_tier::unloaded;
use crate::tier::residency::Residency;

impl ShardGroup {
    /// Waits for the disk before writes are queued: a wait in apply would delay the shard's other writes and its quorum
    /// reads. Keep the result until the writes are applied.
    pub(super) async fn prepare_writes(
        &self,
        residency: &Residency,
        writes: &mut Vec<Write>,
        deadline: Instant,
    ) -> Result<(Vec<PinnedValue>, Option<SemaphorePermit<'_>>), Error> {
        self.check_leader()?;
        if residency.lags() && writes.iter().any(|write| write.command.may_increase_size()) {
            residency.wait_to_propose(deadline).await?;
        }
        let replica = &self.inner.replica;
        let batch = Batch { writes: std::mem::take(writes), ..Batch::default() };
        // Behind a long entry, apply loads them.
        let pins =
            replica.try_with_machine(|machine| machine.pin_values(&batch)).unwrap_or_default();
        *writes = batch.writes;
        let permit = replica.tier().prefetch(&pins, deadline).await?;
        Ok((pins, permit))
    }

    pub(super) async fn load_plain(
        &self,
        mut value: StoredValue,
        deadline: Instant,
    ) -> Result<Bytes, Error> {
        if let Some(pin) = value.cold().map(TieredValue::pin) {
            self.inner.replica.tier().load_for_read(&unloaded([&pin]), deadline).await?;
            value.fill(pin.value().resident().expect("it is pinned and loaded"));
        }
        let bytes = value.plain_len();
        if bytes > FLAT_VALUE_BYTES_MAX {
            let join = move |_| value.into_plain();
            return Box::pin(self.inner.replica.build_reply(bytes, false, deadline, join)).await;
        }
        Ok(value.into_plain())
    }
}
