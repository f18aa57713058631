//! Metrics of the change feed's readers.

use prometheus::{IntCounter, IntCounterVec, IntGauge};
use raftcache_base::metric_set;
use raftcache_base::metrics::{Section, WithZeros as _};
use raftcache_core::feed::ResyncReason;

metric_set! {
    pub struct FeedMetrics(r) {
        /// Open [watches](../guide/pubsub.md#watch-keys), as `feed.watchers_max` counts them.
        #[metric(Section::Connections, "watches")]
        pub watchers: IntGauge = r.gauge("watchers", "Open watches");
        /// Changes and listed keys, once for each watch that read them.
        #[metric(Section::Connections, "events")]
        pub events: IntCounter = r.counter("watch_events_total", "Changes and listed keys read by watches");
        /// Reports to a watch that it missed changes. If `too_old` grows, raise `raft.feed_ring_size`.
        #[metric(Section::Connections, "events")]
        pub resyncs: IntCounterVec =
            r.counters("watch_resyncs_total", "Reports of missed changes", &["reason"])
                .with_zeros((0..=u8::MAX).filter_map(ResyncReason::from_tag).map(|reason| reason.name()));
        /// Reads of a shard for a single watch: one that starts, lists, lags, feeds a follower cluster, or needs values
        /// from another node.
        #[metric(Section::Connections, "reads")]
        pub catch_up_reads: IntCounter = r.counter("watch_catch_up_reads_total", "Reads of a shard for a single watch");
    }
}
