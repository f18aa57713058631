//! Six shards and keys without a common hash tag, at a node that is not the coordinator (INV-9).

use std::collections::BTreeSet;

use raftcache_core::types::slot::slot_of;

use super::both::differences;
use super::client::words;
use super::generate::Generator;
use super::pair::Pair;
use super::redis::Redis;
use super::{ROUND, families, first_difference, lua, report, round, variable};
use crate::resp::nodes::Nodes;

/// Rounds of random string commands.
const ROUNDS: u64 = 3;

/// What random commands leave out. Each begins on a new connection, without keys.
const SEQUENCES: &[&str] = &[
    "MSET a 1 b 2 c 3;MULTI;SET d 4;DBSIZE;KEYS d*;SCAN 0 MATCH d COUNT 1000;DEL a b c;RANDOMKEY;EXEC",
    "MSET a 1 b 2 c 3;MULTI;SET d 4;FLUSHALL;SET e 5;DBSIZE;GET a;EXEC;KEYS *",
    "MSET a 1 b 2;MULTI;SELECT 1;MSET a 3 c 4;FLUSHDB;DBSIZE;SELECT 0;DBSIZE;EXEC;MGET a b c",
    "MULTI;MSETNX a 1 b 2 c 3;MSETNX d 4 c 5;SCAN x;FLUSHALL now;INCR a;EXEC;MGET a b c d",
    "SET a 1;WATCH b c d;SET d 1;MULTI;FLUSHALL;EXEC;DBSIZE",
    "SET a 1 EX 1000;RENAME a b;COPY b c DB 1;RENAMENX b d;PERSIST d;SELECT 1;PERSIST c",
    "LMPOP 3 a b c;ZMPOP 3 a b c;RPUSH c x;LMPOP 3 a b c LEFT;MULTI;BLMPOP x 3 a b c;BLPOP a b c 0;EXEC",
    "SADD a 1 2;SADD b 2 3;SET c x;SINTER a b;SUNION a b c;SDIFFSTORE d a b;SMOVE d e 1;EXISTS d e",
];

async fn compare_on(count: u16) {
    let Some(redis) = Redis::start().await else { return };
    let (nodes, at) = Nodes::six_shards(count).await;
    let table = nodes.served[at].node().service().table();
    let owners = BTreeSet::from(families::KEYS.map(|key| table.owner(slot_of(key.as_bytes()))));
    assert!(owners.len() > 1, "the keys of the templates share a shard");
    let port = nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port();

    let mut differ = lua::typical_differences(port, redis.port).await;
    for sequence in SEQUENCES {
        let commands = Vec::from_iter(sequence.split(';').map(words));
        differ.extend(differences(port, redis.port, &commands).await);
    }
    assert!(differ.is_empty(), "{}", differ.join("\n"));

    let mut pair = Pair::connect(port, redis.port).await;
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    println!("RAFTCACHE_SEED={seed}");
    let mut scripts = vec![words("SCRIPT FLUSH")];
    scripts.extend(Generator::new(seed).scripts_and_bits(ROUND));
    for commands in (0..ROUNDS).map(|n| round(seed.wrapping_add(n))).chain([scripts]) {
        if let Some((at, difference)) = first_difference(&mut pair, &commands).await {
            report(&mut pair, seed, &commands[..=at], difference).await;
        }
    }
    families::compare_briefly(port, redis.port, seed).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_answer_as_one_redis() {
    compare_on(3).await;
}

/// The coordinator has no replica of some shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_nodes_answer_as_one_redis() {
    compare_on(5).await;
}
