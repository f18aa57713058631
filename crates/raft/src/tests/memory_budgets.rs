//! Logs and snapshots stay within their share of memory on a node without a tier (INV-8).

use std::time::Duration;

use raftcache_base::transport::FrameKind;
use raftcache_core::types::{Consistency, NodeId, Reason};
use raftcache_storage::disk::Disk as _;
use raftcache_storage::sim_files::ScratchFaults;

use crate::shard_group::ShardGroup;
use crate::snapshot::send::{SnapshotFrame, decode_frame};
use crate::testing::kit::{Cluster, Options, Tapped, get, put, soon};

const SHARE_BYTES: u64 = 64 << 10;
const VALUE_BYTES: u64 = 8 << 10;
/// Longer than a leader waits for a silent follower.
const OUTAGE: Duration = Duration::from_secs(8);

/// Returns the leader's node, its group and a follower's node.
async fn start(wal: bool) -> (Cluster, NodeId, ShardGroup, NodeId) {
    let log_memory = Some(SHARE_BYTES);
    let options = Options { wal, bytes_max: 64 << 20, log_memory, ..Options::default() };
    let cluster = Cluster::with(options).await;
    let (node, leader) = cluster.leader(&[]).await;
    let follower = cluster.others(node)[0];
    (cluster, node, leader, follower)
}

async fn write_shares(leader: &ShardGroup, shares: u64) {
    for key in 0..shares * SHARE_BYTES / VALUE_BYTES {
        put(leader, &key.to_string(), &"v".repeat(VALUE_BYTES as usize)).await.unwrap();
    }
}

fn log_bytes(group: &ShardGroup) -> u64 {
    group.replica().progress().log_bytes
}

fn scratch_bytes(cluster: &Cluster, node: NodeId) -> u64 {
    cluster.nodes[&node].files.used_bytes("/scratch".as_ref()).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_durable_log_spills_and_serves_a_returning_follower() {
    let (mut cluster, node, leader, follower) = start(true).await;
    write_shares(&leader, 4).await;
    cluster.crash(follower).await;
    write_shares(&leader, 12).await;
    cluster.until("spilled", |all| scratch_bytes(all, node) >= 15 * SHARE_BYTES).await;
    cluster.start_node(follower, true).await.unwrap();
    cluster.wait_equal().await;
    assert_eq!(cluster.wires[&node].calls(follower, FrameKind::Snapshot).calls, 0);
}

#[tokio::test(start_paused = true)]
async fn writes_continue_while_the_scratch_log_hangs() {
    let (cluster, _, leader, _) = start(true).await;
    for node in cluster.nodes.values() {
        let latency = Duration::from_secs(3_600);
        node.files.set_scratch_faults(ScratchFaults { latency, ..ScratchFaults::default() });
    }
    write_shares(&leader, 2).await;
    tokio::time::sleep(OUTAGE).await;
    write_shares(&leader, 20).await;
    cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn a_log_in_memory_spills_for_a_follower_that_lags() {
    let (cluster, node, leader, follower) = start(false).await;
    write_shares(&leader, 4).await;
    cluster.wires[&node].tap(move |to, _, frame| {
        if to == follower && frame.len() as u64 > VALUE_BYTES { Tapped::Lose } else { Tapped::Pass }
    });
    write_shares(&leader, 8).await;
    tokio::time::sleep(OUTAGE).await;
    assert!(log_bytes(&leader) >= 8 * SHARE_BYTES);
    assert!(scratch_bytes(&cluster, node) >= 7 * SHARE_BYTES);
    cluster.wires[&node].untap();
    cluster.wait_equal().await;
    assert_eq!(cluster.wires[&node].calls(follower, FrameKind::Snapshot).calls, 0);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_is_down_costs_neither_log_nor_snapshots() {
    let (cluster, node, leader, follower) = start(false).await;
    cluster.isolate(follower);
    let mut frames = Vec::new();
    for _ in 0..4 {
        write_shares(&leader, 4).await;
        tokio::time::sleep(2 * OUTAGE).await;
        assert!(log_bytes(&leader) <= SHARE_BYTES, "{} bytes of log", log_bytes(&leader));
        frames.push(cluster.wires[&node].calls(follower, FrameKind::Snapshot).calls);
    }
    assert_eq!(frames[1], frames[3]);
    cluster.network.heal();
    cluster.wait_equal().await;
}

/// Isolates the follower, whose machine exceeds the share, until it needs a snapshot.
async fn leave_behind(cluster: &Cluster, leader: &ShardGroup, follower: NodeId) -> ShardGroup {
    write_shares(leader, 4).await;
    cluster.wait_equal().await;
    cluster.isolate(follower);
    write_shares(leader, 2).await;
    tokio::time::sleep(OUTAGE).await;
    leader.replica().snapshot_now(soon()).await.unwrap();
    leader.replica().purge_to_snapshot().await.unwrap();
    cluster.until("purged", |_| log_bytes(leader) < VALUE_BYTES).await;
    cluster.groups[&follower].clone()
}

#[tokio::test(start_paused = true)]
async fn the_old_machine_outlives_a_damaged_snapshot() {
    let (cluster, node, leader, follower) = start(true).await;
    let behind = leave_behind(&cluster, &leader, follower).await;
    cluster.wires[&node].tap(|_, kind, frame| match (kind, decode_frame(frame.clone())) {
        (FrameKind::Snapshot, Ok((_, _, SnapshotFrame::Chunk(_)))) => {
            let mut damaged = frame.to_vec();
            *damaged.last_mut().unwrap() ^= 1;
            Tapped::Replace(damaged.into())
        }
        _ => Tapped::Pass,
    });
    let frames = || cluster.wires[&node].calls(follower, FrameKind::Snapshot).calls;
    let (sent, bytes) = (frames(), behind.replica().live_bytes());
    cluster.network.heal();
    tokio::time::sleep(2 * OUTAGE).await;
    assert!(frames() > sent);
    assert_eq!(behind.replica().live_bytes(), bytes);
    cluster.wires[&node].untap();
    cluster.wait_equal().await;
}

#[tokio::test(start_paused = true)]
async fn the_old_machine_is_dropped_first_and_no_read_sees_that() {
    for (wal, crashes) in [(false, false), (true, false), (true, true)] {
        let (mut cluster, _, leader, follower) = start(wal).await;
        let behind = leave_behind(&cluster, &leader, follower).await;
        let digest = behind.replica().summary().digest;
        behind.replica().slow_long_entries(3_000);
        cluster.network.heal();
        cluster.until("the machine is dropped", |_| behind.replica().live_bytes() == 0).await;
        for consistency in [Consistency::Stale, Consistency::Bounded { staleness_ms_max: u64::MAX }]
        {
            let error = get(&behind, "0", consistency).await.unwrap_err();
            assert!(matches!(error.reason, Reason::TooStale { .. }), "{error}");
        }
        assert_eq!(behind.replica().summary().digest, digest, "it belongs to the applied index");
        put(&leader, "later", "v").await.unwrap();
        if crashes {
            cluster.crash(follower).await;
            cluster.start_node(follower, true).await.unwrap();
        }
        cluster.wait_equal().await;
        get(&cluster.groups[&follower], "0", Consistency::Stale).await.unwrap();
    }
}
