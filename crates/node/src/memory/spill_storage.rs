//! Opens the files that take a node's excess memory: the tier, or else a scratch log for Raft entries alone.

use std::sync::Arc;

use raftcache_raft::log::spill::LogTier;
use raftcache_storage::metrics::StorageMetrics;
use raftcache_storage::tier::{ScratchLog, ValueLog};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::environment::Environment;
use crate::memory::shares::MemoryShares;

/// Below the data directory.
const SCRATCH_DIR: &str = "scratch";

pub(crate) async fn open(
    config: &Config,
    environment: &Environment,
    cancel: &CancellationToken,
) -> anyhow::Result<(Option<ValueLog>, LogTier)> {
    let (disk, log_bytes) = (Arc::clone(&environment.storage.disk), MemoryShares::of(config).logs);
    if !config.tier.is_on() {
        let dir = environment.storage.data_dir.join(SCRATCH_DIR);
        let scratch = ScratchLog::new(disk, dir, cancel.clone()).await;
        return Ok((None, LogTier::on_scratch(scratch, log_bytes)));
    }
    let metrics = environment.metrics.of::<StorageMetrics>().tier.clone();
    let values = ValueLog::open(disk, &config.tier, metrics, cancel.clone()).await?;
    Ok((Some(values.clone()), LogTier::new(values, log_bytes, config.tier.size_max)))
}
