//! The stored directories of three nodes. Only Linux answers at their peer addresses, 127.83.LEVEL.ID.

use std::fs::File;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use super::{LOCKS, await_floor, check_directory, check_keys, redis, resend_increment, unpack};
use crate::half_a_turn;
use crate::orders::raftcache;

struct StoredCluster {
    cluster: ProcessCluster,
    level: u8,
    /// Keeps other tests of this machine from the addresses. Dropped after the nodes.
    _addresses: File,
}

impl StoredCluster {
    fn unpack(level: u8, name: &str) -> Self {
        let addresses = File::create(format!("/tmp/raftcache-peers-{level}.lock"))
            .or_else(|_| File::open(format!("/tmp/raftcache-peers-{level}.lock")))
            .unwrap();
        addresses.lock().unwrap();
        let flags = &["--set", "wal.engine=raft-engine"];
        let cluster = ProcessCluster::prepare(Shape { shards: 2, flags, ..Shape::new("wal") });
        unpack(level, name, cluster.dir.path());
        StoredCluster { cluster, level, _addresses: addresses }
    }

    /// Nodes dial the stored peer addresses, so they keep them.
    async fn start(&mut self, nodes: &[usize]) {
        let peers = [1, 2, 3].map(|id| format!("127.83.{}.{id}:9473", self.level));
        let cluster = &mut self.cluster;
        for &at in nodes {
            cluster.launch_with(at, &["--peer", &peers[at], "--seeds", &peers.join(",")]);
        }
        cluster.all_ready().await;
        until("the nodes have registered their other addresses", FORMS, async || {
            let page = cluster.page(0, "/status").await.1;
            nodes.iter().all(|at| page.contains(&cluster.members[*at].grpc)).then_some(())
        })
        .await;
    }
}

/// Each client had one increment in flight.
fn check_counters(cluster: &ProcessCluster) {
    let acknowledged = std::fs::read_to_string(cluster.dir.path().join("acknowledged")).unwrap();
    let acknowledged = Vec::from_iter(acknowledged.lines().map(|n| n.parse::<u64>().unwrap()));
    let stored: Vec<u64> = redis(cluster, &["MGET", "load1", "load2", "load3", "load4"]).unwrap();
    let is_whole = |n: usize| (acknowledged[n]..=acknowledged[n] + 1).contains(&stored[n]);
    assert!((0..4).all(is_whole), "{stored:?} after {acknowledged:?}");
}

/// Node 1 has a snapshot, node 2 has the whole log, and node 3 is far behind. The nodes in `late` start when the others serve.
async fn open_after_kill(level: u8, first: &[usize], late: &[usize]) {
    let _turn = half_a_turn().await;
    let mut stored = StoredCluster::unpack(level, "cluster");
    stored.start(first).await;
    check_counters(&stored.cluster);
    stored.start(late).await;
    await_floor(level, &stored.cluster).await;
    stored.cluster.converged().await;
    raftcache(&stored.cluster, 0, &["upgrade", "finish", "--yes"]);
    check_directory(level, &stored.cluster).await;
    stored.cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn unequal_nodes_of_level_1_become_equal() {
    open_after_kill(1, &[0, 1, 2], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn unequal_nodes_of_level_4_become_equal() {
    open_after_kill(4, &[0, 1, 2], &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn unequal_nodes_of_level_5_become_equal() {
    open_after_kill(5, &[0, 1], &[2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn unequal_nodes_of_level_6_become_equal() {
    open_after_kill(6, &[0, 1], &[2]).await;
}

/// The raise to the floor waits a minute for the third node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn two_of_three_old_directories_open_and_the_third_joins_later() {
    let _turn = half_a_turn().await;
    let mut stored = StoredCluster::unpack(4, "cluster");
    stored.start(&[0, 1]).await;
    check_counters(&stored.cluster);
    check_keys(4, &stored.cluster).await;
    stored.start(&[2]).await;
    await_floor(4, &stored.cluster).await;
    stored.cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn closed_shards_of_level_5_stay_closed_until_their_keys_are_back() {
    let _turn = half_a_turn().await;
    let mut stored = StoredCluster::unpack(5, "closed");
    stored.start(&[0, 1, 2]).await;
    let (cluster, queues) = (&stored.cluster, ["a", "b", "c", "d", "e", "f"]);
    for queue in queues {
        let refused = redis::<u8>(cluster, &["RPUSH", queue, "early"]).unwrap_err();
        assert_eq!(refused.code(), Some("CLUSTERDOWN"), "{refused}");
    }
    for shard in ["0", "1"] {
        raftcache(cluster, 0, &["shard", "recover", shard, "--from", "1"]);
    }
    for queue in queues {
        assert_eq!(redis::<Vec<String>>(cluster, &["LRANGE", queue, "0", "-1"]).unwrap(), ["old"]);
    }
}

/// Shard 0 was recovered before the nodes were killed, and shard 1 was not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn recovered_shards_of_level_6_apply_no_retry_twice() {
    let _turn = half_a_turn().await;
    let mut stored = StoredCluster::unpack(6, "closed");
    stored.start(&[0, 1, 2]).await;
    let (cluster, queues) = (&stored.cluster, ["a", "b", "c", "d", "e", "f"]);
    let jobs = |queue: &str| redis::<Vec<String>>(cluster, &["LRANGE", queue, "0", "-1"]);
    let refused = Vec::from_iter(queues.into_iter().filter_map(|queue| jobs(queue).err()));
    assert!((1..queues.len()).contains(&refused.len()), "{refused:?}");
    assert!(refused.iter().all(|error| error.code() == Some("CLUSTERDOWN")), "{refused:?}");

    raftcache(cluster, 0, &["shard", "recover", "1", "--from", "1"]);
    for queue in queues {
        assert_eq!(jobs(queue).unwrap(), ["old"]);
    }
    for n in 0..LOCKS {
        let reply = resend_increment(cluster, n);
        assert!(reply.contains("session_expired"), "{reply}");
        assert_eq!(redis::<u8>(cluster, &["GET", &format!("counter{n}")]).unwrap(), 1);
    }
}
