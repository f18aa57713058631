//! A script that was loaded at one node runs at every node, until it is flushed or evicted.

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::{FromRedisValue, RedisResult};

use crate::half_a_turn;

/// Sends a command until the node gives an answer that a client would not retry.
pub async fn call<T: FromRedisValue>(
    cluster: &ProcessCluster,
    at: usize,
    arguments: &[&str],
) -> RedisResult<T> {
    let client = redis::Client::open(format!("redis://{}", cluster.members[at].resp)).unwrap();
    let mut connection = client.get_connection().unwrap();
    until("the node answers", FORMS, async || {
        let reply: RedisResult<T> =
            redis::cmd(arguments[0]).arg(&arguments[1..]).query(&mut connection);
        let code = reply.as_ref().err().and_then(|error| error.code());
        let retries = matches!(code, Some("TRYAGAIN" | "CLUSTERDOWN" | "UNKNOWN"));
        (!retries).then_some(reply)
    })
    .await
}

/// Loads a script that returns `n`, and returns its SHA-1.
async fn load(cluster: &ProcessCluster, at: usize, n: i64) -> String {
    call(cluster, at, &["SCRIPT", "LOAD", &format!("return {n}")]).await.unwrap()
}

async fn exists(cluster: &ProcessCluster, at: usize, sha: &str) -> bool {
    call::<Vec<i64>>(cluster, at, &["SCRIPT", "EXISTS", sha]).await.unwrap() == [1]
}

/// The script's reply; `None` for `NOSCRIPT`.
async fn run(cluster: &ProcessCluster, at: usize, sha: &str) -> Option<i64> {
    match call::<i64>(cluster, at, &["EVALSHA", sha, "1", "key"]).await {
        Err(error) if error.code() == Some("NOSCRIPT") => None,
        reply => Some(reply.unwrap()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loaded_script_runs_at_every_node_until_it_is_flushed_or_evicted() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "limits.scripts_cached_max=4"];
    let mut cluster = ProcessCluster::start(Shape { flags, ..Shape::new("wal") }).await;

    // Each command is the first use of its script at its node, so it asks the controller.
    let (one, two) = (load(&cluster, 0, 1).await, load(&cluster, 1, 2).await);
    assert_eq!(run(&cluster, 1, &one).await, Some(1));
    assert!(exists(&cluster, 2, &one).await);
    assert_eq!(call::<String>(&cluster, 0, &["SCRIPT", "SHOW", &two]).await.unwrap(), "return 2");

    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    for at in 0..3 {
        assert_eq!(run(&cluster, at, &one).await, Some(1), "after the restart");
    }

    // `EVAL` caches its script at one node. A flush drops that too.
    assert_eq!(call::<i64>(&cluster, 1, &["EVAL", "return 3", "1", "key"]).await.unwrap(), 3);
    let three = raftcache_core::types::script::ScriptSha::of(b"return 3").to_string();
    assert_eq!(run(&cluster, 1, &three).await, Some(3));
    call::<()>(&cluster, 2, &["SCRIPT", "FLUSH"]).await.unwrap();
    assert_eq!(run(&cluster, 2, &one).await, None, "at once at the node of the flush");
    for at in 0..2 {
        let is_flushed = async || (!exists(&cluster, at, &one).await).then_some(());
        until("the node's table shows the flush", FORMS, is_flushed).await;
    }
    assert_eq!(run(&cluster, 1, &three).await, None);

    // The second load of 10 makes 11 the oldest of five.
    let mut loaded = Vec::new();
    for n in [10, 11, 12, 13, 10, 14] {
        loaded.push((n, load(&cluster, 0, n).await));
    }
    for (n, sha) in loaded {
        assert_eq!(run(&cluster, 1, &sha).await, (n != 11).then_some(n));
    }
}
