//! Every metric of a node, registered once. Names follow the Prometheus conventions;
//! `docs/reference/metrics.md` lists them for operators.

pub mod budgets;
pub mod denials;
pub mod feed_metrics;
pub mod follow_metrics;
pub mod hot_key_metrics;
pub mod legacy;
pub mod node_counters;
pub mod peer_metrics;
pub mod process;
pub mod pubsub_metrics;
pub mod table_metrics;
pub mod tier_metrics;

use std::sync::Arc;

use prometheus::core::Collector;
use prometheus::proto::MetricFamily;
use prometheus::{
    GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry,
};
use raftcache_core::types::ids::GroupId;

use self::budgets::Budgets;
use self::denials::DenialLog;
use self::peer_metrics::PeerMetrics;
use self::table_metrics::TableMetrics;

/// Prefix of all metric names except the process metrics.
const PREFIX: &str = "raftcache";

/// Also exported without the prefix, because dashboards for caches query these names.
pub const COMMON_NAMES: [&str; 5] = [
    "active_connections",
    "cache_hits_total",
    "cache_misses_total",
    "cache_sets_total",
    "request_duration_seconds",
];

/// Handles to all metrics; cheap to share.
#[derive(Clone, Debug)]
pub struct Metrics {
    registry: Registry,
    described: Vec<MetricDescriptor>,
    /// Reads that found a value.
    pub hits: IntCounter,
    /// Reads that found no value.
    pub misses: IntCounter,
    /// Sets that took effect, counted at the leader.
    pub sets: IntCounter,
    /// Deletes that found their key, counted at the leader.
    pub deletes: IntCounter,
    /// Valid operations that clients sent to this node, by name.
    pub operations: IntCounterVec,
    /// The same, with each operation of a batch or transaction under its own name.
    pub client_operations: IntCounterVec,
    /// Cache entries evicted by this node's replicas, by shard.
    pub evictions: IntCounterVec,
    /// Cache entries expired and reaped by this node's replicas, by shard.
    pub expirations: IntCounterVec,
    /// Cache entries evicted, counted at the leader.
    pub leader_evictions: IntCounter,
    /// Cache entries expired and reaped, counted at the leader.
    pub leader_expirations: IntCounter,
    /// Request latency, by operation and outcome.
    pub request_seconds: HistogramVec,
    /// Open client connections, by protocol.
    pub connections: IntGaugeVec,
    pub in_flight: IntGauge,
    pub blocked_clients: IntGauge,
    pub abandoned_pops: IntCounterVec,
    /// Requests refused by a limit, by limit.
    pub refused: IntCounterVec,
    /// Limit and usage of each byte budget.
    pub budgets: Budgets,
    /// Connections closed by a limit of this node, by reason.
    pub connections_closed: IntCounterVec,
    /// Seconds operations waited, by queue.
    pub queue_delay: HistogramVec,
    /// Operations forwarded to another node.
    pub forwarded: IntCounter,
    /// Operations retried inside the node.
    pub retried: IntCounter,
    /// Operations on hot keys, by the strategy that handled them.
    pub hot_key_mitigations: IntCounterVec,
    pub circuit_breakers: IntGaugeVec,
    pub cpu_shed_percent: IntGauge,
    shards: GroupMetrics,
    controller: GroupMetrics,
    /// 1 if this node serves requests for every shard.
    pub node_ready: IntGauge,
    /// Other nodes that are connected.
    pub peers_connected: IntGauge,
    /// The cluster's level.
    pub cluster_level: IntGauge,
    /// The highest level of this build.
    pub build_level: IntGauge,
    /// 1 if the upgrade could finish, and has not.
    pub upgrade_pending: IntGauge,
    pub denials: Arc<DenialLog>,
    pub slow_requests: IntCounter,
    pub spans_exported: IntCounter,
    /// By reason.
    pub spans_dropped: IntCounterVec,
    /// Unix time at which the certificate in use expires, by file.
    pub tls_expiry: IntGaugeVec,
    pub tls_lifetime: IntGaugeVec,
    /// 1 while the TLS files are unusable and the node keeps the previous ones.
    pub tls_reload_failing: IntGauge,
    /// Connections that failed the TLS handshake or the proof of a peer, by protocol.
    pub handshakes_failed: IntCounterVec,
    /// Scripts in this node's cache.
    pub scripts_cached: IntGauge,
    /// Bytes of their texts.
    pub scripts_cached_bytes: IntGauge,
    /// Logical bytes held, by shard.
    pub shard_bytes: IntGaugeVec,
    pub shard_plain_bytes: IntGaugeVec,
    /// Quota of logical bytes, by shard.
    pub shard_max_bytes: IntGaugeVec,
    pub shard_unspillable: IntGaugeVec,
    /// 1 if this node's replica votes, by shard.
    pub shard_voter: IntGaugeVec,
    /// Entries that the slowest replica lacks, by shard that this node leads.
    pub shard_follower_lag: IntGaugeVec,
    pub snapshots_installed: IntCounter,
    pub table: TableMetrics,
    pub hot_keys: hot_key_metrics::HotKeyMetrics,
    pub feed: feed_metrics::FeedMetrics,
    pub tier: tier_metrics::TierMetrics,
    pub pubsub: pubsub_metrics::PubSubMetrics,
    pub follow: follow_metrics::FollowMetrics,
    pub peers: PeerMetrics,
    /// Cache entries held, by shard.
    pub shard_keys: IntGaugeVec,
    /// Generation of the shard's group, from 1. A higher value means that the shard lost all its data (INV-7).
    pub shard_generation: IntGaugeVec,
    /// Alarms that nobody has acknowledged, by kind.
    pub alarms_active: IntGaugeVec,
    /// Operations in one Raft entry.
    pub batch_writes: Histogram,
    /// Seconds for which one step of a snapshot blocks its group.
    pub snapshot_step_seconds: Histogram,
    /// Seconds of one flush of the write-ahead log.
    pub flush_seconds: Histogram,
    /// Log records in one flush.
    pub flush_records: Histogram,
    /// Seconds that the flusher spends on one batch: planning, flush, acknowledgements and waits.
    pub wal_batch_seconds: Histogram,
    /// Seconds of one pass that reclaims disk space from the write-ahead log.
    pub reclaim_seconds: Histogram,
    /// Seconds for which the flusher waits for such passes.
    pub reclaim_wait_seconds: Histogram,
    /// Replicas of this node, and of peers that it leads, that are lost: their log is shorter than
    /// what they acknowledged.
    pub replicas_shortened: IntGauge,
    /// 1 while the durable replicas of this node are stopped because its disk failed.
    pub storage_stalled: IntGauge,
    /// 1 while the disk has less space than `wal.reserve`.
    pub storage_low: IntGauge,
    /// Disk errors, by the kind of file.
    pub storage_errors: IntCounterVec,
    /// Space left on the disk of the data directory, bytes.
    pub storage_free_bytes: IntGauge,
    /// Disk usage of the logs, bytes.
    pub storage_log_bytes: IntGauge,
    /// Disk usage of the snapshots, bytes.
    pub storage_snapshot_bytes: IntGauge,
    /// 1 while a majority of the nodes disagrees with this node's clocks.
    pub clock_wrong: IntGauge,
    /// 1 while no majority of the nodes' wall clocks agrees: absolute expiry times are refused.
    pub wall_time_unknown: IntGauge,
    /// Replies to reads that may lead to a fill, counted at the leader, by kind.
    pub fill_answers: IntCounterVec,
    /// Runs of scripts at this node's leaders, by outcome.
    pub scripts: IntCounterVec,
    pub script_seconds: Histogram,
    /// Reads served by one read barrier.
    pub barrier_reads: Histogram,
    /// Touches attached to batches.
    pub touches: IntCounter,
    /// Bytes of touches in batches.
    pub touch_bytes: IntCounter,
    /// Bytes of batches.
    pub batch_bytes: IntCounter,
    /// Messages to peers, each carrying one or more frames.
    pub peer_messages: IntCounter,
    /// Frames to peers.
    pub peer_frames: IntCounter,
    /// Replicas whose digest differed from the leader's (INV-3): must stay 0.
    pub digest_mismatches: IntCounter,
    /// Panics caught in tasks.
    pub panics: IntCounter,
}

