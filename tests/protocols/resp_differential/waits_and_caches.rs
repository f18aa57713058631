//! `WAIT`, `CLIENT PAUSE WRITE` and the invalidations around a read. Three nodes stand against Valkey with two replicas.

use raftcache_core::types::Slot;
use raftcache_test_support::harness::FORMS;
use raftcache_test_support::process::until;

use super::both::{differences, plain};
use super::client::{Client, Words, words};
use super::redis::{Oracle, Redis};
use crate::resp::nodes::Nodes;

const WAITS: &[&str] = &[
    "WAIT 2 0;SET a 1;WAIT 2 0;WAIT 2 60000;WAIT 0 0;WAIT -1 0;WAIT 3 1;MSET a 1 b 2 c 3;WAIT 2 0;GET b",
    "EVAL return(redis.call('hincrby',KEYS[1],ARGV[1],1)) 1 lock owner;WAIT 2 60000",
    "MULTI;SET a 1;SET b 1;EXEC;WAIT 2 0;MULTI;WAIT 2 0;WAIT 9 0;EXEC",
    "WAIT x 0;WAIT 1 x;WAIT 1 -1;WAIT 1 1.5;WAIT 1",
];

/// Pipelines of a tracking client `t` and a writer `w`. `KEY` is a new key.
const READS: &[&str] = &[
    "t SET KEY 2|t GET KEY",
    "t SET KEY 2;GET KEY",
    "t GET KEY|t SET KEY 2|t GET KEY",
    "t GET KEY|t SET KEY 2;GET KEY;INCR KEY;GET KEY",
    "w SET KEY 1|w SET KEY 2|t MGET KEY a b c",
    "t HSET KEY f 1;HGETALL KEY",
    "w SET KEY 1|t DEL KEY;GET KEY",
    "t MULTI;SET KEY 1;SET KEY 2;SET a 1;GET KEY;EXEC",
    // As rueidis reads.
    "w HSET KEY f 1|t MULTI;PTTL KEY;HGET KEY f;EXEC",
    "t SELECT 1;SET KEY 1;GET KEY",
    // These reads are outdated.
    "t GET KEY;SET KEY 1",
    "t MULTI;SET KEY 1;GET KEY;DEL KEY;EXEC",
    "t SET KEY 1|t MULTI;GET KEY;EXEC|w DEL KEY",
];

const READER: &str = "#!lua flags=no-writes\nreturn redis.call('exists', 'absent')";
const WRITER: &str = "#!lua\nreturn 1";
const LIBRARY: &str = "#!lua name=paused
redis.register_function{function_name='reads', callback=function() return 1 end, flags={'no-writes'}}
redis.register_function('writes', function() return 2 end)";

/// Splits a pipeline, and puts in the texts of the scripts.
fn commands(line: &str) -> Vec<Words> {
    let text = |word: Vec<u8>| match &word[..] {
        b"READER" => READER.as_bytes().to_vec(),
        b"WRITER" => WRITER.as_bytes().to_vec(),
        b"LIBRARY" => LIBRARY.as_bytes().to_vec(),
        _ => word,
    };
    line.split(';').map(|command| words(command).into_iter().map(text).collect()).collect()
}

/// The replies of a pipeline, and the pushes before and between them.
async fn run(client: &mut Client, line: &str) -> Vec<String> {
    let (commands, mut frames) = (commands(line), Vec::<String>::new());
    client.send_all(&commands).await;
    while frames.iter().filter(|frame| !frame.starts_with('>')).count() < commands.len() {
        frames.push(plain(&client.read().await));
    }
    frames
}

async fn connect(port: u16, line: &str) -> Client {
    let mut client = Client::connect(port).await.unwrap();
    run(&mut client, line).await;
    client
}

async fn until_info_has(client: &mut Client, section: &str, field: &str) {
    let info = words(&format!("INFO {section}"));
    until(field, FORMS, async || client.ask(&info).await.text().contains(field).then_some(()))
        .await;
}

/// An invalidation does not wait for a running command, so it can pass the reply of the write that caused it. This undoes
/// that race. The order of invalidations and the replies of reads stays as it was received.
fn with_write_replies_first(line: &str, frames: Vec<String>) -> Vec<String> {
    let (mut commands, mut ordered) = (line.split(';'), Vec::<String>::new());
    for frame in frames {
        let command = if frame.starts_with('>') { "" } else { commands.next().unwrap() };
        let is_write =
            ["SET ", "HSET ", "INCR ", "DEL "].iter().any(|name| command.starts_with(name));
        let passed = ordered.iter().rev().take_while(|frame| frame.starts_with('>')).count();
        let has_written = is_write && frame != "+QUEUED";
        ordered.insert(ordered.len() - if has_written { passed } else { 0 }, frame);
    }
    ordered
}

