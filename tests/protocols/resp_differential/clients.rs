//! `CLIENT` about other connections: what it tells of them, and what it does to them.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::one_shard as ours;

use crate::resp_differential::both::plain;
use crate::resp_differential::client::{Client, Words, words};
use crate::resp_differential::redis::{Oracle, Redis};
use crate::resp_differential::reply::Reply;

/// What a client does; after each command another looks at it.
const DONE: [&str; 21] = [
    "CLIENT SETNAME me",
    "GET k",
    "nosuch",
    "GET",
    "OBJECT nosuch k",
    "CLIENT",
    "OBJECT ENCODING k",
    "MULTI",
    "SET k v",
    "CLIENT INFO",
    "EXEC",
    "MULTI",
    "EXEC x",
    "MULTI",
    "DISCARD",
    "WATCH k",
    "UNWATCH",
    "CLIENT NO-EVICT on",
    "CLIENT INFO",
    "RESET",
    "CLIENT NO-EVICT off",
];

/// A field that the client is told of itself.
async fn own(client: &mut Client, name: &str) -> String {
    let info = client.ask(&words("CLIENT INFO")).await.text();
    let value = info.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
    value.expect("a field").to_owned()
}

fn same(what: &str, ours: &[String], theirs: &[String]) {
    assert_eq!(ours.len(), theirs.len(), "{what}");
    for (at, (ours, theirs)) in ours.iter().zip(theirs).enumerate() {
        assert_eq!(ours, theirs, "{what}, answer {at}; left is ours, right is Redis's");
    }
}

async fn looked_at(port: u16, protocol: &str) -> Vec<String> {
    let mut client = Client::fresh(port, protocol).await;
    let mut other = Client::fresh(port, protocol).await;
    let list = words(&format!("CLIENT LIST ID {}", own(&mut client, "id").await));
    let mut seen = Vec::new();
    for command in DONE {
        let answer = plain(&client.ask(&words(command)).await);
        let line = plain(&other.ask(&list).await);
        seen.push(format!("{command}: {answer}\n{line}"));
    }
    seen
}

/// Names and order of the fields too: libraries refuse names that they do not know, and miss others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_listed_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    for protocol in ["2", "3"] {
        let ours = looked_at(node.port, protocol).await;
        same(protocol, &ours, &looked_at(redis.port, protocol).await);
    }
}

/// Four clients, and one that asks for them by each filter and has them closed.
async fn closed(port: u16, protocol: &str, pipeline: bool) -> Vec<String> {
    let mut client = Client::fresh(port, protocol).await;
    let (id, local) = (own(&mut client, "id").await, own(&mut client, "laddr").await);
    let (mut others, mut ids, mut addresses) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..4 {
        let mut other = Client::fresh(port, protocol).await;
        ids.push(own(&mut other, "id").await);
        addresses.push(own(&mut other, "addr").await);
        others.push(other);
    }
    // Those of before leave in their own time.
    while client.ask(&words("CLIENT LIST")).await.text().lines().count() > 5 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let (first, second) = (&ids[0], &ids[1]);
    let (at_first, at_second) = (&addresses[0], &addresses[1]);
    let lines = [
        format!("CLIENT LIST ID {first} {second} 999999"),
        "CLIENT LIST TYPE normal".to_owned(),
        format!("CLIENT KILL ID {first} TYPE master"),
        format!("CLIENT KILL ID {first} ADDR {at_second}"),
        format!("CLIENT KILL ID {first} LADDR 1.2.3.4:5"),
        format!("CLIENT KILL ID {first} ADDR {at_first} LADDR {local} TYPE normal USER default"),
        format!("CLIENT KILL ID {first}"),
        format!("CLIENT LIST ID {first} {second}"),
        format!("CLIENT KILL {at_second}"),
        format!("CLIENT KILL {at_second}"),
        format!("CLIENT UNBLOCK {}", ids[2]),
        format!("CLIENT KILL ID {id}"),
        format!("CLIENT KILL LADDR {local}"),
        "CLIENT LIST".to_owned(),
    ];
    let commands: Vec<Words> = lines.iter().map(|line| words(line)).collect();
    let together = if pipeline { commands.len() } else { 1 };
    let answers = client.ask_all(&commands, together).await;
    let mut seen: Vec<String> = answers.iter().map(plain).collect();
    for mut other in others {
        seen.push(other.rest().await);
    }
    // Who asks for its own end hears the answer, and nothing more.
    client.send_bytes(b"CLIENT KILL TYPE normal SKIPME no\r\nPING\r\n").await;
    seen.push(client.rest().await);
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_found_and_closed_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    for (protocol, pipeline) in [("2", true), ("2", false), ("3", true), ("3", false)] {
        let ours = closed(node.port, protocol, pipeline).await;
        same(protocol, &ours, &closed(redis.port, protocol, pipeline).await);
    }
}

