//! A group of three with a disk tier, under virtual time.

use std::time::Duration;

use raftcache_core::types::NodeId;
use raftcache_storage::sim_files::ScratchFaults;

use super::kit::{Cluster, Options, put};
use crate::shard_group::ShardGroup;

pub const VALUE_BYTES: usize = 4_096;
pub const BUDGET: u64 = 16 * VALUE_BYTES as u64;
pub const KEYS: usize = 100;
pub const LATENCY: Duration = Duration::from_millis(500);

pub fn value_of(key: &str) -> String {
    format!("{key:.<VALUE_BYTES$}")
}

/// The keys `a` and 0 to 79 are cold, and the key 99 is in memory.
pub async fn filled(wal: bool) -> (Cluster, NodeId, ShardGroup) {
    let (bytes_max, tier_memory) = (64 << 20, Some(BUDGET));
    let options = Options { wal, bytes_max, tier_memory, spills_log: false, ..Options::default() };
    let cluster = Cluster::with(options).await;
    let (node, leader) = cluster.leader(&[]).await;
    for key in ["a".to_owned()].into_iter().chain((0..KEYS).map(|n| n.to_string())) {
        put(&leader, &key, &value_of(&key)).await.unwrap();
    }
    settle(&cluster).await;
    (cluster, node, leader)
}

pub async fn settle(cluster: &Cluster) {
    cluster.wait_equal().await;
    cluster.until("spilled", |all| all.residencies.values().all(|it| it.bytes() <= BUDGET)).await;
    assert!(cluster.residencies.values().all(|it| it.usage().backstop_loads() == 0));
}

pub fn slow_down(cluster: &Cluster, node: NodeId) {
    let faults = ScratchFaults { latency: LATENCY, ..ScratchFaults::default() };
    cluster.nodes[&node].files.set_scratch_faults(faults);
}
