//! `OBJECT IDLETIME`: which commands end an idle time, wherever they run.

use std::time::Duration;

use raftcache_base::runtime::clock::now;

use super::client::{Client, words};
use super::redis::{Oracle, Redis};
use crate::resp::nodes::Nodes;

/// Each has a string `@` of its own.
const CASES: &[&str] = &[
    "TTL @;TYPE @;EXISTS @;MEMORY USAGE @;OBJECT IDLETIME @;OBJECT FREQ @;WATCH @;UNWATCH;KEYS *",
    "CLIENT NO-TOUCH ON;GET @;GETBIT @ 1",
    "EVAL return(redis.call('TTL',KEYS[1])) 1 @",
    "MULTI;TTL @;INCR {@}n;EXEC",
    "GET @",
    "STRLEN @",
    "GETBIT @ 1",
    "MGET a b c @",
    "TOUCH @",
    "SET @ 2",
    "SETNX @ 2",
    "SETBIT @ 0 0",
    "BITOP OR a b c @",
    "COPY @ b REPLACE",
    "MULTI;GET @;INCR {@}n;EXEC",
    "MULTI;GET @;GET a;EXEC",
    "CLIENT NO-TOUCH ON;MULTI;GET @;GETBIT @ 1;EXEC",
    "MULTI;BITCOUNT @;DEL a b c;EXEC",
    "EVAL return(redis.call('GET',KEYS[1])) 1 @",
    "EVAL return(redis.call('SETNX',KEYS[1],2)) 1 @",
    "RPUSH list @;SORT list BY nosort GET *",
];
/// Keys that are read after `READONLY`. Followers serve some of them.
const STALE_KEYS: usize = 12;

/// The idle time alone, behind a write, in a transaction and in a script.
async fn idle_times(client: &mut Client, key: &str) -> [i64; 4] {
    let lines = "OBJECT IDLETIME @;DEL {@}n;OBJECT IDLETIME @;MULTI;DEL n;OBJECT IDLETIME @;EXEC;\
        EVAL return(redis.call('OBJECT','IDLETIME',KEYS[1])) 1 @";
    let commands = Vec::from_iter(lines.replace('@', key).split(';').map(words));
    let replies = client.ask_all(&commands, commands.len()).await;
    [&replies[0], &replies[2], &replies[6].array().unwrap()[1], &replies[7]]
        .map(|reply| reply.integer().unwrap())
}

async fn wait_for(client: &mut Client, key: &str, holds: impl Fn(i64) -> bool) {
    let (command, began) = (words(&format!("OBJECT IDLETIME {key}")), now());
    while !holds(client.ask(&command).await.integer().unwrap()) {
        assert!(now() - began < Duration::from_secs(60), "the idle time of {key}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// For each case, whether its key has stayed idle.
async fn stays_idle(port: u16) -> Vec<(&'static str, [bool; 4])> {
    let (mut client, began) = (Client::fresh(port, "2").await, now());
    let keys = Vec::from_iter((0..CASES.len() + STALE_KEYS).map(|n| format!("k{n}")));
    client.ask(&words(&format!("MSET {} 1", keys.join(" 1 ")))).await;
    for key in &keys {
        wait_for(&mut client, key, |seconds| seconds >= 3).await;
    }
    // Redis rounds both ends down.
    assert!(now() - began >= Duration::from_secs(2));
    let mut found = Vec::new();
    for (case, key) in CASES.iter().zip(&keys) {
        let (commands, used) =
            (Vec::from_iter(case.replace('@', key).split(';').map(words)), now());
        Client::connect(port).await.unwrap().ask_all(&commands, 1).await;
        let times = idle_times(&mut client, key).await;
        found.push((*case, times.map(|seconds| seconds > (now() - used).as_secs() as i64 + 1)));
    }
    let (stale, used) = (&keys[CASES.len()..], now());
    client.ask(&words("READONLY")).await;
    client.ask_all(&Vec::from_iter(stale.iter().map(|key| words(&format!("GET {key}")))), 1).await;
    for key in stale {
        wait_for(&mut client, key, |seconds| seconds <= (now() - used).as_secs() as i64).await;
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_that_end_an_idle_time_are_those_of_valkey() {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let one = Nodes::start(1, |config| config.cluster.shards = 1).await;
    let (six, at) = Nodes::six_shards(3).await;
    let (theirs, of_one, of_six) = tokio::join!(
        stays_idle(valkey.port),
        stays_idle(one.resp_port(0)),
        stays_idle(six.resp_port(at))
    );
    assert_eq!(of_one, theirs);
    assert_eq!(of_six, theirs);

    let mut replies = Vec::new();
    for port in [one.resp_port(0), valkey.port] {
        let mut client = Client::connect(port).await.unwrap();
        client.ask(&words("CONFIG SET maxmemory-policy allkeys-lfu")).await;
        let in_script = words("EVAL return(redis.pcall('OBJECT','FREQ',KEYS[1])) 1 k0");
        let began = now();
        while client.ask(&in_script).await.integer().is_none() {
            assert!(now() - began < Duration::from_secs(60), "a script gets no frequency");
        }
        replies.push(
            client.ask_all(&["OBJECT IDLETIME k0", "OBJECT IDLETIME absent"].map(words), 1).await,
        );
    }
    assert_eq!(replies[0], replies[1]);
    one.stop().await;
    six.stop().await;
}
