//! The value log of a node without a tier, for the Raft entries that exceed their share of memory. Most nodes never need
//! it, so the first write opens it.

use std::path::PathBuf;
use std::sync::Arc;

use raftcache_base::metrics::Metrics;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::{Error, TierSettings, ValueLog};
use crate::disk::{Disk, offload};
use crate::metrics::StorageMetrics;

#[derive(Debug)]
pub struct ScratchLog {
    disk: Arc<dyn Disk>,
    settings: TierSettings,
    cancel: CancellationToken,
    log: OnceCell<ValueLog>,
}

impl ScratchLog {
    /// Never reached: compaction bounds the logs.
    pub const BYTES_MAX: u64 = 16 << 40;

    /// Deletes the files that an earlier process left in `dir`.
    pub async fn new(disk: Arc<dyn Disk>, dir: PathBuf, cancel: CancellationToken) -> Arc<Self> {
        let settings = TierSettings { dir, size_max: Self::BYTES_MAX, ..TierSettings::default() };
        let scratch = Arc::new(ScratchLog { disk, settings, cancel, log: OnceCell::new() });
        let shared = Arc::clone(&scratch);
        let used = offload(&scratch.disk, move || shared.disk.used_bytes(&shared.settings.dir));
        if used.await.is_ok_and(|bytes| bytes > 0)
            && let Err(error) = scratch.open().await
        {
            // The first write tries again, and reports it.
            tracing::debug!(%error, "old scratch files not deleted");
        }
        scratch
    }

    /// # Errors
    /// The directory is unusable. The call may be repeated.
    pub async fn open(&self) -> Result<&ValueLog, Error> {
        let open = || {
            // Not exported: dashboards and alerts take these metrics for the sign of a tier.
            let metrics = Metrics::new().of::<StorageMetrics>().tier.clone();
            ValueLog::open(Arc::clone(&self.disk), &self.settings, metrics, self.cancel.clone())
        };
        Box::pin(self.log.get_or_try_init(open)).await
    }

    /// Size of the records that are still held.
    pub fn live_bytes(&self) -> u64 {
        self.log.get().map_or(0, ValueLog::live_bytes)
    }

    /// Deletes the files.
    pub async fn close(&self) {
        if let Some(log) = self.log.get() {
            log.close().await;
        }
    }
}