/// A client that writes, alone and in a transaction, while another has it wait.
async fn paused(port: u16, protocol: &str) -> Vec<String> {
    let mut client = Client::fresh(port, protocol).await;
    let mut writes = Client::fresh(port, protocol).await;
    let list = words(&format!("CLIENT LIST ID {}", own(&mut writes, "id").await));
    let mut seen = Vec::new();
    for (before, held) in [("PING", "SET k v\nGET k"), ("MULTI\nSET k w", "EXEC\nGET k")] {
        let before: Vec<Words> = before.lines().map(words).collect();
        let held: Vec<Words> = held.lines().map(words).collect();
        writes.ask_all(&before, 1).await;
        seen.push(plain(&client.ask(&words("CLIENT PAUSE 600000 WRITE")).await));
        writes.send_all(&held).await;
        let blocked = "blocked_clients:1\r\n";
        while !client.ask(&words("INFO clients")).await.text().contains(blocked) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        seen.push(plain(&client.ask(&list).await));
        for line in ["GET k", "CLIENT UNPAUSE"] {
            seen.push(plain(&client.ask(&words(line)).await));
        }
        for _ in &held {
            seen.push(plain(&writes.read().await));
        }
        seen.push(plain(&client.ask(&list).await));
    }
    let began = now();
    let all = [words("CLIENT PAUSE 300"), words("PING")];
    seen.extend(client.ask_all(&all, all.len()).await.iter().map(plain));
    assert!(began.elapsed() >= Duration::from_millis(250), "it waits for the end itself");
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_clients_up_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    for protocol in ["2", "3"] {
        let ours = paused(node.port, protocol).await;
        same(protocol, &ours, &paused(redis.port, protocol).await);
    }
}

/// The names of the clients that each filter finds.
async fn filtered(port: u16) -> Vec<String> {
    let (mut client, mut other) = (Client::fresh(port, "2").await, Client::fresh(port, "2").await);
    client.ask(&words("CLIENT SETNAME own")).await;
    for line in "SETNAME other,SETINFO LIB-NAME lib,SETINFO LIB-VER 1,CAPA redirect x,NO-TOUCH on"
        .split(',')
    {
        other.ask(&words(&format!("CLIENT {line}"))).await;
    }
    let filters = "NAME other,LIB-NAME lib,LIB-VER 1,CAPA r,FLAGS T,FLAGS N,FLAGS Te,DB 0,DB 1,IP 127.0.0.1,\
        USER default SKIPME yes,TYPE normal NAME own,DB 0 MAXAGE 999,DB 0 IDLE 999";
    let mut seen = Vec::new();
    for filter in filters.split(',').flat_map(|it| [it.to_owned(), format!("NOT-{it}")]) {
        let list = client.ask(&words(&format!("CLIENT LIST {filter}"))).await.text();
        let names = list.split(' ').filter(|field| field.starts_with("name=o"));
        seen.push(format!("{filter}: {:?}", Vec::from_iter(names)));
    }
    seen.push(plain(&client.ask(&words("CLIENT KILL LIB-NAME lib")).await));
    seen.push(other.rest().await);
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn filters_find_the_clients_that_valkey_finds() {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let node = ours::serve().await;
    same("filters", &filtered(node.port).await, &filtered(valkey.port).await);
}

/// The lines of `MONITOR`, without times and addresses.
async fn monitored(port: u16, protocol: &str) -> Vec<String> {
    let (mut monitor, mut client) =
        (Client::fresh(port, protocol).await, Client::fresh(port, "2").await);
    let mut seen = vec![plain(&monitor.ask(&words("MONITOR")).await)];
    let script = "set k v\nGET\nnosuch\nINCR k\nAUTH user secret\nCONFIG GET port\nMULTI\nRPUSH l a\nEXEC\nMULTI\nGET k\n\
                  DISCARD\nBLPOP l 0\nEVAL return 0\nPUBLISH c m";
    let mut commands: Vec<Words> = script.lines().map(words).collect();
    commands.push(vec![b"ECHO".to_vec(), (0..=255).collect()]);
    client.ask_all(&commands, commands.len()).await;
    while !seen.last().unwrap().contains("ECHO") {
        let Reply::Simple(line) = monitor.read().await else { panic!("no status") };
        seen.push(str::from_utf8(&line).unwrap().split_once("] ").unwrap().1.to_owned());
    }
    for line in ["RESET", "PING", "PING"] {
        seen.push(plain(&monitor.ask(&words(line)).await));
    }
    seen
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_gets_the_lines_of_redis() {
    let Some(redis) = Redis::start().await else { return };
    let (_node, port) = super::lua::node().await;
    for protocol in ["2", "3"] {
        same(protocol, &monitored(port, protocol).await, &monitored(redis.port, protocol).await);
    }
}
