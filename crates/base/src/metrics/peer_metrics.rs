//! Metrics of the connections between nodes.

use std::time::Duration;

use prometheus::{HistogramVec, IntCounter, IntCounterVec};
use raftcache_core::types::NodeId;

use super::Registrar;

#[derive(Clone, Debug)]
pub struct PeerMetrics {
    /// Frames with their headers, without keepalives and TLS. Not by peer: a caller may claim any node id.
    pub sent_bytes: IntCounter,
    pub received_bytes: IntCounter,
    round_trip: HistogramVec,
    probe_failures: IntCounterVec,
}

impl PeerMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let peer = &["peer"];
        PeerMetrics {
            sent_bytes: r.counter("peer_sent_bytes_total", "Bytes sent to peers"),
            received_bytes: r.counter("peer_received_bytes_total", "Bytes received from peers"),
            round_trip: r.latencies("peer_round_trip_seconds", "Round trip of a probe", peer),
            probe_failures: r.counters("peer_probe_failures_total", "Probes without a reply", peer),
        }
    }

    /// Records a probe of a member of the cluster; `None` if it did not reply.
    pub fn on_probe(&self, peer: NodeId, round_trip: Option<Duration>) {
        let label = [peer.0.to_string()];
        self.probe_failures.with_label_values(&label).inc_by(round_trip.is_none().into());
        if let Some(time) = round_trip {
            self.round_trip.with_label_values(&label).observe(time.as_secs_f64());
        }
    }

    /// Drops the series of a node that has left the cluster (INV-8).
    pub fn on_remove(&self, peer: NodeId) {
        let label = [peer.0.to_string()];
        // The only error is that no probe has created the series.
        let _ = self.round_trip.remove_label_values(&label);
        let _ = self.probe_failures.remove_label_values(&label);
    }
}
