//! Twenty clients at once, spread over three nodes with six shards, where their order does not decide the result.

use futures_util::future::join_all;

use super::client::{Client, Words, words};
use super::generate::Generator;
use super::pair::Pair;
use super::redis::Redis;
use super::reply::Reply;
use super::variable;
use crate::resp::nodes::Nodes;

const CLIENTS: usize = 20;
/// How often each client repeats the commands of a race.
const REPEATS: usize = 10;
/// Random commands of each client.
const OWN_COMMANDS: usize = 60;

/// Commands with `;` between them. `#` is the number of the client, and `~` a space within a word.
struct Race {
    before: &'static str,
    /// The replies of all clients are compared in any order.
    each: &'static str,
    after: &'static str,
}

/// A sliding window that admits 100 requests, and names them by `TIME`. It counts them under its other keys too.
const LIMITER: &str = "local~now=redis.call('TIME')~for~i=2,#KEYS~do~redis.call('INCR',KEYS[i])~end~\
    local~key=ARGV[1]~redis.call('ZREMRANGEBYSCORE',key,0,now[1]-3600)~\
    if~redis.call('ZCARD',key)>=100~then~return~0~end~\
    redis.call('ZADD',key,now[1],now[1]..':'..now[2])~return~1";
const DRAW: &str = "return~redis.call('SADD',KEYS[1],math.random(1e9)..':'..math.random(1e9))";

#[rustfmt::skip]
const RACES: &[Race] = &[
    Race { before: "", each: "EVAL LIMITER 1 window window", after: "ZCARD window" },
    // Scripts of one shard and of several share the window, which some do not declare.
    Race {
        before: "",
        each: "EVAL LIMITER 2 window n# window;EVAL LIMITER 1 n# window;EVAL LIMITER 1 window window",
        after: "ZCARD window;MGET n*",
    },
    Race { before: "", each: "EVAL DRAW 1 drawn#", after: "SUNIONSTORE all drawn*" },
    Race { before: "", each: "EVAL math.randomseed(7)~return~math.random(1e9) 1 n#", after: "" },
    Race { before: "", each: "INCR a;SET lock x NX;HINCRBY h f 2;SADD s #", after: "GET a;SCARD s" },
    Race { before: "", each: "MULTI;INCR a;INCR b;INCR c;EXEC", after: "MGET a b c" },
    Race { before: "SADD s m*;RPUSH a m*", each: "SPOP s;LMOVE a b LEFT RIGHT", after: "LRANGE b 0 -1" },
    Race { before: "SET a 1", each: "RENAME a b;MSETNX x 1 y 1 z 1", after: "MGET a b x y z" },
];

/// A word that ends in `*` stands for that word with the number of each client.
fn commands_of(lines: &str, client: usize) -> Vec<Words> {
    let expand = |word: &str| match (word, word.strip_suffix('*')) {
        ("LIMITER", _) => vec![LIMITER.to_owned()],
        ("DRAW", _) => vec![DRAW.to_owned()],
        (_, Some(stem)) => Vec::from_iter((0..CLIENTS).map(|n| format!("{stem}{n}"))),
        _ => vec![word.replace('#', &client.to_string())],
    };
    let command = |line: &str| -> Words {
        line.split(' ').flat_map(expand).map(|word| word.replace('~', " ").into_bytes()).collect()
    };
    lines.split_terminator(';').map(command).collect()
}

/// The replies of all clients, which each send their commands one after the other.
async fn ask_at_once(ports: &[u16], lines: &str) -> Vec<Reply> {
    let ask = |n: usize| async move {
        let mut client = Client::connect(ports[n % ports.len()]).await.unwrap();
        client.ask_all(&vec![commands_of(lines, n); REPEATS].concat(), 1).await
    };
    join_all((0..CLIENTS).map(ask)).await.concat()
}

async fn result_of(race: &Race, ports: &[u16]) -> (Vec<Reply>, Vec<Reply>) {
    let mut client = Client::fresh(ports[0], "2").await;
    client.ask_all(&commands_of(race.before, 0), 1).await;
    let mut replies = ask_at_once(ports, race.each).await;
    replies.sort();
    (replies, client.ask_all(&commands_of(race.after, 0), 1).await)
}

fn number(reply: &Reply) -> u64 {
    reply.text().parse().unwrap()
}

fn time_us(reply: &Reply) -> u64 {
    let Some([seconds, micros]) = reply.array() else { panic!("{reply:?} is no time") };
    number(seconds) * 1_000_000 + number(micros)
}

async fn cluster() -> (Nodes, [u16; 3]) {
    let (nodes, _) = Nodes::six_shards(3).await;
    let ports = [0, 1, 2].map(|at| nodes.resp_port(at));
    (nodes, ports)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn races_end_as_in_redis() {
    let Some(redis) = Redis::start().await else { return };
    let (nodes, ports) = cluster().await;
    for race in RACES {
        let theirs = result_of(race, &[redis.port]).await;
        assert_eq!(result_of(race, &ports).await, theirs, "{}", race.each);
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_on_own_keys_are_answered_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let (nodes, ports) = cluster().await;
    let seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    let theirs = redis.port;
    let compare = |n: usize| async move {
        let mut pair = Pair::connect(ports[n % ports.len()], theirs).await;
        let mut generator = Generator::new(seed.wrapping_add(n as u64));
        for command in generator.of_own_keys(&format!("client{n}:"), OWN_COMMANDS) {
            let result = pair.run(&command).await;
            assert!(result.is_ok(), "RAFTCACHE_SEED={seed}, client {n}: {result:?}");
        }
    };
    join_all((0..CLIENTS).map(compare)).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_follow_the_order_of_transactions() {
    let (nodes, ports) = cluster().await;
    for lines in ["MULTI;TIME;INCR a;EXEC", "MULTI;TIME;INCR b;GET n#;EXEC"] {
        let replies = ask_at_once(&ports, lines).await;
        let executed = replies.iter().filter_map(Reply::array);
        let mut times = Vec::from_iter(executed.map(|of| (of[1].integer(), time_us(&of[0]))));
        times.sort_unstable();
        assert_eq!(times.len(), CLIENTS * REPEATS, "{lines}: {replies:?}");
        assert!(times.is_sorted_by(|a, b| a.1 < b.1), "{lines}: {times:?}");
    }
    let mut client = Client::connect(ports[0]).await.unwrap();
    let alone = client.ask_all(&vec![words("TIME"); 500], 500).await;
    assert!(alone.iter().map(time_us).is_sorted_by(|a, b| a < b), "{alone:?}");
    drop(client);
    nodes.stop().await;
}
