//! A log in memory shrinks once every member has applied it, and no sooner.

use std::time::Duration;

use raftcache_base::transport::FrameKind;
use raftcache_core::types::{Expiry, NodeId};
use raftcache_raft::metrics::RaftMetrics;
use raftcache_raft::settings::RaftSettings;
use raftcache_raft::testing::kit::{Cluster, Options};
use raftcache_raft::testing::workload::{set, within};

const MIB: u64 = 1 << 20;

/// Each replica's bytes of log, after time for several trims.
async fn settled_logs(cluster: &Cluster) -> Vec<u64> {
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.groups.values().map(|group| group.replica().progress().log_bytes).collect()
}

async fn write_mib(cluster: &Cluster, without: &[NodeId], count: u64) -> Vec<u64> {
    let (_, leader) = cluster.leader(without).await;
    for _ in 0..32 * count {
        leader.write(vec![set("key", vec![7; 32 << 10], Expiry::Never)], within(5)).await.unwrap();
    }
    settled_logs(cluster).await
}

#[tokio::test(start_paused = true)]
async fn logs_are_trimmed_and_a_failover_with_a_lagging_follower_needs_no_snapshot() {
    let cluster = Cluster::with(Options::bare(7, 8 * MIB)).await;
    let assert_trimmed =
        |logs: Vec<u64>| assert!(logs.iter().all(|log| *log <= MIB / 4), "{logs:?}");
    assert_trimmed(write_mib(&cluster, &[], 1).await);
    for _ in 0..3 {
        let (old, _) = cluster.leader(&[]).await;
        let others = cluster.others(old);
        // It still reports its applied index.
        let lagging = others[0];
        cluster
            .network
            .set_filter(Box::new(move |_, to, kind| to != lagging || kind != FrameKind::Append));
        write_mib(&cluster, &[], 1).await;
        cluster.network.heal();
        cluster.network.partition(&[&[old], &others]);
        write_mib(&cluster, &[old], 1).await;
        cluster.network.heal();
        cluster.wait_same_index().await;
        assert_trimmed(settled_logs(&cluster).await);
    }
    assert_eq!(cluster.metrics.of::<RaftMetrics>().snapshots_installed.get(), 0);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn the_budget_bounds_the_log_if_members_report_no_applied_index() {
    let settings = RaftSettings { snapshot_log_size: MIB, ..RaftSettings::default() };
    let cluster = Cluster::with(Options { settings, ..Options::bare(7, 8 * MIB) }).await;
    cluster.network.set_filter(Box::new(|_, _, kind| kind != FrameKind::Applied));
    for _ in 0..2 {
        let logs = write_mib(&cluster, &[], 2).await;
        assert!(logs.iter().all(|log| (MIB / 2..=MIB).contains(log)), "{logs:?}");
    }
    cluster.shutdown().await;
}
