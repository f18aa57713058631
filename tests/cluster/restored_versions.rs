//! Versions and fencing tokens grow from one restore to the next, in whichever cluster.

use raftcache_test_support::harness::{ProcessCluster, Shape};

use crate::backup::redis;
use crate::half_a_turn;
use crate::orders::raftcache;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_restore_continues_above_the_earlier_ones_and_below_2_to_the_53() {
    let _turn = half_a_turn().await;
    let start = || ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") });
    let (old, second, third) = Box::pin(async { tokio::join!(start(), start(), start()) }).await;
    let create = |number: usize| {
        let dir = old.dir.path().join(format!("backup{number}")).to_str().unwrap().to_owned();
        raftcache(&old, 0, &["backup", "create", &dir]);
        dir
    };
    let mut tokens = Vec::<u64>::new();
    let mut restore = async |cluster: &ProcessCluster, dir: &str| {
        raftcache(cluster, 0, &["backup", "restore", dir]);
        let reply = redis(cluster, &format!("LOCK.ACQUIRE lock{} me 60000", tokens.len())).await;
        let token = reply.split(' ').find_map(|word| word.strip_prefix(':')?.parse().ok());
        tokens.push(token.unwrap_or_else(|| panic!("{reply}")));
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
