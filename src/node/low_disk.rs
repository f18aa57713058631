//! Keeps a nearly full disk from filling up, and gives it the space of deleted keys back.
//!
//! A delete only adds to the log. Its space returns with the shard's next snapshot, which no write would start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftcache_core::shard::machine::Machine;
use raftcache_core::types::LogKey;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::host::Host;
use crate::storage::disk::offload;
use crate::storage::health::check_space;

/// The free space is read again before writers of this speed reach the reserve, within `POLL_MIN` and `POLL_MAX`.
const WRITTEN_BYTES_PER_MS_MAX: u64 = 1 << 20;
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(1);
const RECLAIM_EVERY: Duration = Duration::from_millis(250);
/// A shorter log is not worth a snapshot.
const LOG_BYTES_MIN: u64 = 2 << 20;

/// Runs until cancelled.
pub(super) async fn run(host: Arc<Host>, cancel: CancellationToken) {
    let both = async { tokio::join!(report_space(&host), reclaim(&host)) };
    if host.durable() && host.storage.reserve_bytes > 0 {
        cancel.run_until_cancelled(both).await;
    }
    cancel.cancelled().await;
}

async fn report_space(host: &Host) {
    let reserve = host.storage.reserve_bytes;
    loop {
        let storage = Arc::clone(&host.storage);
        // The storage guard logs a failure.
        let free = offload(&host.storage.disk, move || storage.free_bytes()).await.ok().flatten();
        let low = check_space(true, free, reserve);
        host.registry.all().iter().for_each(|(_, group)| group.replica().set_low_space(low));
        let safe_ms = free.unwrap_or(u64::MAX).saturating_sub(reserve) / WRITTEN_BYTES_PER_MS_MAX;
        sleep(Duration::from_millis(safe_ms).clamp(POLL_MIN, POLL_MAX)).await;
    }
}

/// Compacts one replica at a time: each needs space for its new snapshot beside the old one.
async fn reclaim(host: &Host) {
    let mut health = host.storage.health.watch();
    // The logical bytes of each replica at its last compaction.
    let mut compacted: BTreeMap<LogKey, u64> = BTreeMap::new();
    loop {
        if health.borrow().low.is_none() {
            compacted.clear();
        }
        if health.wait_for(|health| health.low.is_some()).await.is_err() {
            return;
        }
        sleep(RECLAIM_EVERY).await;
        for (_, group) in host.registry.all() {
            let replica = group.replica();
            let bytes = replica.with_machine(Machine::bytes);
            let has_shrunk =
                compacted.get(&replica.key()).is_none_or(|then| bytes < then - then / 16);
            let has_long_log = replica.progress().log_bytes > LOG_BYTES_MIN.max(bytes / 4);
            if (has_shrunk || has_long_log) && replica.compact_all().await {
                compacted.insert(replica.key(), bytes);
            }
        }
        let storage = Arc::clone(&host.storage);
        let shrink = move || {
            let low = check_space(true, storage.free_bytes().ok()?, storage.reserve_bytes)?;
            // A log that is closed waits for the storage guard.
            storage.shard_wal.as_ref()?.get().ok().map(|wal| wal.shrink(low.free_bytes))
        };
        offload(&host.storage.disk, shrink).await;
    }
}
