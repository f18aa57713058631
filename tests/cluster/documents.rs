//! JSON documents and Bloom filters on real processes: under kills of their leaders, and in the change feed.

use std::cell::{Cell, RefCell};
use std::ops::Range;

use futures_util::future::join_all;
use raftcache_client::{CallReply, Client, Outcome};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::backup::connect;
use crate::collection_transfers::call;
use crate::half_a_turn;
use crate::kill::leads_most;

const CLIENTS: u64 = 20;
const KILLS: usize = 3;
/// Rounds of all clients together, before and after each kill.
const ROUNDS_A_PHASE: usize = 100;

/// The client retries under a request id, so no outcome may stay unknown (INV-6).
async fn acknowledged(client: &Client, line: &str) -> CallReply {
    until(line, FORMS, async || match client.call(line.split(' ')).await {
        Ok(CallReply::Error(error)) => panic!("{line}: {error}"),
        Ok(reply) => Some(reply),
        Err(error) => {
            assert_eq!(error.outcome, Outcome::Rejected, "{line}: {error}");
            None
        }
    })
    .await
}

/// Runs a command on many items, and counts the replies that are true.
async fn count_true(client: &Client, command: &str, items: &[u64]) -> usize {
    let mut count = 0;
    for part in items.chunks(250) {
        let items = String::from_iter(part.iter().map(|item| format!(" {item}")));
        let reply = call(client, &format!("{command}{items}")).await;
        let CallReply::Array(flags) = reply else { panic!("{reply:?}") };
        count += flags.iter().filter(|flag| **flag == CallReply::Bool(true)).count();
    }
    count
}

async fn numbers_at(client: &Client, path: &str) -> Vec<u64> {
    let reply = call(client, &format!("JSON.GET cart {path}")).await;
    let CallReply::Value(text) = reply else { panic!("{reply:?}") };
    serde_json::from_slice(&text).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_leaders_lose_and_double_no_edit_and_forget_no_item() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    let clients = join_all((0..CLIENTS).map(|_| connect(&cluster))).await;
    call(&clients[0], r#"JSON.SET cart $ {"items":[],"count":0}"#).await;
    call(&clients[0], "BF.RESERVE seen 0.000001 100").await;
    let (done, has_ended) = (RefCell::new(Vec::new()), Cell::new(false));
    let work = async |number: u64| {
        let client = &clients[number as usize];
        for item in (number..).step_by(CLIENTS as usize).take_while(|_| !has_ended.get()) {
            acknowledged(client, &format!("JSON.ARRAPPEND cart $.items {item}")).await;
            acknowledged(client, "JSON.NUMINCRBY cart $.count 1").await;
            acknowledged(client, &format!("BF.ADD seen {item}")).await;
            // Mostly the item of another client.
            let latest = done.borrow().last().copied().unwrap_or(item);
            done.borrow_mut().push(item);
            let reply = acknowledged(client, &format!("BF.EXISTS seen {latest}")).await;
            assert_eq!(reply, CallReply::Bool(true), "item {latest}");
        }
    };
    let progress = async || {
        let goal = done.borrow().len() + ROUNDS_A_PHASE;
        until("the clients go on", FORMS, async || (done.borrow().len() >= goal).then_some(()))
            .await;
    };
    let kill_leaders = async {
        for _ in 0..KILLS {
            progress().await;
            let find = async || Some(leads_most(&cluster).await).filter(|(_, led)| *led == 1);
            let (leader, _) = until("the shard has a leader", FORMS, find).await;
            cluster.kill(leader);
            progress().await;
            cluster.launch(leader);
            cluster.ready(leader).await;
        }
        has_ended.set(true);
    };
    tokio::join!(join_all((0..CLIENTS).map(work)), Box::pin(kill_leaders));

    let (mut done, mut stored) = (done.take(), numbers_at(&clients[0], "$.items[*]").await);
    println!("{} rounds", done.len());
    // The sort is stable, so the order of each client's items is compared too.
    done.sort_by_key(|item| item % CLIENTS);
    stored.sort_by_key(|item| item % CLIENTS);
    assert_eq!(stored, done);
    assert_eq!(numbers_at(&clients[0], "$.count").await, [done.len() as u64]);
    assert_eq!(count_true(&clients[0], "BF.MEXISTS seen", &done).await, done.len());
    cluster.converged().await;
}

/// The hash has no random seed, so the counts are the same in every run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn false_positives_keep_their_rate_at_ten_times_the_first_capacity() {
    const CAPACITY: u64 = 5_000;
    const ABSENT: Range<u64> = 1_000_000..1_100_000;
    const RATE: f64 = 0.01;
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    let (added, absent) = (Vec::from_iter(0..10 * CAPACITY), Vec::from_iter(ABSENT));
    call(&client, &format!("BF.RESERVE seen {RATE} {CAPACITY}")).await;
    count_true(&client, "BF.MADD seen", &added).await;
    assert_eq!(count_true(&client, "BF.MEXISTS seen", &added).await, added.len());
    let measured =
        count_true(&client, "BF.MEXISTS seen", &absent).await as f64 / absent.len() as f64;
    println!("asked for {RATE}, measured {measured}");
    assert!(measured <= RATE);
}

/// Sends inline commands, and reads until these lines have arrived in this order.
async fn expect_lines(socket: &mut BufReader<TcpStream>, commands: &str, expected: &[&str]) {
    socket.write_all(commands.as_bytes()).await.unwrap();
    let mut text = String::new();
    for line in expected {
        while !text.ends_with(&format!("{line}\r\n")) {
            let read = tokio::time::timeout(FORMS, socket.read_line(&mut text)).await;
            assert!(matches!(read, Ok(Ok(1..))), "no {line} in {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edits_invalidate_caches_and_notify_subscribers() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    let open = async || BufReader::new(TcpStream::connect(&cluster.members[0].resp).await.unwrap());
    let (mut cache, mut subscriber) = (open().await, open().await);
    let subscribe = "CONFIG SET notify-keyspace-events Kd\nSUBSCRIBE __keyspace@0__:cart\n";
    expect_lines(&mut subscriber, subscribe, &["+OK", ":1"]).await;
    expect_lines(&mut cache, "HELLO 3\nCLIENT TRACKING on\n", &["+OK"]).await;
    for line in [
        r#"json.set cart $ {"b":true,"l":[],"n":1,"s":""}"#,
        "json.toggle cart $.b",
        "json.numincrby cart $.n 1",
        "json.nummultby cart $.n 2",
        r#"json.strappend cart $.s "x""#,
        "json.arrappend cart $.l 1 2",
        "json.arrinsert cart $.l 0 0",
        "json.arrpop cart $.l",
        "json.arrtrim cart $.l 0 0",
        "json.merge cart $.n 5",
        "json.clear cart $.l",
        "json.del cart $.l",
        "bf.add seen a",
        "bf.madd seen b c",
        "bf.insert seen items d",
    ] {
        expect_lines(&mut cache, "JSON.GET cart\nBF.EXISTS seen a\nPING\n", &["+PONG"]).await;
        call(&client, line).await;
        // After a stall of the machine, the push names no key.
        expect_lines(&mut cache, "", &["invalidate"]).await;
        if let Some((event, _)) = line.split_once(" cart ") {
            expect_lines(&mut subscriber, "", &["message", event]).await;
        }
    }
}
