//! Metrics of a follower cluster. A node reports the shards that it leads.

use prometheus::{GaugeVec, IntCounter, IntGaugeVec, Opts};

use super::Registrar;

#[derive(Clone, Debug)]
pub struct FollowMetrics {
    pub lag: GaugeVec,
    pub shards: IntGaugeVec,
    pub received_bytes: IntCounter,
    pub failures: IntCounter,
}

impl FollowMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let lag = Opts::new("follow_lag_seconds", "How far the shard is behind the source");
        FollowMetrics {
            lag: r.add(GaugeVec::new(lag, &["shard"])),
            shards: r.gauges("follow_shards", "Led shards that follow a source", &["state"]),
            received_bytes: r
                .counter("follow_received_bytes_total", "Compressed bytes from the source"),
            failures: r.counter("follow_failures_total", "Streams from the source that failed"),
        }
    }
}
