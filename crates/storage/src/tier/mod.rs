//! L3: the value log, which holds a node's cold values on disk.
//!
//! The log is scratch. Its files hold only values; offsets and checksums stay in memory (`segment`). `value_log` is the
//! interface, `appender` writes, and `dead_space` reclaims. `cold_reads` finds the records of values, which `read_pool`
//! reads for requests and `bulk_read` for snapshots.

mod appender;
mod bulk_read;
mod cold_reads;
mod dead_space;
mod read_pool;
mod scratch_log;
mod segment;
#[cfg(test)]
mod tests;
mod tier_settings;
mod value_log;

use std::sync::Arc;

pub use cold_reads::{read_bulk, read_many, read_record};
pub use scratch_log::ScratchLog;
pub use tier_settings::TierSettings;
pub use value_log::ValueLog;

use crate::disk::{Disk, offload};

/// Bytes of one write or bulk read, unless a single value is larger.
const TRANSFER_BYTES_MAX: u64 = 1 << 20;

/// Clonable, because concurrent readers share a result.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot use tier.dir: {0}")]
    Open(String),
    #[error("the tier is full: {why}")]
    Full { why: String },
    #[error("cannot write to the tier: {0}")]
    Write(String),
    #[error("cannot read from the tier: {0}")]
    Read(String),
    #[error("the tier is damaged: wrong checksum at byte {offset} of {file}")]
    Damaged { file: String, offset: u64 },
    #[error("the tier has stopped")]
    Stopped,
}

/// Runs blocking work on the tier's files away from the runtime's workers.
async fn on_disk<T: Send + 'static>(
    disk: &Arc<dyn Disk>,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if let Some(latency) = disk.scratch_latency() {
        tokio::time::sleep(latency).await;
    }
    offload(disk, work).await
}
