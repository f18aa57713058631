//! Drops large values off the async runtime.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raftcache_base::metrics::process::PENDING_FREES;
use raftcache_base::runtime::task;
use raftcache_storage::snapshot::files::SnapshotFiles;

/// Drops the value on a thread that may block.
pub(crate) fn drop_elsewhere(files: &Arc<SnapshotFiles>, dropped: Option<Box<dyn Send>>) {
    let Some(dropped) = dropped else { return };
    let files = Arc::clone(files);
    PENDING_FREES.fetch_add(1, Ordering::Relaxed);
    task::spawn("drop dropped", async move {
        files.offload(move || drop(dropped)).await;
        PENDING_FREES.fetch_sub(1, Ordering::Relaxed);
    });
}
