//! Metrics of automatic splits and leader moves.

use prometheus::{IntCounter, IntCounterVec, IntGauge};
use raftcache_base::metric_set;
use raftcache_base::metrics::{Section, WithZeros as _};

metric_set! {
    pub struct BalanceMetrics(r) {
        /// This node has [automatic shards](../operate/nodes.md#let-shards-split-automatically), and the cluster can split.
        #[metric(Section::Cluster, "0 or 1")]
        pub auto_shards: IntGauge = r.gauge("auto_shards", "1 if shards split automatically");
        /// Automatic splits that this node ordered as the controller's leader: for `memory`, `size` or `load`.
        #[metric(Section::Cluster, "splits")]
        pub splits: IntCounterVec =
            r.counters("auto_splits_total", "Automatic splits", &["reason"]).with_zeros(["memory", "size", "load"]);
        /// Operations of this node's clients that went to the coordinator. A script is one operation.
        #[metric(Section::Requests, "operations")]
        pub coordinated: IntCounter = r.counter("coordinated_operations_total", "Operations sent to the coordinator");
        /// Requests of this node's clients that went to the coordinator. A transaction is one request.
        #[metric(Section::Requests, "requests")]
        pub coordinated_requests: IntCounter = r.counter("coordinated_requests_total", "Requests sent to the coordinator");
        /// The writes that those requests count for when [slots gather](../operate/nodes.md#when-slots-gather): two for each
        /// shard of a request, and at least one for each step.
        #[metric(Section::Requests, "operations")]
        pub coordinated_writes: IntCounter = r.counter("coordinated_writes_total", "Writes caused by requests over shards");
        /// Leaders that this node moved as the controller's leader: to their `clients`, or to spread `load`.
        #[metric(Section::Cluster, "leaders")]
        pub leader_moves: IntCounterVec =
            r.counters("auto_leader_moves_total", "Automatic leader moves", &["reason"]).with_zeros(["clients", "load"]);
        /// `CLUSTER SLOTS`, `SHARDS` and `NODES`, by which cluster clients find the leaders.
        #[metric(Section::Requests, "requests")]
        pub topology_requests: IntCounter = r.counter("topology_requests_total", "Requests for the leaders of the slots");
        /// Connections that have read the slots at `listen.resp`, while that port presents a cluster only until `upgrade finish`.
        #[metric(Section::Requests, "connections")]
        pub plain_cluster_clients: IntCounter = r.counter("plain_cluster_clients_total", "Cluster clients of the plain port");
    }
}
