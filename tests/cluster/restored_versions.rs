//! Versions and fencing tokens grow from one restore to the next, in whichever cluster.

use raftcache_test_support::harness::{ProcessCluster, Shape};

use crate::backup::redis;
use crate::following::catch_up;
use crate::half_a_turn;
use crate::orders::raftcache;

async fn three_clusters() -> (ProcessCluster, ProcessCluster, ProcessCluster) {
    let start = || ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") });
    tokio::join!(start(), start(), start())
}

async fn token(cluster: &ProcessCluster, lock: usize) -> u64 {
    let reply = redis(cluster, &format!("LOCK.ACQUIRE lock{lock} me 60000")).await;
    let token = reply.split(' ').find_map(|word| word.strip_prefix(':')?.parse().ok());
    token.unwrap_or_else(|| panic!("{reply}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_restore_continues_above_the_earlier_ones_and_below_2_to_the_53() {
    let _turn = half_a_turn().await;
    let (old, second, third) = Box::pin(three_clusters()).await;
    let create = |number: usize| {
        let dir = old.dir.path().join(format!("backup{number}")).to_str().unwrap().to_owned();
        raftcache(&old, 0, &["backup", "create", &dir]);
        dir
    };
    let mut tokens = Vec::<u64>::new();
    let mut restore = async |cluster: &ProcessCluster, dir: &str| {
        raftcache(cluster, 0, &["backup", "restore", dir]);
        tokens.push(token(cluster, tokens.len()).await);
    };
    let first = create(0);
    for cluster in [&old, &second, &third, &old] {
        restore(cluster, &first).await;
    }
    for number in 1..=8 {
        restore(&old, &create(number)).await;
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    assert!(tokens.iter().all(|token| *token < 1 << 53), "{tokens:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_and_a_restore_continue_above_each_other() {
    let _turn = half_a_turn().await;
    let (source, follower, third) = Box::pin(three_clusters()).await;
    let dir = source.dir.path().join("backup").to_str().unwrap().to_owned();
    raftcache(&source, 0, &["backup", "create", &dir]);
    raftcache(&follower, 0, &["follow", "start", "--from", &source.members[0].grpc]);
    catch_up(&follower).await;
    let (restore, mut tokens) = (["backup", "restore", &dir], Vec::new());
    for (cluster, command) in [
        (&third, &restore[..]),
        (&follower, &["follow", "promote", "--yes"][..]),
        (&third, &restore[..]),
    ] {
        raftcache(cluster, 0, command);
        tokens.push(token(cluster, tokens.len()).await);
    }
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}
