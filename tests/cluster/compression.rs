//! Compressed values in the protocols, in watches, and in a backup.

use std::process::Command;

use raftcache_client::{CallReply, WatchOptions};
use raftcache_test_support::harness::{ProcessCluster, Shape};

use crate::backup::connect;
use crate::collection_transfers::call;
use crate::half_a_turn;
use crate::orders::raftcache;
use crate::watches::expect;

const KEYS: [&str; 6] = ["set", "first", "second", "script0", "script1", "script2"];

/// Every node returns the value, and reports that it is stored compressed.
async fn check(cluster: &ProcessCluster, value: &str) {
    let client = connect(cluster).await;
    for key in KEYS {
        let usage = call(&client, &format!("MEMORY USAGE {key}")).await;
        assert!(matches!(usage, CallReply::Integer(1..400)), "{key}: {usage:?}");
        assert!(raftcache(cluster, 0, &["get", key]).contains(value), "{key}");
        for at in cluster.up() {
            assert!(cluster.page(at, &format!("/cache/{key}")).await.1.contains(value), "{key}");
        }
    }
    cluster.converged().await;
    let (_, page) = cluster.page(0, "/admin/cluster/status").await;
    let page: serde_json::Value = serde_json::from_str(&page).unwrap();
    for at in cluster.up() {
        let bytes = |name: &str| page["nodes"][at]["counters"][name].as_u64().unwrap();
        assert!(bytes("plain_bytes") > 10 * bytes("stored_bytes"), "{page}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_read_plain_and_stay_compressed_in_a_restore() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "cache.compression=zstd"];
    // The target has another number of shards.
    let source = ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("memory") }).await;
    let (client, value) = (connect(&source).await, "document".repeat(1_000));
    let mut watch = client.watch(WatchOptions::key("set").with_values()).await.unwrap();
    call(&client, &format!("SET set {value}")).await;
    expect(&mut watch, &format!("set set {value}")).await;
    call(&client, &format!("MSET first {value} second {value}")).await;
    for (at, key) in KEYS[3..].iter().enumerate() {
        let script = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])";
        let mut eval = Command::new(raftcache_test_support::binary());
        eval.args(["call", "--addr", &source.members[at].grpc, "EVAL", script, "1", key, &value]);
        let output = eval.env_clear().output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(&value), "{output:?}");
    }
    check(&source, &value).await;

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    raftcache(&source, 0, &["backup", "create", path]);
    drop(source);
    let target = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    assert_eq!(raftcache(&target, 0, &["backup", "restore", path]), "restored 6 keys\n");
    check(&target, &value).await;
}