/// What the tracking client receives, also for a last write of another client. `None` if everything was invalidated.
async fn invalidations(port: u16, case: &str, key: &str) -> Option<Vec<String>> {
    let mut tracking = connect(port, "HELLO 3;CLIENT TRACKING on").await;
    let mut writer = connect(port, "PING").await;
    let mut frames = Vec::new();
    for (number, steps) in [case, "w SET KEY last"].into_iter().enumerate() {
        for step in steps.replace("KEY", key).split('|') {
            let client = if step.starts_with('t') { &mut tracking } else { &mut writer };
            let line = &step[2..];
            frames.extend(with_write_replies_first(line, run(client, line).await));
        }
        // The feed has passed the steps when it reports a later write of their slot.
        let marker = format!("{{{key}}}{number}");
        let mut watcher =
            connect(port, &format!("HELLO 3;CLIENT TRACKING on BCAST PREFIX {marker}")).await;
        run(&mut writer, &format!("SET {marker} 1")).await;
        if !plain(&watcher.read().await).contains(&marker) {
            return None;
        }
        for _ in 0..2 {
            frames.extend(
                run(&mut tracking, "PING").await.into_iter().filter(|frame| frame.starts_with('>')),
            );
        }
    }
    let is_exact = frames.iter().all(|frame| !frame.starts_with('>') || frame.contains(key));
    is_exact.then(|| frames.iter().map(|frame| frame.replace(key, "KEY")).collect())
}

async fn tracking_transcript(port: u16) -> Vec<String> {
    let _keeps_feed_open = connect(port, "CLIENT TRACKING on").await;
    let (mut lines, mut keys) = (Vec::new(), 0);
    for case in READS {
        let frames = until(case, FORMS, async || {
            keys += 1;
            invalidations(port, case, &format!("tracked{keys}")).await
        })
        .await;
        lines.push(format!("{case}: {}", frames.join(" ")));
    }
    lines
}

/// The code is loaded at `other`, so that the paused node must look it up.
async fn pause_transcript(port: u16, other: u16) -> Vec<String> {
    let loads = commands("SCRIPT LOAD READER;SCRIPT LOAD WRITER;FUNCTION LOAD LIBRARY");
    let loaded = connect(other, "PING").await.ask_all(&loads, 1).await;
    let mut held = Vec::new();
    let mut queued = connect(port, "MULTI;FCALL reads 0;FCALL writes 0").await;
    let mut admin = connect(port, "CLIENT PAUSE 600000 WRITE").await;
    let reads = format!(
        "EVAL READER 0;EVALSHA {} 0;FCALL reads 0;FCALL_RO reads 0;EVAL_RO return(1) 0",
        loaded[0].text()
    );
    let mut lines = run(&mut admin, &format!("{reads};MULTI;{reads};EXEC")).await;
    let by_digest = format!("EVALSHA {} 0", loaded[1].text());
    for line in
        ["EVAL WRITER 0", "EVAL return(1) 0", by_digest.as_str(), "FCALL writes 0", "PUBLISH c m"]
    {
        let mut client = connect(port, "PING").await;
        client.send_all(&commands(line)).await;
        held.push(client);
    }
    queued.send(&words("EXEC")).await;
    held.push(queued);
    until_info_has(&mut admin, "clients", &format!("blocked_clients:{}\r", held.len())).await;
    run(&mut admin, "CLIENT UNPAUSE").await;
    for client in &mut held {
        lines.push(plain(&client.read().await));
    }
    lines
}

async fn compare_on(shards: u16) {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    connect(valkey.port, "CONFIG SET repl-diskless-sync-delay 0").await;
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let replica = Redis::start_as(Oracle::Valkey9).await.unwrap();
        connect(replica.port, &format!("REPLICAOF 127.0.0.1 {}", valkey.port)).await;
        replicas.push(replica);
    }
    let nodes = Nodes::start(3, |config| {
        (config.cluster.shards, config.cluster.shard_size_max) = (shards, 64 << 20);
    })
    .await;
    let leader = nodes.leader_at(Slot(0)).await;
    let port = nodes.resp_port((leader + 1) % 3);
    assert_eq!(tracking_transcript(port).await, tracking_transcript(valkey.port).await);
    assert_eq!(
        pause_transcript(port, nodes.resp_port(leader)).await,
        pause_transcript(valkey.port, valkey.port).await
    );
    for port in [port, valkey.port] {
        until_info_has(&mut connect(port, "PING").await, "replication", "connected_slaves:2\r")
            .await;
    }
    for line in WAITS {
        let differ = differences(port, valkey.port, &commands(line)).await;
        assert!(differ.is_empty(), "{}", differ.join("\n"));
    }
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_answers_as_valkey() {
    compare_on(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_answer_as_valkey() {
    compare_on(6).await;
}
