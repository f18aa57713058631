//! An idle node is small, also after it held much.

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::watch::memory;
use crate::half_a_turn;

/// Without the program's code, whose size depends on the profile.
const IDLE_BYTES_MAX: u64 = 24 << 20;

fn largest(cluster: &mut ProcessCluster) -> u64 {
    (0..3).map(|at| memory(cluster, at, "RssAnon")).max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_of_keys_and_logs_returns_to_the_system() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "runtime.worker_threads=1"];
    let mut cluster =
        ProcessCluster::start(Shape { shards: 6, flags, ..Shape::new("memory") }).await;
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let mut connection = client.get_connection().unwrap();
    let value = "v".repeat(64 << 10);
    for key in 0..600 {
        redis::cmd("SET").arg(key).arg(&value).exec(&mut connection).unwrap();
    }
    assert!(largest(&mut cluster) > IDLE_BYTES_MAX);
    redis::cmd("FLUSHALL").exec(&mut connection).unwrap();
    let small = async || Some(largest(&mut cluster)).filter(|bytes| *bytes <= IDLE_BYTES_MAX);
    until("every node is small again", FORMS, small).await;
}