/// The Raft group behind a shard, or behind the controller, as its replica on this node sees it. A node without a
/// replica exports none of these metrics.
#[derive(Clone, Debug)]
pub struct GroupMetrics {
    /// 1 if this node leads the group.
    pub leader: IntGaugeVec,
    /// 1 if a majority of the replicas responded recently.
    pub has_quorum: IntGaugeVec,
    /// Seconds since a majority of the replicas last responded.
    pub quorum_age: GaugeVec,
    /// Leaders that the replica has seen.
    pub leader_changes: IntCounterVec,
    pub term: IntGaugeVec,
    pub applied: IntGaugeVec,
    /// Entries between last log index and applied.
    pub lag: IntGaugeVec,
    /// Bytes of log kept in memory.
    pub log_bytes: IntGaugeVec,
}

/// The name, type and labels of a metric, for checking docs and dashboards.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct MetricDescriptor {
    /// Includes the prefix.
    pub name: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    pub labels: Vec<String>,
}

impl MetricDescriptor {
    fn new(family: &MetricFamily, prefix: &str, labels: Vec<String>) -> Self {
        let kind = format!("{:?}", family.get_field_type()).to_lowercase();
        MetricDescriptor { name: format!("{prefix}{}", family.name()), kind, labels }
    }
}

