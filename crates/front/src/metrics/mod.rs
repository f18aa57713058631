//! Metrics of the front ends, and the gauges that a scrape sets.

pub mod status_counters;
pub mod table_metrics;

use prometheus::{CounterVec, HistogramVec, IntCounterVec, IntGauge, IntGaugeVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::{MetricSet, Metrics, Registrar, Section, WithZeros as _};

use self::table_metrics::TableMetrics;

metric_set! {
    pub struct FrontMetrics(r) {
        /// Request latency. `outcome` is `ok`, `rejected`, `unknown` or `cancelled` (the client disconnected).
        #[metric(Section::Requests, "seconds")]
        pub request_seconds: HistogramVec =
            r.latencies("request_duration_seconds", "Request latency in seconds", &["operation", "outcome"]);
        /// Executed commands of this node's Redis clients. `command` is the name in `INFO commandstats`, such as `get` or
        /// `config|set`. Unknown commands are not counted.
        #[metric(Section::Requests, "commands")]
        pub redis_calls: IntCounterVec = r.counters("redis_commands_total", "Redis commands executed", &["command"]);
        /// Redis commands that were refused, or answered with an error.
        #[metric(Section::Requests, "commands")]
        pub redis_errors: IntCounterVec =
            r.counters("redis_command_errors_total", "Redis commands that got an error", &["command"]);
        /// The time that Redis commands [ran](../operate/monitoring.md#find-slow-commands-and-big-keys), on whichever node.
        #[metric(Section::Requests, "seconds")]
        pub redis_run_seconds: CounterVec =
            r.float_counters("redis_command_run_seconds_total", "Time that Redis commands ran", &["command"]);
        /// The rest of their time until the reply, without that of blocking. The commands of a pipeline share it.
        #[metric(Section::Requests, "seconds")]
        pub redis_wait_seconds: CounterVec =
            r.float_counters("redis_command_wait_seconds_total", "Time that Redis commands waited", &["command"]);
        /// Open client connections: `grpc`, `http` or `resp` (Redis).
        #[metric(Section::Connections, "connections")]
        pub connections: IntGaugeVec = r.gauges("active_connections", "Open client connections", &["protocol"]);
        /// Open gRPC connections that have fetched the routing table. Their clients find the leaders by themselves.
        #[metric(Section::Connections, "connections")]
        pub routing_connections: IntGauge = r.gauge("routing_connections", "Connections that have fetched the routing table");
        /// Requests in progress.
        #[metric(Section::Requests, "requests")]
        pub in_flight: IntGauge = r.gauge("requests_in_flight", "Requests in flight");
        /// Connections closed by the node: `handshake`, `idle`, `stalled` or `reclaimed`.
        #[metric(Section::Connections, "connections")]
        pub connections_closed: IntCounterVec =
            r.counters("connections_closed_total", "Client connections that this node closed by a limit", &["reason"])
                .with_zeros(["handshake", "idle", "stalled", "reclaimed"]);
        /// Keys evicted since this replica started.
        #[metric(Section::Shards, "keys")]
        pub evictions: IntCounterVec =
            r.counters("cache_evictions_total", "Cache entries evicted since the replica started", &["shard"]);
        /// Expired keys removed since this replica started.
        #[metric(Section::Shards, "keys")]
        pub expirations: IntCounterVec =
            r.counters("cache_expirations_total", "Cache entries expired since the replica started", &["shard"]);
        /// [Circuit breakers](../operate/shed-load.md#read-the-circuit-breakers) of the `cluster`, a `peer` or a `key`
        /// that are `closed`, `open` or `half_open`. Closed breakers of keys are not counted.
        #[metric(Section::Requests, "breakers")]
        pub circuit_breakers: IntGaugeVec = r.gauges("circuit_breakers", "Circuit breakers", &["kind", "state"]);
        /// The node can serve every shard, directly or by forwarding.
        #[metric(Section::Cluster, "0 or 1")]
        pub node_ready: IntGauge = r.gauge("node_ready", "1 if this node serves requests for every shard");
        /// Replicas that this node does not run, because it died twice or panicked in one of their log entries.
        #[metric(Section::Faults, "replicas")]
        pub fatal_entries: IntGauge = r.gauge("fatal_entries", "Replicas that are stopped at a log entry");
        /// Connected peers.
        #[metric(Section::Connections, "nodes")]
        pub peers_connected: IntGauge = r.gauge("peers_connected", "Other nodes that are connected");
        /// The cluster's [level](../operate/upgrade.md#levels), as this node knows it.
        #[metric(Section::Cluster, "level")]
        pub cluster_level: IntGauge = r.gauge("cluster_level", "The cluster's level");
        /// The highest level of this node's build.
        #[metric(Section::Cluster, "level")]
        pub build_level: IntGauge = r.gauge("build_level", "The highest level of this node's build");
        /// Every node has a build above the cluster's level: `raftcache upgrade finish` is due.
        #[metric(Section::Cluster, "0 or 1")]
        pub upgrade_pending: IntGauge = r.gauge("upgrade_pending", "1 if raftcache upgrade finish is due");
        /// Logical size of this replica, as counted against the shard's limit.
        #[metric(Section::Shards, "bytes")]
        pub shard_bytes: IntGaugeVec = r.gauges("shard_bytes", "Logical bytes held", &["shard"]);
        /// Logical size of this replica before [compression](../operate/memory.md#compress-values).
        #[metric(Section::Shards, "bytes")]
        pub shard_plain_bytes: IntGaugeVec = r.gauges("shard_plain_bytes", "Bytes before compression", &["shard"]);
        /// The shard's current quota of logical bytes.
        #[metric(Section::Shards, "bytes")]
        pub shard_max_bytes: IntGaugeVec = r.gauges("shard_max_bytes", "Quota of logical bytes", &["shard"]);
        /// Logical bytes that [cannot spill](../operate/memory.md#size-memory) to the disk tier.
        #[metric(Section::Shards, "bytes")]
        pub shard_unspillable: IntGaugeVec = r.gauges("shard_unspillable_bytes", "Bytes that never spill", &["shard"]);
        /// Logical bytes of the [kept keys](../guide/eviction.md#know-which-keys-are-kept), which the default policy never evicts.
        #[metric(Section::Shards, "bytes")]
        pub shard_kept: IntGaugeVec = r.gauges("shard_kept_bytes", "Bytes of kept keys", &["shard"]);
        /// Idempotency keys and request ids that the replica [remembers](retries.md#know-how-long-a-key-is-remembered).
        #[metric(Section::Shards, "keys")]
        pub shard_idempotency_keys: IntGaugeVec = r.gauges("shard_idempotency_keys", "Remembered idempotency keys", &["shard"]);
        /// Logical bytes of the idempotency keys, sessions and replies that the replica remembers for retries.
        #[metric(Section::Shards, "bytes")]
        pub shard_retry_memory: IntGaugeVec = r.gauges("shard_retry_memory_bytes", "Bytes remembered for retries", &["shard"]);
        /// This replica is a voter: neither a learner nor stopped.
        #[metric(Section::Shards, "0 or 1")]
        pub shard_voter: IntGaugeVec = r.gauges("shard_voter", "1 if the replica of this node votes", &["shard"]);
        /// Log entries that the slowest replica lacks. Only the leader reports it.
        #[metric(Section::Shards, "entries")]
        pub shard_follower_lag: IntGaugeVec =
            r.gauges("shard_follower_lag", "Log entries that the slowest replica lacks, reported by the leader", &["shard"]);
        /// Keys in this replica.
        #[metric(Section::Shards, "keys")]
        pub shard_keys: IntGaugeVec = r.gauges("shard_keys", "Cache entries held", &["shard"]);
        /// Starts at 1 and grows each time the shard restarts empty. On every node.
        #[metric(Section::Shards, "times")]
        pub shard_generation: IntGaugeVec =
            r.gauges("shard_generation", "Generation of the shard; more than 1 means that it lost all its data", &["shard"]);
        /// Active alarms: `majority_lost`, `digest_differs`, `source_lost`, `move_stalled`, `node_slow`,
        /// `transactions_blocked` or `writes_refused`.
        /// `replica_lost` is always 0.
        #[metric(Section::Cluster, "alarms")]
        pub alarms_active: IntGaugeVec = r.gauges("alarms_active", "Alarms nobody has acknowledged", &["kind"]);
        pub table: TableMetrics = TableMetrics::register(r);
    }
}

impl MetricSet for FrontMetrics {
    const REGISTER: fn(&mut Registrar) -> Self = Self::register;
}

/// Registers the metrics of this crate and of all below, so that their series exist before their first use.
pub fn register_all(metrics: &Metrics) {
    raftcache_service::metrics::register_all(metrics);
    metrics.of::<FrontMetrics>();
}
