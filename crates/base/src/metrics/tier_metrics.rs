//! Metrics of the disk tier.

use prometheus::{Histogram, IntCounter, IntGauge};

use super::Registrar;

#[derive(Clone, Debug)]
pub struct TierMetrics {
    pub memory_bytes: IntGauge,
    pub memory_bytes_max: IntGauge,
    pub promotions: IntCounter,
    pub demotions: IntCounter,
    pub values: IntGauge,
    pub live_bytes: IntGauge,
    pub file_bytes: IntGauge,
    pub file_bytes_max: IntGauge,
    pub reads: IntCounter,
    pub shared_reads: IntCounter,
    pub blocking_reads: IntCounter,
    pub read_seconds: Histogram,
    pub written_bytes: IntCounter,
    pub relocated_bytes: IntCounter,
    pub read_errors: IntCounter,
    pub write_errors: IntCounter,
}

impl TierMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        TierMetrics {
            memory_bytes: r.gauge("tier_memory_bytes", "Values in memory that may move to disk"),
            memory_bytes_max: r.gauge("tier_memory_max_bytes", "Limit of those values in memory"),
            promotions: r.counter("tier_promotions_total", "Values that returned to memory"),
            demotions: r.counter("tier_demotions_total", "Values that left memory"),
            values: r.gauge("tier_values", "Values with a copy on disk"),
            live_bytes: r.gauge("tier_live_bytes", "Size of the values with a copy on disk"),
            file_bytes: r.gauge("tier_file_bytes", "Size of the tier's files"),
            file_bytes_max: r.gauge("tier_file_max_bytes", "Limit of the tier's files"),
            reads: r.counter("tier_reads_total", "Values read from disk"),
            shared_reads: r.counter("tier_shared_reads_total", "Reads that joined another read"),
            blocking_reads: r.counter("tier_blocking_reads_total", "Reads that blocked a shard"),
            read_seconds: r.latency("tier_read_seconds", "Wait for the values of a request"),
            written_bytes: r.counter("tier_written_bytes_total", "Values written to disk"),
            relocated_bytes: r.counter("tier_relocated_bytes_total", "Values copied to free space"),
            read_errors: r.counter("tier_read_errors_total", "Failed reads and wrong checksums"),
            write_errors: r.counter("tier_write_errors_total", "Failed or refused writes"),
        }
    }
}
