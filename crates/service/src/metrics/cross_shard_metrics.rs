//! Metrics of the coordinator of cross-shard batches.

use prometheus::{Histogram, IntCounter, IntCounterVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::{Section, WithZeros as _};

metric_set! {
    pub struct CrossShardMetrics(r) {
        /// Requests over several shards that this node has committed as their coordinator.
        #[metric(Section::Requests, "requests")]
        pub requests: IntCounter = r.counter("cross_shard_requests_total", "Requests in committed cross-shard batches");
        /// Batches of such requests: `committed`, `read` if they changed nothing and needed no log entry, `not_run` if they
        /// failed before one, `aborted`, or `unknown` if a shard did not confirm.
        /// Nodes retry the requests of a failed batch, and the debug log has its cause.
        #[metric(Section::Requests, "batches")]
        pub batches: IntCounterVec =
            r.counters("cross_shard_batches_total", "Cross-shard batches that this node coordinated", &["result"])
                .with_zeros(["committed", "read", "not_run", "aborted", "unknown"]);
        /// Time from the start of such a batch to its answers.
        #[metric(Section::Requests, "seconds")]
        pub batch_seconds: Histogram = r.latency("cross_shard_batch_duration_seconds", "Duration of a cross-shard batch");
        /// Round trips that those batches made to run commands on shards that this node cannot read itself. A few for each batch
        /// are normal with more nodes than replicas.
        #[metric(Section::Requests, "round trips")]
        pub remote_rounds: IntCounter = r.counter("cross_shard_remote_rounds_total", "Round trips to run commands on other nodes");
        /// Large values that this node has sent to another shard for `RENAME` or `COPY`: `sent` or `failed`. The batch that
        /// finds such a value may count as `not_run`.
        #[metric(Section::Requests, "values")]
        pub transfers: IntCounterVec =
            r.counters("cross_shard_transfers_total", "Large values sent ahead of a cross-shard batch", &["result"])
                .with_zeros(["sent", "failed"]);
    }
}
