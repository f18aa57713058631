//! Keeps logs and snapshots out of the page cache, on a node with a tier or little memory.
//!
//! They are larger than the free memory there, and a container's limit counts their pages. Dropping pages also starts the
//! writeback of dirty ones, which the kernel cannot reclaim.

use std::sync::Arc;
use std::time::Duration;

use raftcache_storage::disk::offload;
use raftcache_storage::health::NodeStorage;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::environment::SHARD_LOGS;
use crate::guards::memory_guard;

const INTERVAL: Duration = Duration::from_secs(1);
/// Up to this limit, dirty pages can fill a container before the kernel writes them back.
const SMALL_LIMIT_BYTES: u64 = 2 << 30;

pub(crate) fn is_scarce(config: &Config) -> bool {
    config.tier.is_on() || memory_guard::limit(config.memory.process_max) <= SMALL_LIMIT_BYTES
}

/// Runs until cancelled.
pub(crate) async fn run(storage: Arc<NodeStorage>, cancel: CancellationToken) {
    let passes = async {
        loop {
            sleep(INTERVAL).await;
            for name in [SHARD_LOGS, "snapshots"] {
                let (disk, dir) = (Arc::clone(&storage.disk), storage.data_dir.join(name));
                // A file may be deleted meanwhile. The writers report a failing disk.
                if let Err(error) = offload(&storage.disk, move || disk.drop_cached(&dir)).await {
                    tracing::debug!(%error, "cached pages not dropped");
                }
            }
        }
    };
    cancel.run_until_cancelled(passes).await;
}
