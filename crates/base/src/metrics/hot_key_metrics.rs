//! Gauges about the cluster's hot keys. Keys are users' data and unbounded, so none is a label.

use prometheus::{IntGauge, IntGaugeVec};

use super::Registrar;

#[derive(Clone, Debug)]
pub struct HotKeyMetrics {
    pub keys: IntGaugeVec,
    pub hottest: IntGaugeVec,
    pub bytes: IntGaugeVec,
    pub percent: IntGauge,
    pub threshold: IntGauge,
}

impl HotKeyMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let mut by_access = |name, help| {
            let gauges = r.gauges(name, help, &["access"]);
            for access in ["read", "write"] {
                gauges.with_label_values(&[access]).set(0);
            }
            gauges
        };
        HotKeyMetrics {
            keys: by_access("hot_keys", "Keys that are listed as hot"),
            hottest: by_access("hot_key_top_rate", "Requests per second of the hottest listed key"),
            bytes: by_access("hot_key_traffic_bytes", "Bytes per second of all listed keys"),
            percent: r
                .gauge("hot_key_requests_percent", "Share of requests that go to listed keys"),
            threshold: r.gauge("hot_key_threshold_rate", "Requests per second that make a key hot"),
        }
    }
}