/// Registers metrics and records their descriptors.
#[derive(Debug)]
struct Registrar {
    registry: Registry,
    described: Vec<MetricDescriptor>,
}

impl Registrar {
    fn add<C: Collector + Clone + 'static>(&mut self, made: prometheus::Result<C>) -> C {
        let metric = made.expect("valid metric");
        let labels = metric.desc().first().map(|desc| desc.variable_labels.clone());
        let labels = labels.unwrap_or_default();
        let described =
            |family| MetricDescriptor::new(&family, &format!("{PREFIX}_"), labels.clone());
        self.described.extend(metric.collect().into_iter().map(described));
        let registered = self.registry.register(Box::new(metric.clone()));
        registered.expect("each metric name is registered once");
        metric
    }

    fn counter(&mut self, name: &str, help: &str) -> IntCounter {
        self.add(IntCounter::new(name, help))
    }

    fn gauge(&mut self, name: &str, help: &str) -> IntGauge {
        self.add(IntGauge::new(name, help))
    }

    fn counters(&mut self, name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
        self.add(IntCounterVec::new(Opts::new(name, help), labels))
    }

    fn gauges(&mut self, name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
        self.add(IntGaugeVec::new(Opts::new(name, help), labels))
    }

    /// A histogram of counts, with buckets at powers of two up to 2048.
    fn sizes(&mut self, name: &str, help: &str) -> Histogram {
        let buckets = prometheus::exponential_buckets(1.0, 2.0, 12).expect("valid buckets");
        self.add(Histogram::with_opts(HistogramOpts::new(name, help).buckets(buckets)))
    }

    fn latency(&mut self, name: &str, help: &str) -> Histogram {
        self.add(Histogram::with_opts(latency(name, help)))
    }

    fn latencies(&mut self, name: &str, help: &str, labels: &[&str]) -> HistogramVec {
        self.add(HistogramVec::new(latency(name, help), labels))
    }

    /// `of` is the prefix of the names.
    fn group(&mut self, of: &str, labels: &[&str]) -> GroupMetrics {
        let name = |what: &str| format!("{of}_{what}");
        let quorum_age = Opts::new(
            name("quorum_age_seconds"),
            "Seconds since a majority of the replicas last responded",
        );
        GroupMetrics {
            leader: self.gauges(&name("leader"), "1 if this node leads", labels),
            has_quorum: self.gauges(
                &name("has_quorum"),
                "1 if a majority of the replicas responded recently",
                labels,
            ),
            quorum_age: self.add(GaugeVec::new(quorum_age, labels)),
            leader_changes: self.counters(
                &name("leader_changes_total"),
                "Leaders seen by the replica of this node",
                labels,
            ),
            term: self.gauges(&name("term"), "Raft term", labels),
            applied: self.gauges(&name("applied_index"), "Last applied log index", labels),
            lag: self.gauges(&name("apply_lag"), "Log entries not yet applied", labels),
            log_bytes: self.gauges(&name("log_bytes"), "Bytes of log in memory or tier", labels),
        }
    }
}

