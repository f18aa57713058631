//! The few metrics that a node adds to the cluster's status. A client derives rates from two readings.

use std::collections::BTreeMap;

use prometheus::core::Collector;
use serde::{Deserialize, Serialize};

use super::{Metrics, process};
use crate::runtime::clock::{Clock, SystemClock};

/// Totals since the process started, and a few gauges.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeCounters {
    /// Readings with different start times cannot be compared.
    pub started_unix_ms: u64,
    /// The node's clock at this reading.
    pub time_unix_ms: u64,
    pub operations: u64,
    pub requests: u64,
    /// Requests with the outcome `rejected` or `unknown`.
    pub requests_failed: u64,
    /// Ascending bounds in microseconds, each with the requests that took at most that long.
    pub latency_buckets: Vec<(u64, u64)>,
    pub hits: u64,
    pub misses: u64,
    /// Counted while this node led the shard, as are hits and misses.
    pub evictions: u64,
    pub connections: u64,
    pub resident_bytes: Option<u64>,
    /// Logical bytes of the node's replicas, and the same before compression. `NodeStatus::with_counters` sets both.
    pub stored_bytes: u64,
    pub plain_bytes: u64,
}

impl NodeCounters {
    pub fn read(metrics: &Metrics) -> Self {
        let series = |metric: &dyn Collector| {
            metric.collect().into_iter().flat_map(|mut family| family.take_metric())
        };
        let (mut requests, mut requests_failed, mut buckets) = (0, 0, BTreeMap::new());
        for timed in series(&metrics.request_seconds) {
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
        let operations =
            series(&metrics.client_operations).map(|of| of.get_counter().get_value() as u64);
        let connections = series(&metrics.connections).map(|of| of.get_gauge().get_value() as u64);
        NodeCounters {
            started_unix_ms: (process::started() * 1e3) as u64,
            time_unix_ms: u64::try_from(SystemClock.wall_us() / 1000).unwrap_or(0),
            operations: operations.sum(),
            requests,
            requests_failed,
            latency_buckets: buckets.into_iter().collect(),
            hits: metrics.hits.get(),
            misses: metrics.misses.get(),
            evictions: metrics.leader_evictions.get(),
            connections: connections.sum(),
            resident_bytes: process::used().map(|used| used.resident_bytes),
            ..NodeCounters::default()
        }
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
            metrics.request_seconds.with_label_values(&labels).observe(seconds);
        }
        let counters = NodeCounters::read(&metrics);
        assert_eq!((counters.requests, counters.requests_failed), (3, 1));
        assert!(counters.latency_buckets.contains(&(1000, 1)), "{counters:?}");
        assert_eq!(counters.latency_buckets.last().unwrap().1, 2);
    }
}
