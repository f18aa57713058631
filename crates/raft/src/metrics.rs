//! Metrics of Raft groups and their replicas.

use prometheus::{GaugeVec, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGaugeVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::{MetricSet, Metrics, Registrar, Section, WithZeros as _};
use raftcache_core::types::ids::GroupId;
use raftcache_storage::metrics::StorageMetrics;

metric_set! {
    pub struct RaftMetrics(r) {
        /// Keys evicted while this node was the leader. The sum over all nodes counts each key once.
        #[metric(Section::Shards, "keys")]
        pub leader_evictions: IntCounter =
            r.counter("cache_leader_evictions_total", "Cache entries evicted, counted at the leader");
        /// Expired keys removed while this node was the leader. The sum over all nodes counts each key once.
        #[metric(Section::Shards, "keys")]
        pub leader_expirations: IntCounter =
            r.counter("cache_leader_expirations_total", "Cache entries expired, counted at the leader");
        /// Expired hash fields removed while this node was the leader; `expired_subkeys` in `INFO`.
        #[metric(Section::Shards, "fields")]
        pub leader_field_expirations: IntCounter =
            r.counter("cache_leader_field_expirations_total", "Hash fields expired, counted at the leader");
        /// Wait time in a queue: `admission`, `shard_writes`, `shard_quota` (waiting for memory), `shard_reads`,
        /// `forward` or `coordinator` (requests over several shards).
        #[metric(Section::Requests, "seconds")]
        pub queue_delay: HistogramVec = r.latencies("queue_delay_seconds", "Seconds operations waited", &["queue"]);
        /// Snapshots that replicas installed, from a leader or from the disk at a start.
        #[metric(Section::Disk, "snapshots")]
        pub snapshots_installed: IntCounter =
            r.counter("snapshots_installed_total", "Snapshots that replaced a replica's state");
        /// [Copies of a snapshot](../operate/nodes.md#follow-a-copy-or-a-start) that had to start over. The log says why.
        #[metric(Section::Disk, "snapshots")]
        pub snapshot_copy_restarts: IntCounter =
            r.counter("snapshot_copy_restarts_total", "Snapshot copies that started over");
        /// Operations per log entry.
        #[metric(Section::Disk, "operations")]
        pub batch_writes: Histogram = r.sizes("batch_writes", "Operations in one Raft entry");
        /// Writes that this node's leaders took into log entries. Each step of a transaction or pipeline is one, and so is a
        /// script, even one that needs no entry. Ticks and the records of requests over shards do not count.
        #[metric(Section::Disk, "operations")]
        pub logged_writes: IntCounter = r.counter("logged_writes_total", "Writes within one shard, counted at the leader");
        /// Time for which one snapshot step pauses its Raft group.
        #[metric(Section::Disk, "seconds")]
        pub snapshot_step_seconds: Histogram = r.latency("snapshot_step_seconds", "Seconds of one snapshot step");
        /// Replies to `GetOrFill`: `hit`, `stale`, `fill` or `busy`.
        #[metric(Section::Requests, "reads")]
        pub fill_answers: IntCounterVec =
            r.counters("fill_answers_total", "Replies to reads that may lead to a fill, counted at the leader", &["answer"])
                .with_zeros(["hit", "stale", "fill", "busy"]);
        /// [Fills](../guide/caching.md#load-slowly) of unchanged keys that came after their `token_ttl`. Other callers may have
        /// loaded the same value meanwhile.
        #[metric(Section::Requests, "operations")]
        pub late_fills: IntCounter = r.counter("late_fills_total", "Fills after the time of their token, counted at the leader");
        /// Pops that [their node did not confirm](../guide/job-queues.md#a-node-dies-during-a-pop), counted on the shard's leader:
        /// `delivered`, as a node knew; `put_back`, whose elements may be delivered twice; `key_deleted`; or `failed`, which may
        /// have lost elements.
        #[metric(Section::Requests, "requests")]
        pub unconfirmed_pops: IntCounterVec =
            r.counters("unconfirmed_pops_total", "Pops that their node did not confirm in time", &["result"])
                .with_zeros(["delivered", "put_back", "key_deleted", "failed"]);
        /// Runs of [scripts](scripts.md), counted on the shard's leader: `replied`, `error` (its writes stay),
        /// `refused` (a key of another shard, or a wait for quota or memory), or stopped by `time`, `memory`, `writes`,
        /// `write_size`, `work` (large values), `reply_size`, `value_size`, `killed` or `fault` (the interpreter failed).
        #[metric(Section::Requests, "runs")]
        pub scripts: IntCounterVec =
            r.counters("scripts_total", "Runs of scripts, counted at the leader", &["outcome"])
                .with_zeros(["replied", "error"]);
        /// Scripts and requests over shards that had no effect and run again, counted at the leader or coordinator. They wait
        /// for `next_entry`, `quota`, `script_memory`, `overlay_memory`, a `cold_value`, a `level`, a `function`, a
        /// `server_command`, the `coordinator` or a `transfer`. Others met a `known_id`, a `silent_shard` or a
        /// `broken_overlay`. The cause on another node is `unspecified`.
        #[metric(Section::Requests, "requests")]
        pub postponed: IntCounterVec =
            r.counters("requests_postponed_total", "Scripts and cross-shard requests that must run again", &["cause"])
                .with_zeros(["next_entry"]);
        /// Time that a script ran on the leader. The other writes of its shard wait meanwhile.
        #[metric(Section::Requests, "seconds")]
        pub script_seconds: Histogram = r.latency("script_duration_seconds", "Time that a script ran at the leader");
        /// Runs of scripts that used keys of several slots within one shard. They keep the slots from spreading.
        #[metric(Section::Requests, "scripts")]
        pub multi_slot_scripts: IntCounter = r.counter("multi_slot_scripts_total", "Scripts over several slots of one shard");
        /// Reads served by one quorum confirmation.
        #[metric(Section::Disk, "reads")]
        pub barrier_reads: Histogram = r.sizes("read_barrier_reads", "Reads served by one barrier");
        /// Forwarded reads that needed no quorum confirmation, because they carried their follower's vote.
        #[metric(Section::Disk, "reads")]
        pub carried_reads: IntCounter =
            r.counter("reads_confirmed_by_origin_total", "Forwarded reads that carried their confirmation");
        /// [Reads that asked for the lease](../operate/deploy.md#turn-lease-reads-on), counted on the shard's leader: `served` by it, or
        /// `fallback` if a quorum had to confirm them.
        #[metric(Section::Requests, "reads")]
        pub lease_reads: IntCounterVec =
            r.counters("lease_reads_total", "Reads that asked for the lease, counted at the leader", &["result"])
                .with_zeros(["served", "fallback"]);
        /// Reads recorded in the log, so that all replicas evict the same keys.
        #[metric(Section::Disk, "touches")]
        pub touches: IntCounter = r.counter("touches_total", "Touches attached to batches");
        /// Size of the reads recorded in the log.
        #[metric(Section::Disk, "bytes")]
        pub touch_bytes: IntCounter = r.counter("touch_bytes_total", "Bytes of touches in batches");
        /// Bytes proposed as log entries.
        #[metric(Section::Disk, "bytes")]
        pub batch_bytes: IntCounter = r.counter("batch_bytes_total", "Bytes of batches proposed");
        /// Replicas that were stopped because their data differed from the leader's.
        #[metric(Section::Faults, "replicas")]
        pub digest_mismatches: IntCounter =
            r.counter("digest_mismatches_total", "Replicas that differed from their leader");
        shards: GroupMetrics = GroupMetrics::register(r, "shard", &["shard"], Section::Shards);
        controller: GroupMetrics = GroupMetrics::register(r, "controller", &[], Section::Cluster);
    }
}

impl MetricSet for RaftMetrics {
    const REGISTER: fn(&mut Registrar) -> Self = Self::register;
}

metric_set! {
    /// A Raft group as its replica on this node sees it. `of` is the prefix of the names.
    pub struct GroupMetrics(r, of: &str, labels: &[&str], section: Section) {
        /// This node leads the Raft group.
        #[metric(section, "0 or 1")]
        pub leader: IntGaugeVec = r.gauges(&format!("{of}_leader"), "1 if this node leads", labels);
        /// A majority of the replicas replied recently.
        #[metric(section, "0 or 1")]
        pub has_quorum: IntGaugeVec =
            r.gauges(&format!("{of}_has_quorum"), "1 if a majority of the replicas responded recently", labels);
        /// Time since a majority replied. Up to three heartbeats (0.45 s) is normal.
        #[metric(section, "seconds")]
        pub quorum_age: GaugeVec =
            r.float_gauges(&format!("{of}_quorum_age_seconds"), "Seconds since a majority of the replicas last responded", labels);
        /// Leader changes seen by this replica.
        #[metric(section, "leaders")]
        pub leader_changes: IntCounterVec =
            r.counters(&format!("{of}_leader_changes_total"), "Leaders seen by the replica of this node", labels);
        /// Elections that this replica began before its timeout, because the leader's node refused connections.
        #[metric(section, "elections")]
        pub early_elections: IntCounterVec =
            r.counters(&format!("{of}_early_elections_total"), "Elections begun because the leader refused connections", labels);
        /// Raft term.
        #[metric(section, "terms")]
        pub term: IntGaugeVec = r.gauges(&format!("{of}_term"), "Raft term", labels);
        /// Index of the last applied log entry.
        #[metric(section, "entries")]
        pub applied: IntGaugeVec = r.gauges(&format!("{of}_applied_index"), "Last applied log index", labels);
        /// Log entries not yet applied.
        #[metric(section, "entries")]
        pub lag: IntGaugeVec = r.gauges(&format!("{of}_apply_lag"), "Log entries not yet applied", labels);
        /// Size of the log in memory and, for a shard, in the tier.
        #[metric(section, "bytes")]
        pub log_bytes: IntGaugeVec = r.gauges(&format!("{of}_log_bytes"), "Bytes of log in memory or tier", labels);
    }
}

impl RaftMetrics {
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
            early_elections: _,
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
}

/// Registers the metrics of this crate and of all below.
pub fn register_all(metrics: &Metrics) {
    metrics.of::<StorageMetrics>();
    metrics.of::<RaftMetrics>();
}
