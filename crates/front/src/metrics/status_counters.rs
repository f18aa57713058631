//! Reads the metrics that a node adds to the cluster's status.

use std::collections::BTreeMap;

use prometheus::core::Collector;
use raftcache_base::metrics::node_counters::NodeCounters;
use raftcache_base::metrics::{Metrics, process};
use raftcache_base::runtime::clock::{Clock, SystemClock};
use raftcache_service::metrics::RaftMetrics;
use raftcache_service::metrics::ServiceMetrics;

use crate::metrics::FrontMetrics;

pub fn read(metrics: &Metrics) -> NodeCounters {
    let series = |metric: &dyn Collector| {
        metric.collect().into_iter().flat_map(|mut family| family.take_metric())
    };
    let (mut requests, mut requests_failed, mut buckets) = (0, 0, BTreeMap::new());
    for timed in series(&metrics.of::<FrontMetrics>().request_seconds) {
        let histogram = timed.get_histogram();
        requests += histogram.get_sample_count();
        let outcome = timed.get_label().iter().find(|label| label.name() == "outcome");
        if outcome.is_some_and(|label| matches!(label.value(), "rejected" | "unknown")) {
            requests_failed += histogram.get_sample_count();
        }
        for bucket in histogram.get_bucket() {
            let bound_us = (bucket.upper_bound() * 1e6).round() as u64;
            *buckets.entry(bound_us).or_default() += bucket.cumulative_count();
        }
    }
    let operations = series(&metrics.of::<ServiceMetrics>().client_operations)
        .map(|of| of.get_counter().get_value() as u64);
    let connections = series(&metrics.of::<FrontMetrics>().connections)
        .map(|of| of.get_gauge().get_value() as u64);
    NodeCounters {
        started_unix_ms: (process::started() * 1e3) as u64,
        time_unix_ms: u64::try_from(SystemClock.wall_us() / 1000).unwrap_or(0),
        operations: operations.sum(),
        requests,
        requests_failed,
        latency_buckets: buckets.into_iter().collect(),
        hits: metrics.of::<ServiceMetrics>().hits.get(),
        misses: metrics.of::<ServiceMetrics>().misses.get(),
        evictions: metrics.of::<RaftMetrics>().leader_evictions.get(),
        connections: connections.sum(),
        resident_bytes: process::resident_with_files_bytes(),
        resources: *metrics.resources.lock(),
        ..NodeCounters::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_summed_over_operations_and_outcomes() {
        let metrics = Metrics::new();
        for (labels, seconds) in
            [(["get", "ok"], 0.000_9), (["set", "unknown"], 99.0), (["set", "cancelled"], 0.002)]
        {
            metrics
                .of::<FrontMetrics>()
                .request_seconds
                .with_label_values(&labels)
                .observe(seconds);
        }
        let counters = read(&metrics);
        assert_eq!((counters.requests, counters.requests_failed), (3, 1));
        assert!(counters.latency_buckets.contains(&(1000, 1)), "{counters:?}");
        assert_eq!(counters.latency_buckets.last().unwrap().1, 2);
    }
}
