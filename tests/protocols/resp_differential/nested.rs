//! Server commands in transactions, scripts and functions, and the errors of scripts.

use std::mem::discriminant;

use futures_util::future::join_all;
use raftcache_core::redis::command_table;
use raftcache_core::redis::row::{Row, Run};

use super::both::plain;
use super::client::{Client, Words, words};
use super::lua;
use super::redis::{Oracle, Redis};
use super::reply::Reply;
use crate::resp::nodes::Nodes;

/// Runs its arguments as a command.
const CALL: &str = "EVAL return(redis.pcall(unpack(ARGV))) 0";
const LOAD: &str = "FUNCTION LOAD REPLACE #!lua\tname=l\n\
    redis.register_function('f',function(_,args)return(redis.pcall(unpack(args)))end)";
/// The digest of `return(1)`.
const SHA: &str = "930269f31393d0be681588b6ab08dccee7d6bb67";

/// Each runs on a new connection, without keys, scripts or libraries. Another client subscribes to `news`.
const SEQUENCES: &[&str] = &[
    "MULTI;SET a 1;PUBSUB NUMSUB news x;INCR b;PUBSUB CHANNELS;SLOWLOG RESET;SLOWLOG GET 0;ACL WHOAMI;GET a;EXEC",
    "MULTI;CLIENT GETNAME;CLIENT SETNAME x;SET a 1;CLIENT GETNAME;CLIENT LIST ID 999999;MONITOR;AUTH no body;EXEC",
    "MULTI;SELECT 1;SET a 1;PUBSUB NUMPAT;SELECT 2;SET a 2;EXEC;GET a",
    "MULTI;CONFIG SET maxmemory-policy noeviction;SET a 1;CONFIG GET maxmemory-policy;EXEC",
    "MULTI;SUBSCRIBE x y;GET a;PING;PSUBSCRIBE z*;UNSUBSCRIBE x y;PUNSUBSCRIBE;EXEC;GET a",
    "MULTI;SUBSCRIBE x;PUBLISH x own;EXEC;UNSUBSCRIBE",
    "MULTI;SCRIPT EXISTS $SHA;SCRIPT LOAD return(1);EVALSHA $SHA 0;SCRIPT SHOW $SHA;SCRIPT FLUSH;SCRIPT KILL;EXEC;SCRIPT EXISTS $SHA",
    "WATCH a;MULTI;$LOAD;FCALL f 0 INCR a;FUNCTION DELETE l;FUNCTION KILL;EXEC;FCALL f 0",
    // An aborted transaction has no effect.
    "WATCH a;SET a 1;MULTI;CLIENT SETNAME x;SCRIPT LOAD return(1);$LOAD;ACL SETUSER aborted;SUBSCRIBE x;HELLO 3;EXEC;\
     CLIENT GETNAME;SCRIPT EXISTS $SHA;FUNCTION LIST;ACL GETUSER aborted",
    "WATCH a;SET a 1;MULTI;SCRIPT LOAD return(1);$LOAD;CLIENT TRACKING ON;FCALL f 0 PING;EVALSHA $SHA 0;EXEC;\
     SCRIPT EXISTS $SHA;FUNCTION LIST;CLIENT GETREDIR;MULTI;INCR a;EXEC",
    "$CALL PUBSUB NUMSUB news;$CALL COMMAND GETKEYS SET a 1;$CALL SLOWLOG GET 0;$CALL INFO nosuch;$LOAD;FCALL f 0 PUBSUB CHANNELS",
    "MULTI;MSET a 1 b 2 c 3 d 4;$CALL PUBSUB NUMSUB news;PUBSUB NUMPAT;EXEC",
    "EVAL_RO return(redis.call('info','server'):match('redis_version')) 0",
];

/// Arguments for the commands that would only refuse numbers.
const SAMPLES: &[&str] = &[
    "acl dryrun default ping",
    "client no-evict on",
    "client no-touch on",
    "client tracking on",
    "command getkeys get k",
    "commandlog get 1 slow",
    "config set slowlog-max-len 100",
    "waitaof 0 0 1",
];

