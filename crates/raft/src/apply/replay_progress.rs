//! How far a starting replica has loaded its snapshot and applied its log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::log::store::LogStore;
use crate::types::LogId;

struct ReplayedLog {
    committed_index: u64,
    /// The average size of an entry.
    entry_bytes: u64,
    applied: Arc<dyn Fn() -> Option<LogId> + Send + Sync>,
}

/// Shared by one start of a replica and its observer. It keeps the replica's machine alive.
#[derive(Default)]
pub struct ReplayProgress {
    /// The snapshot's last index, and its bytes.
    snapshot: OnceLock<(u64, u64)>,
    loaded_bytes: AtomicU64,
    log: OnceLock<ReplayedLog>,
}

impl std::fmt::Debug for ReplayProgress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ReplayProgress").finish_non_exhaustive()
    }
}

impl ReplayProgress {
    pub(crate) fn on_log_read(
        &self,
        log: &LogStore,
        applied: Arc<dyn Fn() -> Option<LogId> + Send + Sync>,
    ) {
        let committed_index = log.committed().map_or(0, |id| id.index);
        let entry_bytes = log.bytes() / log.last_index().saturating_sub(log.purged_index()).max(1);
        self.log.get_or_init(|| ReplayedLog { committed_index, entry_bytes, applied });
    }

    pub(crate) fn on_snapshot_opened(&self, last: Option<LogId>, bytes: u64) {
        self.snapshot.get_or_init(|| (last.map_or(0, |id| id.index), bytes));
    }

    pub(crate) fn on_chunk(&self, bytes: usize) {
        self.loaded_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The share of the bytes that is done, from 0 to 1.
    pub fn share(&self) -> f64 {
        let Some(log) = self.log.get() else { return 0.0 };
        let applied_index = (log.applied)().map_or(0, |id| id.index);
        let (snapshot_index, snapshot_bytes) = self.snapshot.get().copied().unwrap_or_default();
        let log_bytes =
            |index: u64| index.saturating_sub(snapshot_index) as f64 * log.entry_bytes as f64;
        let done = self.loaded_bytes.load(Ordering::Relaxed) as f64 + log_bytes(applied_index);
        let total = snapshot_bytes as f64 + log_bytes(log.committed_index);
        (done / total.max(1.0)).min(1.0)
    }
}
