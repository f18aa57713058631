//! A data directory is replaced by an older copy of itself.

use std::path::Path;
use std::time::Duration;

use raftcache_core::types::limits::SHARDS_DEFAULT;
use raftcache_test_support::client::{client, get, set, value, within};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;

const KEYS: usize = 64;
/// The node whose directory is replaced; the others serve.
const RESTORED: usize = 1;
const CALL: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(60);
const WHY: &str = "its log is shorter than what it acknowledged";

/// Writes all keys through a node; each must be acknowledged within `TIMEOUT`.
async fn write_all(cluster: &ProcessCluster, at: usize, text: &str) {
    let mut client = client(&cluster.members[at].grpc);
    for n in 0..KEYS {
        until(&format!("key-{n} is written through node {}", at + 1), TIMEOUT, async || {
            let key = format!("key-{n}");
            client.set(within(set(&key, text.to_owned()), CALL)).await.ok().map(drop)
        })
        .await;
    }
}

/// Every key is read through each of these nodes at the first attempt.
async fn all_served(cluster: &ProcessCluster, nodes: &[usize], text: &str) {
    for at in nodes {
        let mut client = client(&cluster.members[*at].grpc);
        for n in 0..KEYS {
            let read = client.get(within(get(&format!("key-{n}")), CALL)).await;
            let read = read.unwrap_or_else(|error| panic!("key-{n} at node {}: {error}", at + 1));
            assert_eq!(value(read.into_inner()).as_deref(), Some(text.as_bytes()), "key-{n}");
        }
    }
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &to);
        } else {
            std::fs::copy(entry.path(), to).unwrap();
        }
    }
}

/// Waits until the node has other replicas in the place of those that it lost, one of the controller among them.
async fn healed(cluster: &mut ProcessCluster) {
    cluster.ready(RESTORED).await;
    until("a replica of every group, and no warning", FORMS, async || {
        let status = cluster.status(RESTORED).await.status;
        (status.replicas.len() == usize::from(SHARDS_DEFAULT) + 1 && status.warnings.is_empty())
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_copy_of_a_data_directory_is_found_out_and_the_others_serve() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    write_all(&cluster, 0, "first").await;
    cluster.stop(RESTORED).await;
    let (data, old) = (cluster.data_dir(RESTORED), cluster.dir.path().join("copy"));
    copy(&data, &old);
    write_all(&cluster, 0, "second").await;
    cluster.launch(RESTORED);
    cluster.ready(RESTORED).await;
    write_all(&cluster, 0, "third").await;
    cluster.converged().await;

    cluster.stop(RESTORED).await;
    std::fs::rename(&data, cluster.dir.path().join("newer")).unwrap();
    copy(&old, &data);
    cluster.launch(RESTORED);
    healed(&mut cluster).await;
    // The node is ready before it has set the old replicas aside.
    until("old logs are set aside", FORMS, async || {
        let said = cluster.process(RESTORED).err();
        (said.contains(WHY) && said.contains("set aside: the replica is served here no more"))
            .then_some(())
    })
    .await;
    for at in [0, 2] {
        assert_eq!(cluster.page(at, "/ready").await.0, 200, "node {} is ready", at + 1);
    }
    all_served(&cluster, &[0, RESTORED, 2], "third").await;
    write_all(&cluster, 2, "fourth").await;
    all_served(&cluster, &[0, RESTORED, 2], "fourth").await;

    // The new replicas are as good as any after another restart, and the old one stays out.
    cluster.kill(RESTORED);
    cluster.launch(RESTORED);
    healed(&mut cluster).await;
    write_all(&cluster, 0, "fifth").await;
    all_served(&cluster, &[0, RESTORED, 2], "fifth").await;
}
