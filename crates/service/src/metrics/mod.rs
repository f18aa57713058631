//! Metrics of operations, from admission to the reply.

pub mod balance_metrics;
pub mod cross_shard_metrics;
pub mod feed_metrics;
pub mod follow_metrics;
pub mod hot_key_metrics;

use prometheus::{HistogramVec, IntCounter, IntCounterVec, IntGauge};
use raftcache_base::metric_set;
use raftcache_base::metrics::{MetricSet, Metrics, Registrar, Section, WithZeros as _};
pub use raftcache_raft::metrics::RaftMetrics;
pub use raftcache_storage::metrics::StorageMetrics;
pub use raftcache_storage::metrics::snapshot_saves::SaveHistory;

use self::balance_metrics::BalanceMetrics;
use self::cross_shard_metrics::CrossShardMetrics;
use self::feed_metrics::FeedMetrics;
use self::follow_metrics::FollowMetrics;
use self::hot_key_metrics::HotKeyMetrics;

metric_set! {
    pub struct ServiceMetrics(r) {
        /// Reads that found a value, counted on the shard's leader.
        #[metric(Section::Requests, "reads")]
        pub hits: IntCounter = r.counter("cache_hits_total", "Reads that found a value");
        /// Reads that found no value.
        #[metric(Section::Requests, "reads")]
        pub misses: IntCounter = r.counter("cache_misses_total", "Reads that found no value");
        /// Writes that stored a value.
        #[metric(Section::Requests, "writes")]
        pub sets: IntCounter = r.counter("cache_sets_total", "Sets that took effect, counted at the leader");
        /// Deletes that removed a key.
        #[metric(Section::Requests, "writes")]
        pub deletes: IntCounter = r.counter("cache_deletes_total", "Deletes that found their key");
        /// Requests that clients sent to this node. A pipeline or batch counts as one `multi`, and a transaction as one
        /// `transaction`.
        #[metric(Section::Requests, "requests")]
        pub operations: IntCounterVec =
            r.counters("cache_operations_total", "Operations received by this node", &["operation"]);
        /// Operations that clients sent to this node, also inside a pipeline, batch or transaction. `MGET` counts once
        /// for each key. The bit commands count as `call`, `EVAL` and its variants as `script`, and `SCRIPT KILL` as
        /// `kill_script`.
        #[metric(Section::Requests, "operations")]
        pub client_operations: IntCounterVec =
            r.counters("client_operations_total", "Operations received by this node, each one of a batch counted", &["operation"]);
        /// Clients that wait in a [blocking command](../guide/job-queues.md#blocking-commands) or for a lock, over all protocols.
        #[metric(Section::Requests, "clients")]
        pub blocked_clients: IntGauge = r.gauge("blocked_clients", "Clients that wait in a blocking command");
        /// How long calls with a wait have [waited for a lock](../guide/locks.md#wait-for-a-lock). `result` is `acquired`,
        /// `timed_out`, or `abandoned` after an error or if the client left.
        #[metric(Section::Requests, "seconds")]
        pub lock_waits: HistogramVec = r.latencies("lock_wait_seconds", "Waits for locks in seconds", &["result"]);
        /// Pops whose [client left](../guide/job-queues.md#a-client-leaves-during-a-pop) or got `UNKNOWN`: `nothing_taken`,
        /// `put_back`, `key_deleted`, or `failed`, which may have lost elements. The attempt of a waiter for a lock counts as a pop.
        #[metric(Section::Requests, "requests")]
        pub abandoned_pops: IntCounterVec = r.counters("abandoned_pops_total", "Undelivered pops", &["result"]);
        /// Operations forwarded to the shard's leader.
        #[metric(Section::Requests, "operations")]
        pub forwarded: IntCounter = r.counter("forwarded_requests_total", "Operations forwarded to another node");
        /// Operations that the node retried, mostly after a leader change.
        #[metric(Section::Requests, "operations")]
        pub retried: IntCounter = r.counter("retried_requests_total", "Operations retried inside the node");
        /// Operations on [hot keys](../operate/shed-load.md#choose-a-strategy): reads that shared an answer (`coalesce`), values
        /// from a follower's copy (`replicate`), and refusals (`limit`).
        #[metric(Section::Requests, "operations")]
        pub hot_key_mitigations: IntCounterVec =
            r.counters("hot_key_mitigations_total", "Operations on hot keys that a strategy handled", &["strategy"])
                .with_zeros(["coalesce", "replicate", "limit"]);
        /// Share of requests that the node [sheds for its CPU use](../operate/shed-load.md#shed-by-cpu).
        #[metric(Section::Requests, "percent")]
        pub cpu_shed_percent: IntGauge = r.gauge("cpu_shed_percent", "Share of requests shed for CPU use");
        /// Scripts in this node's cache, at most `limits.scripts_cached_max`. If it stays there, a client may put
        /// values into script texts.
        #[metric(Section::Connections, "scripts")]
        pub scripts_cached: IntGauge = r.gauge("scripts_cached", "Scripts in this node's cache");
        /// Texts of the cached scripts, at most `limits.scripts_cached_size_max`.
        #[metric(Section::Connections, "bytes")]
        pub scripts_cached_bytes: IntGauge = r.gauge("scripts_cached_bytes", "Bytes of cached script texts");
        pub balance: BalanceMetrics = BalanceMetrics::register(r);
        pub cross_shard: CrossShardMetrics = CrossShardMetrics::register(r);
        pub hot_keys: HotKeyMetrics = HotKeyMetrics::register(r);
        pub feed: FeedMetrics = FeedMetrics::register(r);
        pub follow: FollowMetrics = FollowMetrics::register(r);
    }
}

impl MetricSet for ServiceMetrics {
    const REGISTER: fn(&mut Registrar) -> Self = Self::register;
}

/// Registers the metrics of this crate and of all below.
pub fn register_all(metrics: &Metrics) {
    raftcache_raft::metrics::register_all(metrics);
    metrics.of::<ServiceMetrics>();
}
