//! Commands that are past a limit of ours, and bytes that are no command: what Redis serves behind them is served.

use raftcache_test_support::one_shard as ours;

use crate::resp_differential::both::{differences, ways};
use crate::resp_differential::client::{Client, Words, words};
use crate::resp_differential::redis::Redis;

/// Their pairs are more than 65,536 words.
const KEYS: usize = 33_000;
/// More than 4 MiB.
const LONG_BYTES: usize = 5 << 20;

fn keys() -> Words {
    (0..KEYS).map(|key| format!("key{key}").into_bytes()).collect()
}

/// Each of those keys with a value.
fn pairs() -> Words {
    keys().into_iter().flat_map(|key| [key, b"v".to_vec()]).collect()
}

/// Words of text, and others behind them.
fn with(text: &str, more: Words) -> Words {
    words(text).into_iter().chain(more).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_commands_are_answered_as_redis_does_within_its_limits() {
    let Some(redis) = Redis::start().await else { return };
    // Only a real leader writes long entries.
    let (_node, port) = super::lua::node().await;
    let commands = [
        with("MSET", pairs()),
        words("DBSIZE"),
        with("MGET", keys()),
        with("COMMAND GETKEYS MSET", pairs()),
        with("DEL", keys()),
        with("ECHO", vec![vec![b'v'; LONG_BYTES]]),
        with("PING", vec![vec![b'v'; LONG_BYTES]]),
        words("DBSIZE"),
    ];
    let differ = differences(port, redis.port, &commands).await;
    assert!(differ.is_empty(), "{}", differ.join("\n"));
    // A million words.
    let mut most = words("CLIENT LIST ID");
    most.resize(1 << 20, b"999999".to_vec());
    let ours = Client::fresh(port, "2").await.ask(&most).await;
    assert_eq!(ours, Client::fresh(redis.port, "2").await.ask(&most).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_command_costs_nothing_else() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve_with(|limits| {
        limits.commands.value_max = 1 << 20;
        limits.resp.command.arguments_max = 1 << 16;
        limits.resp.command.bulk_max = 4 << 20;
        limits.resp.command.request_max = 16 << 20;
    })
    .await;
    let long = || vec![vec![b'v'; LONG_BYTES]];
    let cases = [
        (
            with("MSET", pairs()),
            "ERR command: has 66001 words; at most 65536 are allowed (resp.command.arguments_max)",
        ),
        (
            with("SET k", long()),
            "ERR value: has 5242880 bytes; at most 1048576 are allowed (limits.value_max)",
        ),
        (
            with("GET", long()),
            "ERR key: has 5242880 bytes; at most 16384 are allowed (limits.key_max)",
        ),
        (
            with("ECHO", long()),
            "ERR word: has 5242880 bytes; at most 4194304 are allowed (resp.command.bulk_max)",
        ),
    ];
    for (command, text) in cases {
        let commands = [words("SET there v"), command, words("GET there"), words("GET no")];
        for (protocol, together) in ways(&commands) {
            let mut client = Client::fresh(node.port, protocol).await;
            let mut ours = client.ask_all(&commands, together).await;
            let mut client = Client::fresh(redis.port, protocol).await;
            let mut theirs = client.ask_all(&commands, together).await;
            let (refused, served) = (ours.remove(1), theirs.remove(1));
            assert_eq!(refused.error(), Some(text));
            assert!(served.error().is_none(), "{text}; Redis: {served:?}");
            assert_eq!(ours, theirs, "RESP{protocol}, {together} together: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_no_command_is_told_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    // With the byte before it one more than a line may have: both have read all when they refuse it.
    let line = "x".repeat(64 * 1024);
    let (count, length, inline) =
        (format!("*{line}"), format!("*1\r\n${line}"), format!("x{line}"));
    let cases = [
        "*1\r\n$536870913\r\n",
        "*1\r\n$99999999999999999999\r\n",
        "*1\r\n$-1\r\n",
        "*1\r\n$04\r\nPING\r\n",
        "*2147483648\r\n",
        "*x\r\n",
        "*+1\r\n$4\r\nPING\r\n",
        "*1\r\nPING\r\n",
        "*1\r\n*1\r\n$4\r\nPING\r\n",
        "GET \"k\r\n",
        "GET 'k\r\n",
        &count,
        &length,
        &inline,
        // These are commands, though they look odd.
        "*-1\r\n*0\r\n\r\n  \r\nPING a\r\nQUIT\r\n",
        "*1\r\n$4\r\nPINGxx*1\r\n$4\r\nQUIT\r\n",
        "*1\r\n$0\r\n\r\nPING \"a\\x41\"\nQUIT\r\n",
    ];
    for protocol in ["2", "3"] {
        for bytes in cases {
            let mut told = Vec::new();
            for port in [node.port, redis.port] {
                let mut client = Client::fresh(port, protocol).await;
                client.send_bytes(format!("PING\r\n{bytes}").as_bytes()).await;
                told.push(client.rest().await);
            }
            assert_eq!(told[0], told[1], "RESP{protocol} {bytes:.40}");
        }
    }
}
