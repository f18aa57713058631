//! Scripts that never end, on real threads: each ends with an error and leaves nothing, and other shards go on.
//! Transactions near their limits.

use futures_util::future::join_all;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue};

use crate::half_a_turn;
use crate::overload::watch::memory;

async fn connect(cluster: &ProcessCluster, at: usize) -> MultiplexedConnection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[at].resp)).unwrap();
    let config =
        AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    client.get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

/// The reply, or the error's code and text.
async fn call<T: FromRedisValue>(
    connection: &MultiplexedConnection,
    args: &[&str],
) -> Result<T, String> {
    let reply = redis::cmd(args[0]).arg(&args[1..]).query_async(&mut connection.clone()).await;
    reply.map_err(|error| {
        format!("{} {}", error.code().unwrap_or("none"), error.detail().unwrap_or(""))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_meets_a_limit_leaves_nothing() {
    let _turn = half_a_turn().await;
    let flags = &[
        "--set",
        "limits.script_time_max=500ms",
        "--set",
        "limits.script_memory_max=4MiB",
        "--set",
        "limits.script_writes_max=100",
    ];
    let cluster = ProcessCluster::start(Shape { shards: 2, flags, ..Shape::new("memory") }).await;
    let client = connect(&cluster, 0).await;
    for (body, limit) in [
        ("while true do pcall(function() while true do end end) end", "script_time_max"),
        ("string.find(string.rep('a', 200), string.rep('a*', 30) .. 'b')", "script_time_max"),
        ("local s = 'x' while true do pcall(function() s = s .. s end) end", "script_memory_max"),
        ("for i = 1, 100 do redis.pcall('INCR', KEYS[1]) end", "script_writes_max"),
    ] {
        let script = format!("redis.call('SET', KEYS[1], 1) {body}");
        let error = call::<()>(&client, &["EVAL", &script, "1", "a"]).await.unwrap_err();
        assert!(
            error.starts_with("ERR the script had no effect") && error.contains(limit),
            "{error}"
        );
        assert_eq!(call(&client, &["EXISTS", "a"]).await, Ok(0), "{body}");
    }

    // A script without declared keys finds the shards of the keys that it uses.
    let keys: Vec<String> = (0..20).map(|n| format!("key{n}")).collect();
    for key in &keys {
        assert_eq!(
            call(&client, &["EVAL", "return redis.call('INCR', ARGV[1])", "0", key]).await,
            Ok(1)
        );
    }
    let all = "for n = 0, 19 do redis.pcall('INCR', 'key' .. n) end";
    let endless = format!("{all} while true do end");
    let error = call::<()>(&client, &["EVAL", &endless, "1", "key0"]).await.unwrap_err();
    assert!(error.contains("script_time_max"), "{error}");
    assert_eq!(call(&client, &["EVAL", all, "1", "key0"]).await, Ok(()));
    for key in &keys {
        assert_eq!(call(&client, &["GET", key]).await, Ok(2), "{key}");
    }
}

/// INV-8, with the limit of a container of 256 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn parallel_scripts_share_the_memory_of_their_node() {
    let _turn = half_a_turn().await;
    let flags = &[
        "--set",
        "memory.process_max=217MiB",
        "--set",
        "limits.script_time_max=60s",
        "--set",
        "clients.deadline_default=60s",
    ];
    let shape = Shape { shards: 12, flags, ..Shape::new("memory") };
    let mut cluster = ProcessCluster::start(shape).await;
    // The loop keeps the table alive until the scripts of the other shards have begun.
    let script = "redis.call('INCR', KEYS[1]) local t = {} \
        for i = 1, ARGV[1] do t[i] = string.rep('x', 1e6 + i) end \
        for i = 1, 2e4 do end \
        return redis.call('INCR', KEYS[2])";
    // Every fourth script spans shards, and so runs at the coordinator.
    let run = async |n: usize, megabytes: &str| {
        let first = format!("{{{n}}}a");
        let second = if n.is_multiple_of(4) { format!("{n}b") } else { format!("{{{n}}}b") };
        let client = connect(&cluster, n % 3).await;
        let reply = call::<u32>(&client, &["EVAL", script, "2", &first, &second, megabytes]).await;
        (reply, call::<Option<u32>>(&client, &["GET", &first]).await.unwrap())
    };
    for (reply, runs) in join_all((0..24).map(|n| run(n, "1000"))).await {
        assert!(reply.unwrap_err().contains("limits.script_memory_max") && runs.is_none());
    }
    for outcome in join_all((0..24).map(|n| run(n, "60"))).await {
        assert_eq!(outcome, (Ok(1), Some(1)));
    }
    for at in 0..3 {
        let peak_mib = memory(&mut cluster, at, "VmHWM") >> 20;
        assert!(peak_mib < 217, "node {at} took {peak_mib} MiB");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_script_blocks_no_read_and_is_killed_from_any_node() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "limits.script_time_max=60s", "--set", "clients.deadline_default=60s"];
    // With fewer shards than nodes, the busy leader has no reason to move.
    let cluster = ProcessCluster::start(Shape { shards: 2, flags, ..Shape::new("memory") }).await;
    for at in 0..2 {
        let (busy, other) = (connect(&cluster, 0).await, connect(&cluster, at).await);
        assert!(call::<()>(&other, &["SCRIPT", "KILL"]).await.unwrap_err().starts_with("NOTBUSY"));
        let endless = ["EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", "a"];
        let kill = until("the script is busy", FORMS, async || {
            assert_eq!(call(&other, &["EXISTS", "a"]).await, Ok(0));
            call::<()>(&other, &["SCRIPT", "KILL"]).await.ok()
        });
        let (ended, ()) = tokio::join!(call::<()>(&busy, &endless), kill);
        assert!(ended.unwrap_err().contains("killed by user"));
        assert_eq!(call(&other, &["EXISTS", "a"]).await, Ok(0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transactions_at_every_node_apply_whole_or_not_at_all() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "limits.script_time_max=60s", "--set", "clients.deadline_default=60s"];
    let cluster = ProcessCluster::start(Shape { shards: 6, flags, ..Shape::new("memory") }).await;
    for at in 0..3 {
        let mut client = connect(&cluster, at).await;
        a_long_script_counts_once(&mut client).await;
        a_value_is_returned_before_it_is_deleted(&mut client).await;
    }
}

async fn a_long_script_counts_once(client: &mut MultiplexedConnection) {
    let text = format!("return redis.call('RPUSH', KEYS[9], ARGV[1]) --{}", "x".repeat(23_000));
    let sha: String = call(client, &["SCRIPT", "LOAD", &text]).await.unwrap();
    let (keys, mut bulk) = (Vec::from_iter((1..=9).map(|n| format!("{{q}}{n}"))), redis::pipe());
    for job in 0..1_000 {
        bulk.cmd("EVALSHA").arg(&sha).arg(9).arg(&keys).arg(job);
    }
    let lengths: Vec<u32> = bulk.atomic().query_async(client).await.unwrap();
    assert_eq!(lengths, Vec::from_iter(1..=1_000));
    assert_eq!(call(client, &["DEL", "{q}9"]).await, Ok(1));
}

async fn a_value_is_returned_before_it_is_deleted(client: &mut MultiplexedConnection) {
    for key in ["{t}a", "{t}b", "{t}c"] {
        assert_eq!(call(client, &["SETRANGE", key, "999999", "v"]).await, Ok(1_000_000));
    }
    let mut pipeline = redis::pipe();
    pipeline
        .rename("{t}c", "{t}x")
        .ignore()
        .get("{t}a")
        .get("{t}b")
        .get("{t}x")
        .del("{t}x")
        .ignore();
    let values: Vec<String> = pipeline.clone().atomic().query_async(client).await.unwrap();
    assert_eq!(Vec::from_iter(values.iter().map(String::len)), [1_000_000; 3]);
    assert_eq!(call(client, &["COPY", "{t}a", "{t}c"]).await, Ok(1));
    let values: Vec<String> = pipeline.query_async(client).await.unwrap();
    assert_eq!(Vec::from_iter(values.iter().map(String::len)), [1_000_000; 3]);
}
