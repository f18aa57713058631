//! Two of three nodes die while slots move, and with them all that the shards held in memory: whoever gave slots, and
//! whoever got them, begins anew. Afterwards every slot is where it shall be, and is served.

use raftcache_client::Batch;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use serde_json::Value;

use crate::backup::connect;
use crate::orders::raftcache;
use crate::turn;

const KEYS: usize = 20_000;
/// Keys written at once.
const TOGETHER: usize = 500;
const ROUNDS: usize = 3;

fn json(cluster: &ProcessCluster, args: &[&str]) -> Value {
    serde_json::from_str(&raftcache(cluster, 0, &[args, &["--json"]].concat())).unwrap()
}

/// Whether slots are on their way, and whether some still shall be.
pub fn moving(cluster: &ProcessCluster) -> (bool, bool) {
    let page = json(cluster, &["migrations"]);
    let migrations = page["migrations"].as_array().unwrap();
    (!migrations.is_empty(), !migrations.is_empty() || page["left"] != 0)
}

async fn fill(cluster: &ProcessCluster) {
    let client = connect(cluster).await;
    for first in (0..KEYS).step_by(TOGETHER) {
        let mut batch = Batch::new();
        (first..first + TOGETHER).for_each(|n| _ = batch.set(format!("key {n}"), vec![b'v'; 200]));
        client.batch(&batch).await.into_iter().for_each(|done| _ = done.unwrap());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_that_lose_everything_while_slots_move_are_served_again() {
    let _turn = turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 3, ..Shape::new("memory") }).await;
    for round in 0..ROUNDS {
        fill(&cluster).await;
        raftcache(&cluster, 0, &["shard", "add", "2", "--no-wait"]);
        until("slots are on their way", FORMS, async || moving(&cluster).0.then_some(())).await;
        [1, 2].into_iter().for_each(|at| cluster.kill(at));
        [1, 2].into_iter().for_each(|at| cluster.launch(at));
        cluster.all_ready().await;
        until("every slot is where it shall be", FORMS, async || {
            (!moving(&cluster).1).then_some(())
        })
        .await;
        let listed = raftcache(&cluster, 1, &["shard", "list"]);
        let anew = listed.lines().skip(1).filter(|row| row.split_whitespace().nth(1) != Some("1"));
        assert!(anew.count() >= 3, "at least those that had slots began anew: {listed}");
        println!("round {round}: {listed}");
    }
    fill(&cluster).await;
    let client = connect(&cluster).await;
    for n in (0..KEYS).step_by(97) {
        assert!(client.get(format!("key {n}")).await.unwrap().is_some(), "key {n}");
    }
}
