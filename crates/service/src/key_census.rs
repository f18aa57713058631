//! Counts the keys of the whole cluster, for `INFO`.
//!
//! Clients send `INFO` when they connect, so it must not need a quorum. The node asks each connected peer for the
//! counts that its replicas keep. For each shard, it takes the replica that has applied the most. If the leader
//! answers, that includes every acknowledged write. Callers that wait together share one round.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::ReplicaStatus;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::types::{GroupId, NodeId, ReplicaId, ShardId};
use serde::{Deserialize, Serialize};

use crate::metrics::{RaftMetrics, ServiceMetrics};

const PEER_TIMEOUT: Duration = Duration::from_millis(300);
/// A peer that has timed out is left out for this long, so that a hung node delays few callers.
const SKIPPED_FOR: Duration = Duration::from_secs(2);

/// Expired keys, expired hash fields, evicted keys, hits and misses.
pub type KeyEvents = [u64; 5];

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyCount {
    pub keys: u64,
    pub keys_with_ttl: u64,
    pub ttl_average_ms: u64,
}

impl KeyCount {
    fn add(&mut self, other: KeyCount) {
        let sum_ms = |of: KeyCount| u128::from(of.ttl_average_ms) * u128::from(of.keys_with_ttl);
        let all_ms = sum_ms(*self).saturating_add(sum_ms(other));
        self.keys = self.keys.saturating_add(other.keys);
        self.keys_with_ttl = self.keys_with_ttl.saturating_add(other.keys_with_ttl);
        self.ttl_average_ms = all_ms.checked_div(self.keys_with_ttl.into()).unwrap_or(0) as u64;
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyStatistics {
    /// The databases that have keys, by number.
    pub databases: BTreeMap<u8, KeyCount>,
    pub events: KeyEvents,
}

impl KeyStatistics {
    fn sum<'a>(replicas: impl Iterator<Item = &'a ReplicaKeys>, events: KeyEvents) -> Self {
        let mut databases = BTreeMap::<u8, KeyCount>::new();
        for replica in replicas {
            for (database, count) in &replica.databases {
                databases.entry(*database).or_default().add(*count);
            }
        }
        databases.retain(|_, count| count.keys > 0);
        KeyStatistics { databases, events }
    }

    /// The figures of the shards that this node leads. Their sum over all nodes has each key once.
    pub fn of_leaders(replicas: &[ReplicaStatus], metrics: &Metrics) -> Self {
        let led = replicas.iter().filter(|replica| replica.role == "leader");
        Self::sum(Vec::from_iter(led.map(ReplicaKeys::of)).iter(), events_of(metrics))
    }
}

fn events_of(metrics: &Metrics) -> KeyEvents {
    let (raft, service) = (metrics.of::<RaftMetrics>(), metrics.of::<ServiceMetrics>());
    [
        raft.leader_expirations.get(),
        raft.leader_field_expirations.get(),
        raft.leader_evictions.get(),
        service.hits.get(),
        service.misses.get(),
    ]
}

/// A node's answer.
#[derive(Debug, Serialize, Deserialize)]
pub struct KeyReport {
    replicas: Vec<ReplicaKeys>,
    key_events: KeyEvents,
}

impl KeyReport {
    /// The payload of a status frame that asks for the report.
    pub const REQUEST: &[u8] = b"keys";

    pub fn new(replicas: &[ReplicaStatus], metrics: &Metrics) -> Self {
        let replicas = replicas.iter().map(ReplicaKeys::of).collect();
        KeyReport { replicas, key_events: events_of(metrics) }
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct ReplicaKeys {
    shard: Option<ShardId>,
    replica: ReplicaId,
    applied_index: u64,
    databases: Vec<(u8, KeyCount)>,
}

impl ReplicaKeys {
    fn of(status: &ReplicaStatus) -> Self {
        let databases = status.databases.iter().map(|of| {
            let count = KeyCount {
                keys: of.keys,
                keys_with_ttl: of.keys_with_deadline,
                ttl_average_ms: of.ttl_average_ms,
            };
            (of.database.number(), count)
        });
        ReplicaKeys {
            shard: status.group.shard(),
            replica: status.replica,
            applied_index: status.applied_index,
            databases: databases.collect(),
        }
    }

    /// False for the controller, and for a replica that was removed or belongs to a lost generation (INV-7).
    fn is_placed(&self, table: &RoutingTable) -> bool {
        let group = self.shard.and_then(|shard| table.group(GroupId::of_shard(shard)));
        group.is_some_and(|group| group.find(self.replica).is_some())
    }
}

#[derive(Debug, Default)]
pub(crate) struct KeyCensus {
    /// tokio: held during a round.
    state: tokio::sync::Mutex<KnownKeys>,
}

#[derive(Debug, Default)]
struct KnownKeys {
    round_began: Option<Instant>,
    skipped_until: BTreeMap<NodeId, Instant>,
    /// A shard without a reachable replica keeps its last counts.
    shards: BTreeMap<ShardId, ReplicaKeys>,
    /// The last report of each node.
    reported: BTreeMap<NodeId, KeyEvents>,
    /// Invariant: only grows, also if a node restarts or leaves.
    events: KeyEvents,
}

impl KeyCensus {
    /// `nodes` are this node and the other members. `ask` ends by its deadline, with `None` if it has no answer.
    pub(crate) async fn count<F: Future<Output = Option<KeyReport>>>(
        &self,
        table: &RoutingTable,
        mut nodes: Vec<NodeId>,
        ask: impl Fn(NodeId, Instant) -> F,
    ) -> KeyStatistics {
        let arrived = now();
        let mut known = self.state.lock().await;
        if known.round_began.is_none_or(|began| began <= arrived) {
            let began = now();
            let deadline = began + PEER_TIMEOUT;
            known.reported.retain(|node, _| nodes.contains(node));
            known.skipped_until.retain(|_, until| began < *until);
            nodes.retain(|node| !known.skipped_until.contains_key(node));
            let calls = Vec::from_iter(nodes.iter().map(|node| ask(*node, deadline)));
            let answers = join_all(calls).await;
            let mut replicas = Vec::new();
            for (node, answer) in nodes.into_iter().zip(answers) {
                if let Some(report) = answer {
                    known.add_events(node, report.key_events);
                    replicas.extend(report.replicas);
                } else if now() >= deadline {
                    known.skipped_until.insert(node, now() + SKIPPED_FOR);
                }
            }
            known.update_shards(table, replicas);
            known.round_began = Some(began);
        }
        KeyStatistics::sum(known.shards.values(), known.events)
    }
}

impl KnownKeys {
    fn add_events(&mut self, node: NodeId, events: KeyEvents) {
        let before = self.reported.insert(node, events).unwrap_or_default();
        let has_restarted = events.iter().zip(&before).any(|(count, before)| count < before);
        for ((total, count), before) in self.events.iter_mut().zip(events).zip(before) {
            *total = total.saturating_add(if has_restarted { count } else { count - before });
        }
    }

    fn update_shards(&mut self, table: &RoutingTable, mut replicas: Vec<ReplicaKeys>) {
        self.shards.retain(|_, replica| replica.is_placed(table));
        replicas.retain(|replica| replica.is_placed(table));
        // The last replica of a shard stays.
        replicas.sort_by_key(|replica| replica.applied_index);
        self.shards.extend(replicas.into_iter().filter_map(|it| Some((it.shard?, it))));
    }
}

#[cfg(test)]
mod tests;
