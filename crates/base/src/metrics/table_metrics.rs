//! Gauges derived from the routing table. Every node reports all shards, so an alert can name a shard whose replicas
//! are all down.

use std::collections::BTreeMap;

use prometheus::{IntGauge, IntGaugeVec};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::NodeId;

use super::Registrar;

const NODE_STATES: [&str; 4] = ["member", "draining", "maintenance", "silent"];

#[derive(Clone, Debug)]
pub struct TableMetrics {
    node_info: IntGaugeVec,
    nodes: IntGaugeVec,
    slots_to_move: IntGauge,
    eviction: IntGaugeVec,
    entries_max: IntGauge,
    shard_memory: IntGauge,
    slots: IntGaugeVec,
    replicas_wanted: IntGaugeVec,
    replica_moving: IntGaugeVec,
}

impl TableMetrics {
    pub(super) fn new(r: &mut Registrar) -> Self {
        let shard = &["shard"];
        // Not `node` and `zone`, which scrape configurations for Kubernetes often set.
        let identity = &["node_id", "node_zone", "durability"];
        TableMetrics {
            node_info: r.gauges("node_info", "1; the labels describe this node", identity),
            nodes: r.gauges("cluster_nodes", "Registered nodes", &["state"]),
            slots_to_move: r.gauge("cluster_slots_to_move", "Slots that still have to migrate"),
            eviction: r.gauges("cluster_eviction_info", "1 for the eviction policy", &["policy"]),
            entries_max: r.gauge("cluster_max_entries", "The limit in entries; 0 for none"),
            shard_memory: r.gauge(
                "cluster_shard_memory_max_bytes",
                "Limit of a shard's unspillable bytes; 0 for none",
            ),
            slots: r.gauges("shard_slots", "Slots that the shard owns", shard),
            replicas_wanted: r.gauges("shard_replicas_wanted", "Configured replicas", shard),
            replica_moving: r.gauges("shard_replica_moving", "1 while a replica moves", shard),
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
        self.eviction.reset();
        self.eviction.with_label_values(&[table.eviction.policy.name()]).set(1);
        self.entries_max.set(i64::try_from(table.eviction.entries_max).unwrap_or(i64::MAX));
        self.shard_memory.set(i64::try_from(table.eviction.shard_memory).unwrap_or(i64::MAX));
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
