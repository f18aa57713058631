//! The steps of docs/operate/durability.md, while clients read and write.

use raftcache_test_support::harness::{ProcessCluster, Shape};

use crate::half_a_turn;
use crate::load::{Load, PATIENT, Seen};

const SHARDS: u16 = 6;
const TO_WAL: &[&str] = &["--durability", "wal"];
const TO_MEMORY: &[&str] = &["--durability", "memory", "--discard-logs"];

async fn roll(cluster: &mut ProcessCluster, prefix: &str, flags: &[&str]) -> Seen {
    let load = Load::start(cluster, prefix, 48, (SHARDS, PATIENT)).await;
    for at in 0..3 {
        cluster.stop(at).await;
        cluster.launch_with(at, flags);
        cluster.ready(at).await;
        assert_eq!(cluster.status(at).await.status.durability, flags[1]);
    }
    load.acknowledged(5).await;
    load.finish(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_changes_the_durability_both_ways_and_loses_nothing() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: SHARDS, ..Shape::new("memory") }).await;
    let before = Load::start(&cluster, "before", 48, (SHARDS, PATIENT)).await;
    let mut written = vec![before.finish(&cluster).await];
    // The third roll must not bring back the logs of the first.
    for (prefix, flags) in [("first", TO_WAL), ("second", TO_MEMORY), ("third", TO_WAL)] {
        written.push(roll(&mut cluster, prefix, flags).await);
        if flags == TO_WAL {
            (0..3).for_each(|at| cluster.kill(at));
            (0..3).for_each(|at| cluster.launch_with(at, flags));
            cluster.all_ready().await;
        }
        for seen in &mut written {
            seen.check(&cluster).await;
        }
    }
    let page = cluster.status(0).await;
    assert!(page.table.shards.iter().all(|shard| shard.generation.0 == 1), "{page:#?}");
    cluster.converged().await;
}