fn latency(name: &str, help: &str) -> HistogramOpts {
    HistogramOpts::new(name, help).buckets(vec![
        0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25,
        0.5, 1.0, 2.5, 5.0, 10.0,
    ])
}

impl Metrics {
    /// A fresh registry with every metric at zero.
    pub fn new() -> Arc<Self> {
        process::started();
        let registry = Registry::new_custom(Some(PREFIX.to_owned()), None).expect("a prefix");
        let mut r = Registrar { registry: registry.clone(), described: Vec::new() };
        let build = r.gauges("build_info", "1; the version is a label", &["version"]);
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        let shard = &["shard"];
        let metrics = Metrics {
            hits: r.counter("cache_hits_total", "Reads that found a value"),
            misses: r.counter("cache_misses_total", "Reads that found no value"),
            sets: r.counter("cache_sets_total", "Sets that took effect, counted at the leader"),
            deletes: r.counter("cache_deletes_total", "Deletes that found their key"),
            operations: r.counters(
                "cache_operations_total",
                "Operations received by this node",
                &["operation"],
            ),
            client_operations: r.counters(
                "client_operations_total",
                "Operations received by this node, each one of a batch counted",
                &["operation"],
            ),
            evictions: r.counters(
                "cache_evictions_total",
                "Cache entries evicted since the replica started",
                shard,
            ),
            expirations: r.counters(
                "cache_expirations_total",
                "Cache entries expired since the replica started",
                shard,
            ),
            leader_evictions: r.counter(
                "cache_leader_evictions_total",
                "Cache entries evicted, counted at the leader",
            ),
            leader_expirations: r.counter(
                "cache_leader_expirations_total",
                "Cache entries expired, counted at the leader",
            ),
            request_seconds: r.latencies(
                "request_duration_seconds",
                "Request latency in seconds",
                &["operation", "outcome"],
            ),
            connections: r.gauges("active_connections", "Open client connections", &["protocol"]),
            in_flight: r.gauge("requests_in_flight", "Requests in flight"),
            abandoned_pops: r.counters("abandoned_pops_total", "Undelivered pops", &["result"]),
            blocked_clients: r.gauge("blocked_clients", "Clients that wait in a blocking command"),
            refused: r.counters(
                "requests_refused_total",
                "Requests refused by a limit",
                &["limit"],
            ),
            budgets: Budgets::new(
                r.gauges("budget_used_bytes", "Bytes used of a budget", &["budget"]),
                r.gauges("budget_max_bytes", "Limit of a budget", &["budget"]),
            ),
            connections_closed: r.counters(
                "connections_closed_total",
                "Client connections that this node closed by a limit",
                &["reason"],
            ),
            queue_delay: r.latencies(
                "queue_delay_seconds",
                "Seconds operations waited",
                &["queue"],
            ),
            forwarded: r
                .counter("forwarded_requests_total", "Operations forwarded to another node"),
            retried: r.counter("retried_requests_total", "Operations retried inside the node"),
            hot_key_mitigations: r.counters(
                "hot_key_mitigations_total",
                "Operations on hot keys that a strategy handled",
                &["strategy"],
            ),
            circuit_breakers: r.gauges("circuit_breakers", "Circuit breakers", &["kind", "state"]),
            cpu_shed_percent: r.gauge("cpu_shed_percent", "Share of requests shed for CPU use"),
            shards: r.group("shard", shard),
            controller: r.group("controller", &[]),
            node_ready: r.gauge("node_ready", "1 if this node serves requests for every shard"),
            peers_connected: r.gauge("peers_connected", "Other nodes that are connected"),
            cluster_level: r.gauge("cluster_level", "The cluster's level"),
            build_level: r.gauge("build_level", "The highest level of this node's build"),
            upgrade_pending: r.gauge("upgrade_pending", "1 if raftcache upgrade finish is due"),
            slow_requests: r
                .counter("slow_requests_total", "Requests that reached slowlog.threshold"),
            spans_exported: r.counter("spans_exported_total", "Spans that the collector accepted"),
            spans_dropped: r.counters("spans_dropped_total", "Spans that were lost", &["reason"]),
            denials: Arc::new(DenialLog::new(r.counters(
                "access_denied_total",
                "Requests without a valid user or a right",
                &["reason"],
            ))),
            tls_expiry: r.gauges(
                "tls_expiry_timestamp_seconds",
                "Unix time at which the certificate expires",
                &["file"],
            ),
            tls_lifetime: r.gauges("tls_lifetime_seconds", "Certificate lifetime", &["file"]),
            tls_reload_failing: r.gauge("tls_reload_failing", "1 while the TLS files are unusable"),
            handshakes_failed: r.counters(
                "handshakes_failed_total",
                "Connections that failed TLS or the proof of a peer",
                &["protocol"],
            ),
            scripts_cached: r.gauge("scripts_cached", "Scripts in this node's cache"),
            scripts_cached_bytes: r.gauge("scripts_cached_bytes", "Bytes of cached script texts"),
            shard_bytes: r.gauges("shard_bytes", "Logical bytes held", shard),
            shard_plain_bytes: r.gauges("shard_plain_bytes", "Bytes before compression", shard),
            shard_unspillable: r.gauges("shard_unspillable_bytes", "Bytes that never spill", shard),
            shard_max_bytes: r.gauges("shard_max_bytes", "Quota of logical bytes", shard),
            shard_voter: r.gauges("shard_voter", "1 if the replica of this node votes", shard),
            shard_follower_lag: r.gauges(
                "shard_follower_lag",
                "Log entries that the slowest replica lacks, reported by the leader",
                shard,
            ),
            snapshots_installed: r
                .counter("snapshots_installed_total", "Snapshots that replaced a replica's state"),
            table: TableMetrics::new(&mut r),
            hot_keys: hot_key_metrics::HotKeyMetrics::new(&mut r),
            feed: feed_metrics::FeedMetrics::new(&mut r),
            tier: tier_metrics::TierMetrics::new(&mut r),
            pubsub: pubsub_metrics::PubSubMetrics::new(&mut r),
            follow: follow_metrics::FollowMetrics::new(&mut r),
            peers: PeerMetrics::new(&mut r),
            shard_keys: r.gauges("shard_keys", "Cache entries held", shard),
            shard_generation: r.gauges(
                "shard_generation",
                "Generation of the shard; more than 1 means that it lost all its data",
                shard,
            ),
            alarms_active: r.gauges("alarms_active", "Alarms nobody has acknowledged", &["kind"]),
            batch_writes: r.sizes("batch_writes", "Operations in one Raft entry"),
            snapshot_step_seconds: r
                .latency("snapshot_step_seconds", "Seconds of one snapshot step"),
            flush_seconds: r.latency("wal_flush_seconds", "Seconds of one flush"),
            flush_records: r.sizes("wal_flush_records", "Log records in one flush"),
            wal_batch_seconds: r.latency("wal_batch_seconds", "Seconds to process one batch"),
            reclaim_seconds: r.latency("wal_reclaim_seconds", "Seconds of one reclaim pass"),
            reclaim_wait_seconds: r
                .latency("wal_reclaim_wait_seconds", "Seconds that appends waited for disk space"),
            replicas_shortened: r.gauge(
                "replicas_shortened",
                "Replicas known here whose log lacks acknowledged entries",
            ),
            storage_stalled: r.gauge("storage_stalled", "1 while the disk cannot be written"),
            storage_low: r.gauge("storage_low", "1 while the disk has less space than its reserve"),
            storage_errors: r.counters("storage_errors_total", "Disk errors", &["what"]),
            storage_free_bytes: r.gauge("storage_free_bytes", "Space left on the disk"),
            storage_log_bytes: r.gauge("storage_log_bytes", "Bytes of logs on the disk"),
            storage_snapshot_bytes: r.gauge("storage_snapshot_bytes", "Bytes of snapshots on disk"),
            clock_wrong: r.gauge("clock_wrong", "1 while a majority disagrees with this clock"),
            wall_time_unknown: r
                .gauge("wall_time_unknown", "1 while no majority of the nodes' wall clocks agrees"),
            fill_answers: r.counters(
                "fill_answers_total",
                "Replies to reads that may lead to a fill, counted at the leader",
                &["answer"],
            ),
            scripts: r.counters(
                "scripts_total",
                "Runs of scripts, counted at the leader",
                &["outcome"],
            ),
            script_seconds: r
                .latency("script_duration_seconds", "Time that a script ran at the leader"),
            barrier_reads: r.sizes("read_barrier_reads", "Reads served by one barrier"),
            touches: r.counter("touches_total", "Touches attached to batches"),
            touch_bytes: r.counter("touch_bytes_total", "Bytes of touches in batches"),
            batch_bytes: r.counter("batch_bytes_total", "Bytes of batches proposed"),
            peer_messages: r.counter("peer_messages_total", "Messages sent to peers"),
            peer_frames: r.counter("peer_frames_total", "Frames sent to peers"),
            digest_mismatches: r
                .counter("digest_mismatches_total", "Replicas that differed from their leader"),
            panics: r.counter("task_panics_total", "Panics caught in tasks"),
            registry,
            described: r.described,
        };
        metrics.export_zeros();
        Arc::new(metrics)
    }

