//! The metric names of the first release, derived from today's metrics at each scrape.

use prometheus::proto::{LabelPair, Metric, MetricFamily};
use serde::{Deserialize, Serialize};

use super::{COMMON_NAMES, PREFIX};

/// The page `/metrics`: section `metrics`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MetricsOptions {
    /// Also serve the metrics under their [old names](docs/reference/metrics.md#old-names).
    pub legacy_names: bool,
}

impl Default for MetricsOptions {
    fn default() -> Self {
        MetricsOptions { legacy_names: true }
    }
}

/// An old metric, and the metrics that hold its samples today. All names lack the prefix.
struct Legacy {
    name: &'static str,
    source: &'static str,
    /// Its sample appears with the label `shard="controller"`.
    controller: Option<&'static str>,
}

const fn same(name: &'static str) -> Legacy {
    Legacy { name, source: name, controller: None }
}

const fn group(name: &'static str, controller: &'static str) -> Legacy {
    Legacy { controller: Some(controller), ..same(name) }
}

/// Every old name except the `COMMON_NAMES`, which are always served.
const NAMES: &[Legacy] = &[
    same("alarms_active"),
    same("batch_bytes_total"),
    same("batch_writes"),
    same("cache_deletes_total"),
    same("cache_evictions_total"),
    same("cache_expirations_total"),
    same("cache_operations_total"),
    same("connections_closed_total"),
    same("digest_mismatches_total"),
    same("forwarded_requests_total"),
    Legacy {
        name: "leader_changes_total",
        source: "shard_leader_changes_total",
        controller: Some("controller_leader_changes_total"),
    },
    Legacy { name: "lease_answers_total", source: "fill_answers_total", controller: None },
    same("node_ready"),
    same("peer_frames_total"),
    same("peer_messages_total"),
    same("peers_connected"),
    same("queue_delay_seconds"),
    same("read_barrier_reads"),
    same("replicas_shortened"),
    same("requests_in_flight"),
    same("requests_refused_total"),
    same("retried_requests_total"),
    group("shard_applied_index", "controller_applied_index"),
    group("shard_apply_lag", "controller_apply_lag"),
    same("shard_bytes"),
    same("shard_generation"),
    group("shard_has_quorum", "controller_has_quorum"),
    same("shard_keys"),
    group("shard_leader", "controller_leader"),
    group("shard_log_bytes", "controller_log_bytes"),
    group("shard_quorum_age_seconds", "controller_quorum_age_seconds"),
    group("shard_term", "controller_term"),
    same("storage_errors_total"),
    same("storage_free_bytes"),
    same("storage_log_bytes"),
    same("storage_low"),
    same("storage_snapshot_bytes"),
    same("storage_stalled"),
    same("task_panics_total"),
    same("touch_bytes_total"),
    same("touches_total"),
    same("wal_flush_records"),
    same("wal_flush_seconds"),
];

/// Label, today's value and old value. Invariant: no two values of a label share an old value, because Prometheus
/// refuses duplicate samples.
pub const VALUES: &[(&str, &str, &str)] = &[
    ("operation", "get_or_fill", "get_or_lease"),
    ("queue", "admission", "door"),
    ("queue", "shard_writes", "shard"),
    ("limit", "address_connections", "connections_per_address"),
    ("limit", "admission_delay", "milliseconds_of_waiting_at_the_door"),
    ("limit", "bodies_bytes", "http_bodies_bytes"),
    ("limit", "body_bytes", "http_body_bytes"),
    ("limit", "body_time", "http_body_time"),
    ("limit", "connection_reply_bytes", "replies_bytes_of_the_connection"),
    ("limit", "connection_requests", "requests_in_flight_on_the_connection"),
    ("limit", "disk", "room_on_the_leader's_disk_(wal.reserve_bytes)"),
    ("limit", "fill_key_bytes", "bytes_of_keys_that_are_filled_at_the_shard"),
    ("limit", "fill_tokens", "fill_tokens_of_the_shard"),
    ("limit", "fill_waiters", "callers_waiting_for_fills_of_the_shard"),
    ("limit", "forward", "forward_queue"),
    ("limit", "forward_bytes", "bytes_of_the_forward_queue"),
    ("limit", "forward_delay", "milliseconds_of_queueing_on_the_way_to_another_node"),
    ("limit", "forward_waiters", "callers_waiting_at_other_nodes"),
    ("limit", "key_waiters", "callers_waiting_for_the_fill_of_the_key"),
    ("limit", "locks", "locks_of_the_shard"),
    ("limit", "log", "log_of_the_shard_(its_disk_takes_no_snapshot)"),
    ("limit", "reply_bytes", "replies_bytes"),
    ("limit", "request_bytes", "bytes_in_flight"),
    ("limit", "requests", "requests_in_flight"),
    ("limit", "sessions", "request_id_sessions"),
    ("limit", "shard_bytes", "bytes_queued_at_the_shard"),
    ("limit", "shard_delay", "milliseconds_of_queueing_at_the_shard"),
    ("limit", "shard_reads", "reads_queued_at_the_shard"),
    ("limit", "shard_writes", "writes_queued_at_the_shard"),
];

/// Each old name, and the metric that it is derived from. Also those that have no sample yet.
pub fn sources() -> impl Iterator<Item = (&'static str, String)> {
    NAMES.iter().map(|old| (old.name, format!("{PREFIX}_{}", old.source)))
}

/// Adds the old names to the result of [`Metrics::gather`](super::Metrics::gather).
pub fn add_names(families: &mut Vec<MetricFamily>) {
    let old: Vec<MetricFamily> = NAMES.iter().filter_map(|old| old.derive(families)).collect();
    // Both releases serve this name, so each sample carries the label under both names.
    let common = families.iter_mut().filter(|family| COMMON_NAMES.contains(&family.name()));
    for sample in common.flat_map(|family| family.mut_metric()) {
        let protocol = sample.get_label().iter().find(|label| label.name() == "protocol");
        if let Some(door) = protocol.map(|protocol| label("door", protocol.value())) {
            let labels = std::iter::once(door).chain(sample.take_label()).collect();
            sample.set_label(labels);
        }
    }
    families.extend(old);
}

impl Legacy {
    /// `None` while no source has a sample.
    fn derive(&self, families: &[MetricFamily]) -> Option<MetricFamily> {
        let find = |name: &str| {
            let name = format!("{PREFIX}_{name}");
            families.iter().find(|family| family.name() == name)
        };
        let (source, controller) = (find(self.source), self.controller.and_then(find));
        let mut family = MetricFamily::default();
        family.set_field_type(source.or(controller)?.get_field_type());
        family.set_name(self.name.to_owned());
        family.set_help(format!("Deprecated: use {PREFIX}_{}", self.source));
        let samples = source.into_iter().flat_map(MetricFamily::get_metric).map(with_old_values);
        let of_controller =
            controller.into_iter().flat_map(MetricFamily::get_metric).map(|sample| {
                let mut sample = sample.clone();
                sample.set_label(vec![label("shard", "controller")]);
                sample
            });
        family.set_metric(samples.chain(of_controller).collect());
        Some(family)
    }
}

fn with_old_values(sample: &Metric) -> Metric {
    let labels = sample.get_label().iter().map(|pair| {
        let row = VALUES.iter().find(|row| (row.0, row.1) == (pair.name(), pair.value()));
        label(pair.name(), row.map_or(pair.value(), |row| row.2))
    });
    let mut old = sample.clone();
    old.set_label(labels.collect());
    old
}

fn label(name: &str, value: &str) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(name.to_owned());
    pair.set_value(value.to_owned());
    pair
}
