//! A cache that is 90 % full, against a Redis without a limit. One shard evicts and refuses nothing here, and six must not
//! either.

use std::time::Duration;

use raftcache_base::runtime::clock::now;

use super::client::{Client, Words, words};
use super::generate::Generator;
use super::pair::Pair;
use super::redis::Redis;
use super::reply::Reply;
use super::variable;
use crate::resp::nodes::Nodes;

const MAXMEMORY: usize = 12 << 20;
/// A key with a value of `SMALL_BYTES` takes this many logical bytes.
const SMALL_KEY_BYTES: usize = 2_080;
const SMALL_BYTES: usize = 2_000;
/// The size of `LARGE`: more than half of the average quota.
const LARGE_BYTES: usize = MAXMEMORY / 10;
/// The numbers of nodes and of shards.
const CLUSTERS: [(u16, u16); 2] = [(1, 1), (3, 6)];
const POLICIES: [&str; 2] = ["allkeys-lru", "noeviction"];
/// Names in several shards.
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Each moves a tenth of the cache from `OLD` to `NEW`, after the command that creates it.
const MOVES: [(&str, &str); 6] = [
    ("RPUSH OLD LARGE", "RENAME OLD NEW"),
    ("RPUSH OLD LARGE", "LMOVE OLD NEW LEFT RIGHT"),
    ("SADD OLD LARGE", "SMOVE OLD NEW LARGE"),
    ("SET OLD LARGE", "MULTI;SET NEW LARGE;DEL OLD;EXEC"),
    (
        "SET OLD LARGE",
        "EVAL return(redis.call('SET',KEYS[2],redis.call('GETDEL',KEYS[1]))) 2 OLD NEW",
    ),
    ("SET OLD LARGE", "MULTI;MOVE OLD 1;SELECT 1;RENAME OLD NEW;MOVE NEW 0;SELECT 0;EXEC"),
];

async fn start((nodes, shards): (u16, u16), policy: &str) -> Nodes {
    Nodes::start(nodes, |config| {
        let cluster = &mut config.cluster;
        (cluster.shards, cluster.shard_size_max, cluster.maxmemory) = (shards, 0, MAXMEMORY as u64);
        cluster.eviction = Some(policy.parse().unwrap());
    })
    .await
}

/// Commands that fill so many percent of the cache. `#` is a number, and `SMALL` a value.
fn filling(percent: usize, line: &str) -> Vec<Words> {
    let line = line.replace("SMALL", &"v".repeat(SMALL_BYTES));
    let count = MAXMEMORY * percent / 100 / SMALL_KEY_BYTES;
    Vec::from_iter((0..count).map(|n| words(&line.replace('#', &n.to_string()))))
}

async fn ask_all(client: &mut Client, commands: &[Words]) {
    let replies = client.ask_all(commands, 100).await;
    assert_eq!(replies.iter().find_map(Reply::error), None);
}

async fn compare(pair: &mut Pair, lines: &str, context: &str) {
    for line in lines.split(';') {
        let result = pair.run(&words(&line.replace("LARGE", &"w".repeat(LARGE_BYTES)))).await;
        let replies = result.map_err(|difference| (difference.ours, difference.theirs));
        assert!(replies.is_ok(), "{context}: {line}: {replies:?}");
    }
}

async fn compare_moves(policy: &str) {
    let Some(redis) = Redis::start().await else { return };
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    for cluster in CLUSTERS {
        let context = format!("RAFTCACHE_SEED={seed}, {cluster:?}");
        let nodes = start(cluster, policy).await;
        let mut pair = Pair::connect(nodes.resp_port(0), redis.port).await;
        pair.reset().await;
        for client in [&mut pair.ours, &mut pair.theirs] {
            ask_all(client, &filling(80, "SET key:# SMALL")).await;
        }
        for (at, (create, moves)) in MOVES.into_iter().enumerate() {
            let name = |hop: usize| NAMES[(at + hop) % NAMES.len()];
            compare(&mut pair, &create.replace("OLD", name(0)), &context).await;
            for hop in 0..3 {
                let lines = moves.replace("OLD", name(hop)).replace("NEW", name(hop + 1));
                compare(&mut pair, &format!("{lines};DBSIZE"), &context).await;
            }
            for command in Generator::new(seed ^ at as u64).of_own_keys("own:", 30) {
                let result = pair.run(&command).await;
                assert!(result.is_ok(), "{context}: {result:?}");
            }
            let last = format!("EXISTS {};DEL {}", name(3), name(3));
            compare(&mut pair, &format!("{last};KEYS own:*;DBSIZE"), &context).await;
        }
        drop(pair);
        nodes.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_evict_nothing() {
    compare_moves(POLICIES[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moves_are_not_refused() {
    compare_moves(POLICIES[1]).await;
}

/// Sets the deadlines once the cache is full, and waits until they have passed.
async fn expire_all(client: &mut Client, line: &str) {
    let mut commands = vec![words("MULTI")];
    commands.extend(filling(80, line));
    commands.push(words("EXEC"));
    ask_all(client, &commands).await;
    client.ask(&words("SET marker v PX 300")).await;
    let deadline = now() + Duration::from_secs(60);
    while client.ask(&words("EXISTS marker")).await == Reply::Integer(1) {
        assert!(now() < deadline, "the marker does not expire");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_keys_go_before_a_refusal_or_an_eviction() {
    let value = "w".repeat(3 * LARGE_BYTES);
    for policy in POLICIES {
        let nodes = start((1, 6), policy).await;
        let mut client = Client::connect(nodes.resp_port(0)).await.unwrap();
        ask_all(&mut client, &filling(10, "SET stays:# SMALL")).await;
        let size = client.ask(&words("DBSIZE")).await;
        ask_all(&mut client, &filling(80, "SET key:# SMALL")).await;
        expire_all(&mut client, "PEXPIRE key:# 100").await;
        ask_all(&mut client, &[words(&format!("SET large {value}")), words("DEL large")]).await;
        assert_eq!(client.ask(&words("DBSIZE")).await, size, "{policy}");
        drop(client);
        nodes.stop().await;
    }
}
