//! Metrics of a follower cluster. A node reports the shards that it leads.

use prometheus::{GaugeVec, IntCounter, IntGaugeVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::Section;

metric_set! {
    pub struct FollowMetrics(r) {
        /// How far the shard is [behind the source](../operate/follower.md#check-the-lag); absent while that is
        /// unknown.
        #[metric(Section::Follower, "seconds")]
        pub lag: GaugeVec = r.float_gauges("follow_lag_seconds", "How far the shard is behind the source", &["shard"]);
        /// `connecting`, `copying`, `streaming`, `halted`, `full` or `stopped`.
        #[metric(Section::Follower, "shards")]
        pub shards: IntGaugeVec = r.gauges("follow_shards", "Led shards that follow a source", &["state"]);
        /// Compressed bytes from the source.
        #[metric(Section::Follower, "bytes")]
        pub received_bytes: IntCounter = r.counter("follow_received_bytes_total", "Compressed bytes from the source");
        /// Streams that did not open, broke, or could not be applied.
        #[metric(Section::Follower, "streams")]
        pub failures: IntCounter = r.counter("follow_failures_total", "Streams from the source that failed");
    }
}
