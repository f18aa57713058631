//! The empty key, keys as long as URLs, and bitmaps of 32-bit ids.

use raftcache_core::types::limits::KEY_BYTES_MAX;
use raftcache_test_support::harness::{ProcessCluster, Shape};

use super::both::differences;
use super::client::{Client, Words, words};
use super::redis::Redis;
use crate::resp::nodes::Nodes;

/// `@` is the key. Each begins on a new connection, without keys.
const SEQUENCES: &[&str] = &[
    "GET @;MGET a @ b;DEL a @;SET @ 1;INCR @;STRLEN @;KEYS *;RANDOMKEY;DBSIZE;SET @ ;GET @;EXISTS @ @;UNLINK @ b",
    "MSET a 1 @ 2;RENAME a @;COPY @ b;MOVE @ 3;SELECT 3;EXPIRE @ 99;PERSIST @;KEYS *;SWAPDB 3 4;SELECT 4;GETDEL @",
    "RPUSH @ a b;LMOVE @ b LEFT LEFT;BLPOP a @ 0;HSET @ f v;HGETALL @;SADD a 1;SUNIONSTORE @ a;ZUNIONSTORE @ 1 @;TYPE @",
    "XADD @ 1 f v;XGROUP CREATE @ g 0;XREADGROUP GROUP g c STREAMS @ >;DEL @;PFADD @ a;PFCOUNT @ b",
    "WATCH @;SET @ 1;MULTI;GET @;EXEC;WATCH @;MULTI;INCR @;INCR a;SCAN 0 MATCH x COUNT 1000;EXEC;MSETNX b 1 @ 2",
    "EVAL return(redis.call('INCR',KEYS[1])) 1 @;EVAL return(redis.call('COPY',KEYS[2],KEYS[1])) 2 a @;RPUSH l @;SORT l BY * GET *",
];

fn commands(lines: &str, key: &str) -> Vec<Words> {
    lines.split(';').map(|line| words(&line.replace('@', key))).collect()
}

/// What a blocked, a tracking, a subscribed and a restricted client get.
async fn seen_by_others(port: u16, key: &str) -> String {
    let fresh = || Client::fresh(port, "3");
    let (mut writer, mut worker) = (fresh().await, fresh().await);
    let (mut tracker, mut listener) = (fresh().await, fresh().await);
    writer.ask(&words("CONFIG SET notify-keyspace-events KEl")).await;
    tracker.ask_all(&commands("CLIENT TRACKING ON;LLEN @", key), 1).await;
    listener.ask(&words("PSUBSCRIBE __key*")).await;
    worker.send_all(&commands("BLPOP a @ 0", key)).await;
    writer.ask_all(&commands("RPUSH @ job", key), 1).await;
    let seen =
        [worker.read().await, tracker.read().await, listener.read().await, listener.read().await];
    let rights =
        "CONFIG SET notify-keyspace-events ;ACL SETUSER app on >p ~app:* +get;AUTH app p;GET @";
    let denied = writer.ask_all(&commands(rights, key), 1).await;
    assert!(denied[3].error().unwrap().starts_with("NOPERM"));
    format!("{seen:?}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_and_long_keys_match_redis() {
    let Some(redis) = Redis::start().await else { return };
    let one = Nodes::start(1, |config| config.cluster.shards = 1).await;
    for (nodes, at) in [(one, 0), Nodes::six_shards(3).await] {
        let port = nodes.resp_port(at);
        for key in [String::new(), "u".repeat(KEY_BYTES_MAX)] {
            for lines in SEQUENCES {
                let differ = differences(port, redis.port, &commands(lines, &key)).await;
                assert!(differ.is_empty(), "{}", differ.join("\n"));
            }
            assert_eq!(seen_by_others(port, &key).await, seen_by_others(redis.port, &key).await);
        }
        nodes.stop().await;
    }
}

async fn compare_bitmaps(shards: u16, flags: &'static [&'static str], offset: &str) {
    let Some(redis) = Redis::start().await else { return };
    let shape = Shape { nodes: 1, shards, flags, ..Shape::new("memory") };
    let cluster = ProcessCluster::start(shape).await;
    let port = cluster.members[0].resp.parse::<std::net::SocketAddr>().unwrap().port();
    let lines = "SETBIT k @ 1;GETBIT k @;STRLEN k;GETRANGE k -2 -1;SETBIT k 4294967296 1;MULTI;SETBIT k 9 1;INCR a;EXEC;\
        EVAL return(redis.call('SETBIT',KEYS[1],@-1,1)) 1 k;BITFIELD k GET u1 @;BITPOS k 1 -9;SETRANGE k 74000000 x;\
        SET {k}short @;BITOP XOR k k {k}short;BITCOUNT k;SETRANGE k 536870912 x";
    let (mut ours, mut theirs) =
        (Client::fresh(port, "2").await, Client::fresh(redis.port, "2").await);
    let commands = commands(lines, offset);
    assert_eq!(ours.ask_all(&commands, 1).await, theirs.ask_all(&commands, 1).await);
    if offset != "4294967295" {
        let refused = ours.ask(&words("SETBIT k 4294967295 1")).await;
        assert!(refused.error().unwrap().starts_with("ERR string exceeds maximum allowed size"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_node_takes_the_bitmaps_that_fit() {
    for shards in [1, 6] {
        compare_bitmaps(shards, &["--set", "memory.process_max=1GiB"], "600000000").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_node_takes_every_32_bit_id() {
    compare_bitmaps(6, &["--set", "memory.process_max=6GiB"], "4294967295").await;
}
