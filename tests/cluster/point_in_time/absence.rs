//! What a node keeps for a `backup follow` that is paused.

use std::path::Path;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::{Following, bases};
use crate::backup::connect;
use crate::turn;

/// Eight logs of 8 MiB, which may double before writes wait, and the 256 MiB for backups.
const LOGS_MIB_MAX: u64 = 8 * 16 + 256;
/// A replica counts its bytes each second, and the write-ahead log frees whole files.
const SLACK_MIB: u64 = 256;

/// The node's own metric is measured too rarely to show a peak. `du` skips the files that the node deletes meanwhile.
fn mib_in(directory: &Path) -> u64 {
    let output = Command::new("du").arg("-sk").arg(directory).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
}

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
        peak_mib = peak_mib.max(mib_in(&cluster.data_dir(0).join("wal")));
    }
    println!("the logs had up to {peak_mib} MiB");
    assert!((200..LOGS_MIB_MAX + SLACK_MIB).contains(&peak_mib), "{peak_mib} MiB");
    following.process.signal("CONT");
    until("a new base follows", FORMS, async || (bases(&following.dir).len() == 2).then_some(()))
        .await;
    assert!(following.process.err().contains("have a gap"), "{}", following.process.err());
}
