//! Metrics of the disk tier.

use prometheus::{Histogram, IntCounter, IntGauge};
use raftcache_base::metric_set;
use raftcache_base::metrics::Section;

metric_set! {
    pub struct TierMetrics(r) {
        /// Values in memory that may move to disk.
        #[metric(Section::Tier, "bytes")]
        pub memory_bytes: IntGauge = r.gauge("tier_memory_bytes", "Values in memory that may move to disk");
        /// `tier.memory_max`, or its derived value.
        #[metric(Section::Tier, "bytes")]
        pub memory_bytes_max: IntGauge = r.gauge("tier_memory_max_bytes", "Limit of those values in memory");
        /// Values that returned to memory.
        #[metric(Section::Tier, "values")]
        pub promotions: IntCounter = r.counter("tier_promotions_total", "Values that returned to memory");
        /// Values that left memory.
        #[metric(Section::Tier, "values")]
        pub demotions: IntCounter = r.counter("tier_demotions_total", "Values that left memory");
        /// Values and groups of old log entries on disk. A promoted value keeps its copy.
        #[metric(Section::Tier, "values")]
        pub values: IntGauge = r.gauge("tier_values", "Values with a copy on disk");
        /// Size of the values and log entries on disk.
        #[metric(Section::Tier, "bytes")]
        pub live_bytes: IntGauge = r.gauge("tier_live_bytes", "Size of the values with a copy on disk");
        /// Size of the tier's files, with dead space.
        #[metric(Section::Tier, "bytes")]
        pub file_bytes: IntGauge = r.gauge("tier_file_bytes", "Size of the tier's files");
        /// `tier.size_max`.
        #[metric(Section::Tier, "bytes")]
        pub file_bytes_max: IntGauge = r.gauge("tier_file_max_bytes", "Limit of the tier's files");
        /// Values read from disk, also for snapshots and migrations.
        #[metric(Section::Tier, "values")]
        pub reads: IntCounter = r.counter("tier_reads_total", "Values read from disk");
        /// Reads that joined another read of the same value.
        #[metric(Section::Tier, "values")]
        pub shared_reads: IntCounter = r.counter("tier_shared_reads_total", "Reads that joined another read");
        /// Reads that blocked a shard because the value was not loaded first. Expected only if one request names over
        /// 64 MiB of values.
        #[metric(Section::Tier, "values")]
        pub blocking_reads: IntCounter = r.counter("tier_blocking_reads_total", "Reads that blocked a shard");
        /// Wait for the cold values of a request or log entry.
        #[metric(Section::Tier, "seconds")]
        pub read_seconds: Histogram = r.latency("tier_read_seconds", "Wait for the values of a request");
        /// Values and log entries written to disk.
        #[metric(Section::Tier, "bytes")]
        pub written_bytes: IntCounter = r.counter("tier_written_bytes_total", "Values written to disk");
        /// Copies that reclaim dead space, at most 64 MiB a second.
        #[metric(Section::Tier, "bytes")]
        pub relocated_bytes: IntCounter = r.counter("tier_relocated_bytes_total", "Values copied to free space");
        /// Failed reads and wrong checksums.
        #[metric(Section::Tier, "reads")]
        pub read_errors: IntCounter = r.counter("tier_read_errors_total", "Failed reads and wrong checksums");
        /// Writes that failed or found the tier full.
        #[metric(Section::Tier, "writes")]
        pub write_errors: IntCounter = r.counter("tier_write_errors_total", "Failed or refused writes");
    }
}
