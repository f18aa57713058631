//! `FUNCTION` and `FCALL`, on one shard and on six.

use raftcache_test_support::harness::{ProcessCluster, Shape};

use super::both::differences;
use super::client::{Words, words};
use super::pair::Pair;
use super::redis::Redis;

/// The text after `|` is one argument, in which `¶` is a line break.
fn command_of(line: &str) -> Words {
    let Some((head, code)) = line.split_once('|') else { return words(line) };
    let code = code.replace('¶', "\n").replace("REGISTER", "redis.register_function");
    [words(head), vec![code.into()]].concat()
}

/// Each server restores both payloads of a library that is larger than a script may be.
async fn exchange_payloads(mut pair: Pair) {
    let padding = "x".repeat(1_000);
    let function = |n| format!("¶REGISTER('f{n}', function() return '{n}{padding}' end)");
    let load =
        format!("FUNCTION LOAD|#!lua name=large{}", String::from_iter((0..300).map(function)));
    pair.run(&command_of(&load)).await.unwrap();
    let dump = words("FUNCTION DUMP");
    for payload in [pair.ours.ask(&dump).await, pair.theirs.ask(&dump).await] {
        let payload = payload.bulk().unwrap().to_vec();
        for line in ["FUNCTION FLUSH", "FUNCTION LOAD|#!lua name=a¶REGISTER('f', function() end)"]
        {
            pair.run(&command_of(line)).await.unwrap();
        }
        for policy in ["APPEND", "APPEND", "REPLACE", "FLUSH"] {
            let restore =
                [words("FUNCTION RESTORE"), vec![payload.clone()], words(policy)].concat();
            for command in [restore, words("FUNCTION STATS"), words("FCALL f299 1 k")] {
                pair.run(&command).await.unwrap();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn functions_are_answered_as_redis_does() {
    let commands = Vec::from_iter(include_str!("lua_functions.txt").lines().map(command_of));
    for (nodes, shards) in [(1, 1), (3, 6)] {
        let Some(redis) = Redis::start().await else { return };
        let cluster = ProcessCluster::start(Shape { nodes, shards, ..Shape::new("memory") }).await;
        let port = cluster.members[0].resp.parse::<std::net::SocketAddr>().unwrap().port();
        let differ = differences(port, redis.port, &commands).await;
        assert!(differ.is_empty(), "{shards} shards: {}", differ.join("\n"));
        exchange_payloads(Pair::connect(port, redis.port).await).await;
    }
}
