//! A running cluster takes the new defaults when its upgrade finishes.

use raftcache_test_support::harness::ProcessCluster;
use redis::{FromRedisValue, RedisResult};

use crate::half_a_turn;
use crate::orders::{ask, raftcache};
use crate::released_levels::start_on;

const PARAMETERS: [&str; 3] = ["maxmemory-policy", "on-majority-loss", "pop-delivery"];
const OLD: [&str; 3] = ["allkeys-lru", "empty", "at-most-once"];

fn config<T: FromRedisValue>(cluster: &ProcessCluster, words: &[&str]) -> RedisResult<T> {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp))?;
    redis::cmd("CONFIG").arg(words).query(&mut client.get_connection()?)
}

fn values(cluster: &ProcessCluster) -> [String; 3] {
    PARAMETERS.map(|name| config::<Vec<String>>(cluster, &["GET", name]).unwrap().remove(1))
}

/// A stored cluster of level 5 that has the defaults of its release.
async fn released_cluster() -> ProcessCluster {
    let cluster = start_on(5, "raft-engine").await;
    config::<()>(&cluster, &["SET", PARAMETERS[0], OLD[0], PARAMETERS[2], OLD[2]]).unwrap();
    assert_eq!(values(&cluster), OLD);
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_takes_the_defaults_that_status_lists() {
    let _turn = half_a_turn().await;
    let mut cluster = released_cluster().await;
    let early = config::<()>(&cluster, &["SET", "on-majority-loss", "wait"]).unwrap_err();
    assert!(early.to_string().contains("raftcache upgrade finish"), "{early}");
    let status = raftcache(&cluster, 0, &["upgrade", "status"]);
    let finish = raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);
    for change in [
        "cluster.eviction from lru to volatile-cache-lru",
        "cluster.on_majority_loss from empty to wait",
        "cluster.pop_delivery from at-most-once to at-least-once",
    ] {
        assert!(status.contains(&format!("finish changes {change}")), "{status}");
        assert!(finish.contains(&format!("changed {change}")), "{finish}");
    }
    cluster.kill(0);
    cluster.launch(0);
    cluster.ready(0).await;
    assert_eq!(values(&cluster), ["volatile-cache-lru", "wait", "at-least-once"]);

    // A later finish leaves an operator's choice alone.
    config::<()>(&cluster, &["SET", "on-majority-loss", "empty"]).unwrap();
    raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);
    assert_eq!(values(&cluster)[1], "empty");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_keeps_the_settings_that_the_operator_names() {
    let _turn = half_a_turn().await;
    let cluster = released_cluster().await;
    let misspelled = ask(&cluster, 0, &["upgrade", "finish", "--yes", "--keep", "evction"]);
    assert_eq!(misspelled.status.code(), Some(2), "{misspelled:?}");
    assert!(raftcache(&cluster, 0, &["upgrade", "status"]).contains("is at level 5"));
    let keep =
        ["upgrade", "finish", "--yes", "--keep", "cluster.eviction", "--keep", "pop-delivery"];
    let finish = raftcache(&cluster, 0, &keep);
    assert!(finish.contains("cluster.eviction stays lru"), "{finish}");
    assert_eq!(values(&cluster), [OLD[0], "wait", OLD[2]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn finish_waits_until_the_operator_has_chosen_for_cluster_clients_of_the_plain_port() {
    let _turn = half_a_turn().await;
    let mut cluster = start_on(5, "raft-engine").await;
    let mut client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let slots = redis::cmd("CLUSTER").arg("SLOTS").clone();
    slots.exec(&mut client).unwrap();
    let status = raftcache(&cluster, 0, &["upgrade", "status"]);
    assert!(status.contains("clients have used listen.resp (1 at node 1)"), "{status}");
    let refused = ask(&cluster, 0, &["upgrade", "finish", "--yes"]);
    let said = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && said.contains("resp.standalone = false"), "{refused:?}");

    let mut restart = async |flags: &[&str]| {
        cluster.stop(0).await;
        cluster.launch_with(0, flags);
        cluster.ready(0).await;
        let reply = slots.exec(&mut client);
        raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);
        reply
    };
    restart(&["--set", "resp.standalone=false"]).await.unwrap();
    restart(&["--set", "resp.standalone=false"]).await.unwrap();
    assert!(restart(&[]).await.unwrap_err().to_string().contains("cluster support disabled"));
}
