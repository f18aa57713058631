//! Metrics of the write-ahead log, the disk and the tier.

pub mod snapshot_saves;
pub mod tier_metrics;

use std::sync::Arc;

use prometheus::{Histogram, IntCounterVec, IntGauge};
use raftcache_base::metric_set;
use raftcache_base::metrics::{MetricSet, Registrar, Section, WithZeros as _};

use self::snapshot_saves::SnapshotSaves;
use self::tier_metrics::TierMetrics;

metric_set! {
    pub struct StorageMetrics(r) {
        /// Duration of one flush of the write-ahead log.
        #[metric(Section::Disk, "seconds")]
        pub flush_seconds: Histogram = r.latency("wal_flush_seconds", "Seconds of one flush");
        /// Records per flush.
        #[metric(Section::Disk, "records")]
        pub flush_records: Histogram = r.sizes("wal_flush_records", "Log records in one flush");
        /// Time that the log writer spends on one batch: encoding, flush, acknowledgements and waits. The rate of the
        /// sum is the writer's utilization.
        #[metric(Section::Disk, "seconds")]
        pub wal_batch_seconds: Histogram = r.latency("wal_batch_seconds", "Seconds to process one batch");
        /// Duration of one background pass that deletes old log files (raft-engine only).
        #[metric(Section::Disk, "seconds")]
        pub reclaim_seconds: Histogram = r.latency("wal_reclaim_seconds", "Seconds of one reclaim pass");
        /// Time that writes waited for the deletion of old log files, because the log files reached their size limit.
        #[metric(Section::Disk, "seconds")]
        pub reclaim_wait_seconds: Histogram =
            r.latency("wal_reclaim_wait_seconds", "Seconds that appends waited for disk space");
        /// The node cannot write to its disk and only forwards requests.
        #[metric(Section::Disk, "0 or 1")]
        pub storage_stalled: IntGauge = r.gauge("storage_stalled", "1 while the disk cannot be written");
        /// The disk has less free space than `wal.reserve`.
        #[metric(Section::Disk, "0 or 1")]
        pub storage_low: IntGauge = r.gauge("storage_low", "1 while the disk has less space than its reserve");
        /// Disk failures: `log`, `snapshot`, `tier` or other `files`.
        #[metric(Section::Disk, "failures")]
        pub storage_errors: IntCounterVec =
            r.counters("storage_errors_total", "Disk errors", &["what"])
                .with_zeros(["log", "snapshot", "tier", "files"]);
        /// Free space on the disk of the data directory.
        #[metric(Section::Disk, "bytes")]
        pub storage_free_bytes: IntGauge = r.gauge("storage_free_bytes", "Space left on the disk");
        /// Size of the logs on disk.
        #[metric(Section::Disk, "bytes")]
        pub storage_log_bytes: IntGauge = r.gauge("storage_log_bytes", "Bytes of logs on the disk");
        /// Size of the snapshots on disk.
        #[metric(Section::Disk, "bytes")]
        pub storage_snapshot_bytes: IntGauge = r.gauge("storage_snapshot_bytes", "Bytes of snapshots on disk");
        pub saves: Arc<SnapshotSaves> = Arc::default();
        pub tier: TierMetrics = TierMetrics::register(r);
    }
}

impl MetricSet for StorageMetrics {
    const REGISTER: fn(&mut Registrar) -> Self = Self::register;
}