    /// `rate()` misses the first event of a series that does not start at 0, and these events are rare.
    fn export_zeros(&self) {
        for (counters, values) in [
            (&self.storage_errors, &["log", "snapshot", "tier", "files"][..]),
            (&self.connections_closed, &["handshake", "idle", "stalled", "reclaimed"]),
            (&self.hot_key_mitigations, &["coalesce", "replicate", "limit"]),
            (&self.fill_answers, &["hit", "stale", "fill", "busy"]),
            (&self.scripts, &["replied", "error"]),
            (&self.handshakes_failed, &["peer"]),
            (&self.spans_dropped, &["queue_full", "export_failed", "rejected"]),
        ] {
            for value in values {
                counters.with_label_values(&[value]);
            }
        }
    }

    /// The metrics of a group, and the values of their labels.
    pub fn group(&self, group: GroupId) -> (&GroupMetrics, Vec<String>) {
        match group.shard() {
            Some(shard) => (&self.shards, vec![shard.0.to_string()]),
            None => (&self.controller, Vec::new()),
        }
    }

    /// Clears the gauges of all groups, so that a removed replica disappears. Counters stay.
    pub fn reset_groups(&self) {
        for GroupMetrics {
            leader,
            has_quorum,
            quorum_age,
            leader_changes: _,
            term,
            applied,
            lag,
            log_bytes,
        } in [&self.shards, &self.controller]
        {
            quorum_age.reset();
            for gauges in [leader, has_quorum, term, applied, lag, log_bytes] {
                gauges.reset();
            }
        }
    }

    /// Every metric that has a value, under each of its names.
    pub fn gather(&self) -> Vec<MetricFamily> {
        self.budgets.update_gauges();
        let mut families = self.registry.gather();
        let common = families.iter().filter_map(|family| {
            let name = family.name().strip_prefix(PREFIX)?.strip_prefix('_')?;
            let mut again = COMMON_NAMES.contains(&name).then(|| family.clone())?;
            again.set_name(name.to_owned());
            Some(again)
        });
        let common: Vec<MetricFamily> = common.collect();
        families.extend(common);
        families.extend(process::gather());
        families
    }

    /// Every metric, also those without a value yet; `COMMON_NAMES` are left out.
    pub fn described(&self) -> Vec<MetricDescriptor> {
        let described = |family| MetricDescriptor::new(&family, "", Vec::new());
        let process = process::gather().into_iter().map(described);
        self.described.iter().cloned().chain(process).collect()
    }
}
