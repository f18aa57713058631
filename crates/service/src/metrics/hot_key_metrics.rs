//! Gauges about the cluster's hot keys. Keys are users' data and unbounded, so none is a label.

use prometheus::{IntGauge, IntGaugeVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::{Section, WithZeros as _};

metric_set! {
    pub struct HotKeyMetrics(r) {
        /// Keys listed as [hot](../operate/shed-load.md#find-hot-keys) for `read` or `write`. Each node reports the whole cluster, so
        /// aggregate this and the `raftcache_hot_key_` gauges with `max`.
        #[metric(Section::Requests, "keys")]
        pub keys: IntGaugeVec =
            r.gauges("hot_keys", "Keys that are listed as hot", &["access"])
                .with_zeros(["read", "write"]);
        /// Rate of the hottest listed key.
        #[metric(Section::Requests, "operations/s")]
        pub hottest: IntGaugeVec =
            r.gauges("hot_key_top_rate", "Requests per second of the hottest listed key", &["access"])
                .with_zeros(["read", "write"]);
        /// Traffic of all listed keys.
        #[metric(Section::Requests, "bytes/s")]
        pub bytes: IntGaugeVec =
            r.gauges("hot_key_traffic_bytes", "Bytes per second of all listed keys", &["access"])
                .with_zeros(["read", "write"]);
        /// Share of operations that go to listed keys.
        #[metric(Section::Requests, "percent")]
        pub percent: IntGauge = r.gauge("hot_key_requests_percent", "Share of requests that go to listed keys");
        /// The rate from which a key is hot.
        #[metric(Section::Requests, "operations/s")]
        pub threshold: IntGauge = r.gauge("hot_key_threshold_rate", "Requests per second that make a key hot");
    }
}
