//! Metrics of the connections between nodes.

use std::time::Duration;

use prometheus::{HistogramVec, IntCounter, IntCounterVec};
use raftcache_core::types::NodeId;

use crate::metric_set;
use crate::metrics::Section;

metric_set! {
    pub struct PeerMetrics(r) {
        // Bytes are not counted by peer: a caller may claim any node id.
        /// Frames sent to peers, without keepalives and TLS.
        #[metric(Section::Connections, "bytes")]
        pub sent_bytes: IntCounter = r.counter("peer_sent_bytes_total", "Bytes sent to peers");
        /// Frames received from peers, without keepalives and TLS.
        #[metric(Section::Connections, "bytes")]
        pub received_bytes: IntCounter = r.counter("peer_received_bytes_total", "Bytes received from peers");
        /// Round trip of the clock probe, which a node sends to each peer every 2 s. `peer` is the node id.
        #[metric(Section::Connections, "seconds")]
        round_trip: HistogramVec = r.latencies("peer_round_trip_seconds", "Round trip of a probe", &["peer"]);
        /// Probes without a reply within 1 s.
        #[metric(Section::Connections, "probes")]
        probe_failures: IntCounterVec = r.counters("peer_probe_failures_total", "Probes without a reply", &["peer"]);
    }
}

impl PeerMetrics {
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