fn commands(sequence: &str) -> Vec<Words> {
    let text = sequence.replace("$CALL", CALL).replace("$LOAD", LOAD).replace("$SHA", SHA);
    text.split(';').map(words).collect()
}

/// All that a new connection receives for these commands. A command may have several replies.
async fn received(port: u16, sequence: &str) -> Vec<Reply> {
    let mut client = Client::connect(port).await.unwrap();
    client.send_all(&commands(&format!("{sequence};RESET"))).await;
    let mut replies = Vec::new();
    loop {
        match client.read().await {
            Reply::Simple(text) if text == b"RESET" => return replies,
            reply => replies.push(reply),
        }
    }
}

async fn last_reply(port: u16, sequence: &str) -> Reply {
    received(port, sequence).await.pop().unwrap()
}

async fn compare_sequences(ours: u16, theirs: u16) {
    let mut subscribers = Vec::new();
    for port in [ours, theirs] {
        let mut client = Client::connect(port).await.unwrap();
        client.ask(&words("SUBSCRIBE news")).await;
        subscribers.push(client);
    }
    for protocol in [2, 3] {
        for sequence in SEQUENCES {
            let all = format!("HELLO {protocol};FLUSHALL;SCRIPT FLUSH;FUNCTION FLUSH;{sequence}");
            assert_eq!(received(ours, &all).await[1..], received(theirs, &all).await[1..], "{all}");
        }
    }
}

fn sample(row: &Row) -> String {
    let name = row.name.replace('|', " ");
    if let Some(line) = SAMPLES.iter().find(|line| line.starts_with(&format!("{name} "))) {
        return (*line).to_owned();
    }
    let missing = row.arity.unsigned_abs() as usize - name.split(' ').count();
    name + &" 1".repeat(missing)
}

/// Valkey's flags say where a command is served. There, a server command has the kind of reply that it has outside.
async fn check_row(ours: u16, valkey: u16, row: &Row) {
    let info = last_reply(valkey, &format!("COMMAND INFO {}", row.name)).await;
    let flags = info.array().unwrap()[0].array().map(|fields| plain(&fields[2]));
    let in_multi = flags.as_ref().map_or(row.in_multi, |flags| !flags.contains("no_multi"));
    let in_script = !flags.map_or(row.has_flag("noscript"), |flags| flags.contains("noscript"));
    let line = sample(row);
    let mut inside = Vec::new();
    let exec = last_reply(ours, &format!("MULTI;{line};EXEC")).await;
    assert_eq!(exec.array().is_some(), in_multi, "{line}: {exec:?}");
    inside.extend(exec.array().map(|replies| replies[0].clone()));
    let called = last_reply(ours, &format!("$CALL {line}")).await;
    let is_refused = called.error() == Some("ERR This Redis command is not allowed from script");
    assert_eq!(is_refused, !in_script, "{line}: {called:?}");
    inside.extend(in_script.then_some(called));
    for reply in inside {
        assert!(!reply.error().is_some_and(|text| text.contains(" here")), "{line}: {reply:?}");
        if matches!(row.run, Run::Server(_)) {
            let outside = last_reply(ours, &line).await;
            assert_eq!(reply.error(), outside.error(), "{line}");
            assert_eq!(discriminant(&reply), discriminant(&outside), "{line}");
        }
    }
}

async fn walk_the_table(ours: u16, valkey: u16) {
    // These are never queued, and Valkey's `EXEC` refuses `MONITOR`.
    let special = ["discard", "exec", "monitor", "multi", "quit", "reset", "watch"];
    for row in command_table::commands().iter().copied().chain(command_table::subcommands()) {
        if !special.contains(&row.name) && (row.subcommands.is_empty() || row.has_arity(1)) {
            check_row(ours, valkey, row).await;
        }
    }
}

