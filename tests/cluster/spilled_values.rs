//! Compressed values in the disk tier of real nodes: restarts, a new disk, moves, backups and flipped bits.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;

use futures_util::{StreamExt as _, stream};
use raftcache_client::Value;
use raftcache_jepsen::spilling::{SpillCounts, large_value, settings};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::{connect, verify};
use crate::collection_transfers::call;
use crate::half_a_turn;
use crate::orders::raftcache;

const KEYS: i64 = 2_000;
/// Small enough for a restart to need a snapshot.
const SMALL_LOG: &[&str] = &["--set=raft.snapshot_log_size=1MiB"];

async fn start(nodes: usize, durability: &'static str) -> ProcessCluster {
    let shape = Shape { nodes, shards: 1, flags: SMALL_LOG, ..Shape::new(durability) };
    let mut cluster = ProcessCluster::prepare(shape);
    for at in 0..nodes {
        let mut config = File::options().append(true).open(cluster.config(at)).unwrap();
        config.write_all(settings(at, &cluster.data_dir(at)).as_bytes()).unwrap();
        cluster.launch(at);
    }
    cluster.all_ready().await;
    cluster
}

async fn every_key(visit: impl AsyncFn(String, String)) {
    let visit = |number| visit(format!("key-{number}"), large_value(number));
    stream::iter(0..KEYS).for_each_concurrent(32, visit).await;
}

async fn fill(cluster: &ProcessCluster) {
    let client = connect(cluster).await;
    every_key(async |key, value| _ = client.set(key, value).await.unwrap()).await;
    check_values(cluster).await;
}

async fn counts(cluster: &ProcessCluster, nodes: &[usize]) -> SpillCounts {
    let mut counts = SpillCounts::default();
    for at in nodes {
        counts.observe(&cluster.page(*at, "/metrics").await.1);
    }
    counts
}

/// Every node holds the values compressed and on disk, and they are read back right.
async fn check_values(cluster: &ProcessCluster) {
    cluster.converged().await;
    for at in cluster.up() {
        until("the values are compressed and spilled", FORMS, async || {
            let (counts, keys) = (counts(cluster, &[at]).await, KEYS as u64);
            (counts.saved_bytes > keys * 1_500 && counts.demotions > keys * 9 / 10).then_some(())
        })
        .await;
    }
    let client = connect(cluster).await;
    every_key(async |key, value| {
        let found = client.get(&key).await.unwrap();
        assert_eq!(found.map(|found| found.value), Some(Value::from(value)), "{key}");
    })
    .await;
    counts(cluster, &cluster.up()).await.check().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_survive_a_kill_of_all_nodes_and_a_new_disk() {
    let _turn = half_a_turn().await;
    let mut cluster = start(3, "wal").await;
    fill(&cluster).await;
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    check_values(&cluster).await;

    cluster.kill(0);
    std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
    cluster.launch(0);
    cluster.all_ready().await;
    check_values(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_stay_compressed_in_a_move_and_a_backup() {
    let _turn = half_a_turn().await;
    let source = start(1, "memory").await;
    fill(&source).await;
    raftcache(&source, 0, &["shard", "add", "1"]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    raftcache(&source, 0, &["backup", "create", path]);
    assert!(verify(dir.path()).status.success());
    check_values(&source).await;

    let target = start(1, "memory").await;
    let restored = raftcache(&target, 0, &["backup", "restore", path]);
    assert_eq!(restored, format!("restored {KEYS} keys\n"));
    check_values(&target).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_flipped_bits_is_rebuilt() {
    let _turn = half_a_turn().await;
    let mut cluster = start(3, "wal").await;
    fill(&cluster).await;
    for entry in std::fs::read_dir(cluster.data_dir(0).join("tier")).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "vlog") {
            let mut bytes = std::fs::read(&path).unwrap();
            bytes.iter_mut().step_by(499).for_each(|byte| *byte ^= 4);
            File::options().write(true).open(path).unwrap().write_all_at(&bytes, 0).unwrap();
        }
    }
    // Every replica reads the value for this write.
    let client = connect(&cluster).await;
    call(&client, "APPEND key-0 !").await;
    until("the damage is found", FORMS, async || {
        (counts(&cluster, &[0]).await.read_errors > 0).then_some(())
    })
    .await;
    let appended = client.get("key-0").await.unwrap().unwrap();
    assert_eq!(appended.value.as_bytes(), format!("{}!", large_value(0)).as_bytes());
    client.set("key-0", large_value(0)).await.unwrap();
    check_values(&cluster).await;
    cluster.all_ready().await;
    cluster.converged().await;
    let said = cluster.process(0).err();
    assert!(said.contains("the disk tier failed; the replica stops"), "{said}");
    assert!(!said.contains("everything durable on this node stops"), "{said}");
}
