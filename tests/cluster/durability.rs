//! The steps of docs/operate/deploy.md#change-the-durability, while clients read and write.

use std::time::Duration;

use raftcache_core::types::limits::SHARDS_DEFAULT;
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;
use crate::load::{Load, PATIENT, Seen};

const TO_WAL: &[&str] = &["--durability", "wal"];
const TO_MEMORY: &[&str] = &["--durability", "memory", "--discard-logs"];

async fn roll(cluster: &mut ProcessCluster, prefix: &str, flags: &[&str]) -> Seen {
    let load = Load::start(cluster, prefix, 48, (SHARDS_DEFAULT, PATIENT)).await;
    for at in 0..3 {
        cluster.stop(at).await;
        cluster.launch_with(at, flags);
        cluster.ready(at).await;
        assert_eq!(cluster.status(at).await.status.durability, flags[1]);
    }
    load.acknowledged(5).await;
    load.finish(cluster).await
}

async fn closes_lost_shards(cluster: &ProcessCluster) {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let redis = &mut client.get_connection().unwrap();
    until("on-majority-loss is wait", Duration::from_secs(30), async || {
        let mut get = redis::cmd("CONFIG");
        let (_, value): (String, String) =
            get.arg(&["GET", "on-majority-loss"]).query(redis).unwrap();
        (value == "wait").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_leave_memory_together_serve_empty_and_close_later_losses() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    (0..3).for_each(|at| cluster.kill(at));
    // Alone, no node can change the cluster in its first start with logs.
    for at in 0..3 {
        cluster.launch_with(at, TO_WAL);
        let logs = cluster.data_dir(at).join("wal");
        until("the logs exist", Duration::from_secs(30), async || logs.exists().then_some(()))
            .await;
        cluster.kill(at);
    }
    (0..3).for_each(|at| cluster.launch_with(at, TO_WAL));
    cluster.all_ready().await;
    closes_lost_shards(&cluster).await;
    assert_eq!(cluster.status(0).await.table.closed_shards().count(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_changes_the_durability_both_ways_and_loses_nothing() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    let before = Load::start(&cluster, "before", 48, (SHARDS_DEFAULT, PATIENT)).await;
    let mut written = vec![before.finish(&cluster).await];
    // The third roll must not bring back the logs of the first.
    for (prefix, flags) in [("first", TO_WAL), ("second", TO_MEMORY), ("third", TO_WAL)] {
        written.push(roll(&mut cluster, prefix, flags).await);
        if flags == TO_WAL {
            closes_lost_shards(&cluster).await;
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
