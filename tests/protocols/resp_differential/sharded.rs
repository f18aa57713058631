//! A default cluster of three nodes and six shards, at a node that forwards.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::types::slot::slot_of;

use super::client::{Words, words};
use super::pair::{Pair, typed};
use super::redis::Redis;
use super::{families, first_difference, report, round, variable};
use crate::resp::nodes::Nodes;

/// Rounds of random string commands.
const ROUNDS: u64 = 4;

/// Reads that need one shard, and a write for comparison.
#[rustfmt::skip]
const ACROSS_SHARDS: [&str; 10] = [
    "SINTER a b c d e f", "SUNION a b c d e f", "SDIFF a b c d e f", "SINTERCARD 6 a b c d e f",
    "ZINTER 6 a b c d e f", "ZUNION 6 a b c d e f", "ZDIFF 6 a b c d e f", "ZINTERCARD 6 a b c d e f",
    "XREAD STREAMS a b c d e f 0 0 0 0 0 0", "SINTERSTORE a b c d e f",
];

/// Leaves out transactions, and the commands that need one shard and name several slots.
fn runs_on_many_shards(command: &Words) -> bool {
    let args = Vec::from_iter(command.iter().cloned().map(Bytes::from));
    let Some(Ok(row)) = command_table::resolve(&args) else { return true };
    match row.name {
        "multi" | "watch" => false,
        "mget" | "mset" | "del" | "unlink" | "exists" | "touch" => true,
        _ => BTreeSet::from_iter(row.keys_of(&args).map(|key| slot_of(key))).len() <= 1,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_lead_answers_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let nodes = Nodes::start(3, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (6, 64 << 20);
    })
    .await;
    nodes.leader_of_each_shard().await;
    let at = (nodes.leader_at(slot_of(b"f")).await + 1) % 3;
    let port = nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port();
    let mut pair = Pair::connect(port, redis.port).await;

    let across = ACROSS_SHARDS.map(words);
    for together in [1, across.len()] {
        for (command, reply) in across.iter().zip(pair.ours.ask_all(&across, together).await) {
            let is_refused = reply.error().is_some_and(|text| text.starts_with("CROSSSLOT"));
            assert!(is_refused, "{}: {reply:?}", typed(command));
        }
    }

    let first_seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    println!("RAFTCACHE_SEED={first_seed}");
    for seed in (0..ROUNDS).map(|round| first_seed.wrapping_add(round)) {
        let mut commands = round(seed);
        commands.retain(runs_on_many_shards);
        if let Some((at, difference)) = first_difference(&mut pair, &commands).await {
            report(&mut pair, seed, &commands[..=at], difference).await;
        }
    }
    families::compare_briefly(port, redis.port, first_seed).await;
    nodes.stop().await;
}
