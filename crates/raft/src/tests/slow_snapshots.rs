//! Compaction while snapshots take seconds. openraft drops the trigger of a snapshot while it builds one, and reports
//! nothing when a build ends at the index of the last.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Expiry, NodeId};
use tokio::time::sleep;

use crate::metrics::RaftMetrics;
use crate::settings::RaftSettings;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, NODES, Options, put, set, soon};

const BUDGET_BYTES: usize = 1 << 20;
const WALK: Duration = Duration::from_secs(3);
/// Enough for several snapshots, and half of the compactor's time-out.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

async fn start() -> (Cluster, NodeId, ShardGroup) {
    let settings =
        RaftSettings { snapshot_log_size: BUDGET_BYTES as u64, ..RaftSettings::default() };
    let flush_delay = Duration::from_millis(20);
    let options =
        Options { settings, wal: true, bytes_max: 64 << 20, flush_delay, ..Options::default() };
    let cluster = Cluster::with(options).await;
    let (node, leader) = cluster.leader(&[]).await;
    cluster.groups.values().for_each(|group| group.replica().slow_down_snapshots(WALK));
    (cluster, node, leader)
}

async fn write(leader: &ShardGroup, bytes: usize) {
    let write = set("key", &"v".repeat(bytes), Expiry::Never);
    leader.write(vec![write], now() + WRITE_TIMEOUT).await.unwrap();
}

/// Leaves the leader with a snapshot of all that is committed, and more than a budget of entries that are not.
async fn fill_without_commit(cluster: &Cluster, node: NodeId, leader: &ShardGroup) {
    cluster.wait_equal().await;
    cluster.isolate(node);
    put(leader, "key", &"v".repeat(2 * BUDGET_BYTES)).await.unwrap_err();
    let progress = || leader.replica().progress();
    cluster.until("a snapshot", |_| progress().snapshot_index == progress().applied_index).await;
    assert!(progress().log_bytes > BUDGET_BYTES as u64, "{:?}", progress());
}

/// The parts in flight alone exceed the budget, before any of them is applied.
#[tokio::test(start_paused = true)]
async fn a_large_write_that_follows_a_snapshot_does_not_stall() {
    let (cluster, _, leader) = start().await;
    leader.replica().snapshot_now(soon()).await.unwrap();
    write(&leader, 5_000_000).await;
    cluster.wait_equal().await;
}

/// A backup of an idle shard builds a snapshot at the index of the last.
#[tokio::test(start_paused = true)]
async fn writes_go_on_after_another_caller_has_rebuilt_the_snapshot() {
    let (_cluster, _, leader) = start().await;
    for _ in 0..2 {
        leader.replica().snapshot_now(soon()).await.unwrap();
    }
    for _ in 0..24 {
        write(&leader, BUDGET_BYTES / 8).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_go_on_after_all_nodes_restart_with_uncommitted_entries() {
    let (mut cluster, node, leader) = start().await;
    let follower = cluster.others(node)[0];
    // Without it, the followers elect no other leader.
    cluster.crash(cluster.others(node)[1]).await;
    fill_without_commit(&cluster, node, &leader).await;
    for node in NODES {
        cluster.crash(node).await;
    }
    cluster.network.heal();
    // The longer log wins the election.
    for node in [node, follower] {
        cluster.start_node(node, true).await.unwrap();
        cluster.groups[&node].replica().slow_down_snapshots(WALK);
    }
    let (_, leader) = cluster.leader(&[]).await;
    for _ in 0..24 {
        write(&leader, BUDGET_BYTES / 8).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_snapshot_is_rebuilt_while_nothing_is_applied() {
    let (cluster, node, leader) = start().await;
    fill_without_commit(&cluster, node, &leader).await;
    let steps = || cluster.metrics.of::<RaftMetrics>().snapshot_step_seconds.get_sample_count();
    let before = steps();
    sleep(4 * WALK).await;
    assert_eq!(steps(), before);
}