async fn compare_errors(ours: u16, redis: u16) {
    let mut ours = Client::fresh(ours, "2").await;
    let mut theirs = Client::fresh(redis, "2").await;
    let mut differ = Vec::new();
    let mut library = String::from("#!lua name=errors");
    let mut calls: Vec<Words> = Vec::new();
    for (n, script) in include_str!("lua_errors.txt").lines().enumerate() {
        library += &format!("\nredis.register_function('e{n}', function() {script} end)");
        calls.push(vec!["EVAL".into(), script.into(), "0".into()]);
        calls.push(words(&format!("FCALL e{n} 0")));
    }
    calls.insert(0, vec!["FUNCTION".into(), "LOAD".into(), library.into()]);
    for call in calls {
        let replies = (ours.ask(&call).await, theirs.ask(&call).await);
        if replies.0 != replies.1 {
            differ.push(format!("{}: {replies:?}", call[1].escape_ascii()));
        }
    }
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}

/// Scripts hold their shards while `INFO` asks all of them. Each write must apply once (INV-6).
async fn twenty_clients_write_and_ask(port: u16) {
    let script = "redis.call('incr','a')redis.call('incr','b')return(redis.call('info'))";
    let sequence = format!("MULTI;INCR a;INFO;EVAL {script} 0;CLIENT LIST;WAIT 9 0;EXEC");
    last_reply(port, "FLUSHALL").await;
    for exec in join_all((0..20).map(|_| last_reply(port, &sequence))).await {
        let Some([_, info, from_script, clients, Reply::Integer(_)]) = exec.array() else {
            panic!("{exec:?}")
        };
        assert!(info.text().contains("# Keyspace") && from_script.text().contains("# Keyspace"));
        assert!(clients.text().contains("cmd=exec"), "{clients:?}");
    }
    assert_eq!(plain(&last_reply(port, "MGET a b").await), r#"["40", "20"]"#);
}

async fn rights_hold(port: u16) {
    let setup = "MSET {t}own 1 {t}secret 2;ACL SETUSER app on nopass ~{t}own +@all -info";
    assert_eq!(last_reply(port, setup).await.error(), None);
    for (sequence, expected) in [
        (
            "AUTH app x;$CALL INFO",
            "ERR ACL failure in script: User app has no permissions to run the 'info' command",
        ),
        ("AUTH app x;MULTI;INFO;EXEC", "EXECABORT"),
        ("MULTI;AUTH app x;ACL WHOAMI;INFO;EXEC", "[+OK, \"app\", -NOPERM"),
        ("MULTI;AUTH app x;GET {t}secret;EXEC", "EXECABORT"),
        ("MULTI;HELLO 2 AUTH app x;$CALL GET {t}secret;EXEC", "EXECABORT"),
        ("$CALL CLUSTERSCAN 0 SLOT 15891", "{t}secret"),
        ("AUTH app x;$CALL CLUSTERSCAN 0 SLOT 15891", "[\"{t}own\"]"),
    ] {
        let reply = plain(&last_reply(port, sequence).await).replace('\\', "");
        assert!(reply.contains(expected), "{sequence}: {reply}");
    }
}

async fn compare(port: u16) {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let Some(redis) = Redis::start().await else { return };
    compare_sequences(port, valkey.port).await;
    twenty_clients_write_and_ask(port).await;
    walk_the_table(port, valkey.port).await;
    rights_hold(port).await;
    compare_errors(port, redis.port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_serves_them_where_valkey_does() {
    let (_node, port) = lua::node().await;
    compare(port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_serve_them_where_valkey_does() {
    let (nodes, at) = Nodes::six_shards(3).await;
    compare(nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port()).await;
    nodes.stop().await;
}

/// INV-8.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replies_of_server_commands_are_bounded() {
    let node = raftcache_test_support::one_shard::serve_with(|limits| {
        limits.resp.output_size_max = 64 << 10
    })
    .await;
    let exec = last_reply(node.port, "MULTI;COMMAND;CLIENT SETNAME x;INCR a;EXEC").await;
    let Some([Reply::Array(_), not_run, Reply::Integer(1)]) = exec.array() else {
        panic!("{exec:?}")
    };
    assert!(not_run.error().unwrap().contains("resp.output_size_max"), "{not_run:?}");
}
