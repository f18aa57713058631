//! Metrics of the node's guards.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use prometheus::IntGauge;
use raftcache_base::metric_set;
use raftcache_base::metrics::{MetricSet, Metrics, Registrar, Section};

metric_set! {
    pub struct NodeMetrics(r) {
        /// Replicas whose log is missing, damaged or lacks acknowledged entries. The cause is a restored data
        /// directory, a disk that lost writes, or an unreadable tier in `memory` durability.
        #[metric(Section::Faults, "replicas")]
        pub replicas_shortened: IntGauge =
            r.gauge("replicas_shortened", "Replicas known here whose log lacks acknowledged entries");
        /// This node's clock disagrees with a majority.
        #[metric(Section::Faults, "0 or 1")]
        pub clock_wrong: IntGauge = r.gauge("clock_wrong", "1 while a majority disagrees with this clock");
        /// No majority of the nodes' clocks agrees, so expiry at a timestamp is refused.
        #[metric(Section::Faults, "0 or 1")]
        pub wall_time_unknown: IntGauge =
            r.gauge("wall_time_unknown", "1 while no majority of the nodes' wall clocks agrees");
    }
}

impl MetricSet for NodeMetrics {
    const REGISTER: fn(&mut Registrar) -> Self = Self::register;
}

/// A fresh registry with the metrics of every crate.
pub fn all() -> Arc<Metrics> {
    let metrics = Metrics::new();
    raftcache_front::metrics::register_all(&metrics);
    metrics.of::<NodeMetrics>();
    metrics
}
