//! What a node keeps for a `backup follow` that is paused.

use raftcache_storage::disk::{Disk as _, RealDisk};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::{Following, bases};
use crate::backup::connect;
use crate::turn;

/// Eight logs of 8 MiB, which may double before writes wait, and the 256 MiB for backups.
const LOGS_MIB_MAX: u64 = 8 * 16 + 256;
/// A replica counts its bytes each second, and the write-ahead log frees whole files.
const SLACK_MIB: u64 = 256;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_logs_of_a_node_share_one_limit_for_a_paused_command() {
    let _turn = turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, shards: 8, ..Shape::new("wal") }).await;
    let (client, following) = (connect(&cluster).await, Following::start(&cluster, &[]).await);
    following.process.signal("STOP");
    // It does not compress.
    let value = Vec::from_iter(std::iter::repeat_with(rand::random::<u8>).take(1 << 19));
    let mut peak_mib = 0;
    for _ in 0..32 {
        for key in 0..64 {
            client.set(format!("key {key}"), value.clone()).await.unwrap();
        }
        // The node's own metric is measured too rarely to show a peak.
        let used = RealDisk.used_bytes(&cluster.data_dir(0).join("wal")).unwrap();
        peak_mib = peak_mib.max(used >> 20);
    }
    println!("the logs had up to {peak_mib} MiB");
    assert!((200..LOGS_MIB_MAX + SLACK_MIB).contains(&peak_mib), "{peak_mib} MiB");
    following.process.signal("CONT");
    until("a new base follows", FORMS, async || (bases(&following.dir).len() == 2).then_some(()))
        .await;
    assert!(following.process.err().contains("have a gap"), "{}", following.process.err());
}
