//! Gauges derived from the routing table. Every node reports all shards, so an alert can name a shard whose replicas
//! are all down.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::{IntGauge, IntGaugeVec};
use raftcache_base::metric_set;
use raftcache_base::metrics::Section;
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::NodeId;

/// Not `node` and `zone`, which scrape configurations for Kubernetes often set.
const IDENTITY: &[&str] = &["node_id", "node_zone", "durability"];
const NODE_STATES: [&str; 4] = ["member", "draining", "maintenance", "silent"];

metric_set! {
    pub struct TableMetrics(r) {
        /// This node's id, zone and durability.
        #[metric(Section::Cluster, "1")]
        node_info: IntGaugeVec = r.gauges("node_info", "1; the labels describe this node", IDENTITY);
        /// Registered nodes: `member`, `draining`, `maintenance` or `silent`.
        #[metric(Section::Cluster, "nodes")]
        nodes: IntGaugeVec = r.gauges("cluster_nodes", "Registered nodes", &["state"]);
        /// Slots that still have to migrate.
        #[metric(Section::Cluster, "slots")]
        slots_to_move: IntGauge = r.gauge("cluster_slots_to_move", "Slots that still have to migrate");
        /// Shards that have lost their majority, and serve no client until they are [recovered](../operate/runbook.md#recover-a-shard).
        #[metric(Section::Cluster, "shards")]
        closed_shards: IntGauge = r.gauge("cluster_closed_shards", "Shards that wait for their recovery");
        /// The slots are [gathered in one shard](../operate/nodes.md#let-shards-split-automatically), or on their way there.
        #[metric(Section::Cluster, "0 or 1")]
        slots_gathered: IntGauge = r.gauge("cluster_slots_gathered", "1 if the slots are gathered in one shard");
        /// Shards, and the controller, that have yet to reach the count of `raftcache replicas set`.
        #[metric(Section::Cluster, "groups")]
        groups_to_resize: IntGauge =
            r.gauge("cluster_groups_to_resize", "Groups that have yet to reach the replica count");
        /// 1 for the cluster's [eviction policy](../guide/eviction.md).
        #[metric(Section::Cluster, "-")]
        eviction: IntGaugeVec = r.gauges("cluster_eviction_info", "1 for the eviction policy", &["policy"]);
        /// The cache's limit in entries; 0 for none.
        #[metric(Section::Cluster, "entries")]
        entries_max: IntGauge = r.gauge("cluster_max_entries", "The limit in entries; 0 for none");
        /// Each shard's limit of bytes that cannot spill; 0 for none.
        #[metric(Section::Cluster, "bytes")]
        shard_memory: IntGauge =
            r.gauge("cluster_shard_memory_max_bytes", "Limit of a shard's unspillable bytes; 0 for none");
        /// Time since the newest complete [backup](../operate/backup.md) began. Absent until there is one.
        #[metric(Section::Cluster, "seconds")]
        backup_age: IntGaugeVec = r.gauges("backup_age_seconds", "Age of the newest complete backup", &[]);
        /// Time since the newest instant that [`backup follow`](../operate/point-in-time.md) has stored. Absent until it
        /// reports to this node, and after 27 hours.
        #[metric(Section::Cluster, "seconds")]
        backup_lag: IntGaugeVec = r.gauges("backup_lag_seconds", "Age of the newest time that can be restored", &[]);
        /// Slots that the shard owns. On every node.
        #[metric(Section::Shards, "slots")]
        slots: IntGaugeVec = r.gauges("shard_slots", "Slots that the shard owns", &["shard"]);
        /// `cluster.replicas`, or the count of `raftcache replicas set`. On every node.
        #[metric(Section::Shards, "replicas")]
        replicas_wanted: IntGaugeVec = r.gauges("shard_replicas_wanted", "Configured replicas", &["shard"]);
        /// A replica is being moved or replaced. On every node.
        #[metric(Section::Shards, "0 or 1")]
        replica_moving: IntGaugeVec = r.gauges("shard_replica_moving", "1 while a replica moves", &["shard"]);
    }
}

impl TableMetrics {
    pub fn set_backup_lag(&self, lag: Option<Duration>) {
        self.backup_lag.reset();
        if let Some(lag) = lag {
            self.backup_lag.with_label_values::<&str>(&[]).set(lag.as_secs().cast_signed());
        }
    }

    /// Sets all gauges, and drops those of removed shards.
    pub fn refresh(&self, table: &RoutingTable, node: NodeId, durability: &str) {
        for gauges in [&self.node_info, &self.slots, &self.replicas_wanted, &self.replica_moving] {
            gauges.reset();
        }
        let zone = table.nodes.get(&node).map_or("", |info| &info.zone);
        self.node_info.with_label_values(&[node.0.to_string().as_str(), zone, durability]).set(1);
        for state in NODE_STATES {
            let nodes = table.nodes.keys().map(|id| i64::from(node_state(table, *id) == state));
            self.nodes.with_label_values(&[state]).set(nodes.sum());
        }
        self.slots_to_move.set(i64::try_from(table.slots_to_move()).unwrap_or(i64::MAX));
        self.closed_shards
            .set(table.shards.keys().map(|it| i64::from(table.awaits_recovery(*it))).sum());
        self.slots_gathered.set(table.layout.home.is_some().into());
        self.groups_to_resize
            .set(i64::try_from(table.groups_to_resize().count()).unwrap_or(i64::MAX));
        self.eviction.reset();
        self.eviction.with_label_values(&[table.eviction.policy.name()]).set(1);
        self.entries_max.set(i64::try_from(table.eviction.entries_max).unwrap_or(i64::MAX));
        self.shard_memory.set(i64::try_from(table.eviction.shard_memory).unwrap_or(i64::MAX));
        self.backup_age.reset();
        if let Some(begun_ms) = table.backups.last_unix_ms {
            let age_s = SystemClock.wall_ms().saturating_sub(begun_ms) / 1000;
            self.backup_age.with_label_values::<&str>(&[]).set(age_s.cast_signed());
        }
        let mut slots = BTreeMap::new();
        for owner in &table.slots {
            *slots.entry(owner).or_insert(0) += 1;
        }
        for (shard, placement) in &table.shards {
            let label = [shard.0.to_string()];
            self.slots.with_label_values(&label).set(slots.get(shard).copied().unwrap_or(0));
            self.replicas_wanted.with_label_values(&label).set(table.formed.replicas.into());
            self.replica_moving.with_label_values(&label).set(placement.replacing.is_some().into());
        }
    }
}

fn node_state(table: &RoutingTable, node: NodeId) -> &'static str {
    let states = [
        (&table.draining, "draining"),
        (&table.maintenance, "maintenance"),
        (&table.silent, "silent"),
    ];
    states.iter().find(|(nodes, _)| nodes.contains(&node)).map_or("member", |(_, state)| state)
}
