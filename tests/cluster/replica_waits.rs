//! `WAIT`, `WAITAOF` and `connected_slaves` while nodes are paused or dead.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::{Cmd, Connection, FromRedisValue, Value};

use crate::half_a_turn;

fn connect(cluster: &ProcessCluster) -> Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp)).unwrap();
    let connection = client.get_connection().unwrap();
    connection.set_read_timeout(Some(FORMS)).unwrap();
    connection
}

fn command(line: &str) -> Cmd {
    let mut command = Cmd::new();
    command.arg(Vec::from_iter(line.split(' ')));
    command
}

fn ask<T: FromRedisValue>(client: &mut Connection, line: &str) -> T {
    command(line).query(client).unwrap()
}

fn send(client: &mut Connection, line: &str) {
    client.send_packed_command(&command(line).get_packed_command()).unwrap();
}

/// A new connection that has written `key`, perhaps after an election.
async fn writer(cluster: &ProcessCluster, key: usize) -> Connection {
    let (mut client, set) = (connect(cluster), command(&format!("SET key{key} v")));
    until("a write", FORMS, async || set.query::<()>(&mut client).ok()).await;
    client
}

async fn until_info_has(cluster: &ProcessCluster, field: &str) {
    let (mut client, line) = (connect(cluster), format!("{field}\r"));
    until(field, FORMS, async || {
        ask::<String>(&mut client, "INFO clients replication").contains(&line).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_lasts_until_the_paused_replica_has_the_write() {
    let _turn = half_a_turn().await;
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 5, shards: 1, ..Shape::new("wal-async") }).await;
    until_info_has(&cluster, "connected_slaves:4").await;
    assert_eq!(ask::<(u8, u8)>(&mut writer(&cluster, 0).await, "WAITAOF 1 4 0"), (1, 4));

    cluster.process(4).signal("STOP");
    let mut client = writer(&cluster, 0).await;
    assert_eq!(ask::<u8>(&mut client, "WAIT 3 0"), 3);
    let began = now();
    assert!(ask::<u8>(&mut client, "WAIT 4 300") < 4);
    assert!(began.elapsed() >= Duration::from_millis(300));
    assert!(ask::<u8>(&mut client, "WAIT 5 0") < 4, "more than the cluster has");
    let (queued,): (u8,) =
        redis::pipe().atomic().add_command(command("WAIT 4 0")).query(&mut client).unwrap();
    assert!(queued < 4);

    let mut waiting = Vec::new();
    for key in 0..20 {
        let mut client = writer(&cluster, key).await;
        send(&mut client, "WAIT 4 0");
        waiting.push(client);
    }
    let id: u64 = ask(&mut client, "CLIENT ID");
    send(&mut client, "WAIT 4 0");
    until_info_has(&cluster, "blocked_clients:21").await;
    until_info_has(&cluster, "connected_slaves:3").await;
    assert_eq!(ask::<u8>(&mut connect(&cluster), &format!("CLIENT UNBLOCK {id}")), 1);
    assert!(matches!(client.recv_response().unwrap(), Value::Int(2 | 3)));
    waiting.truncate(10);
    until_info_has(&cluster, "blocked_clients:10").await;

    cluster.process(4).signal("CONT");
    for client in &mut waiting {
        assert_eq!(client.recv_response().unwrap(), Value::Int(4));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_node_delays_only_the_writers_of_its_shards() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "cluster.replicas=3"];
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 4, shards: 4, flags, ..Shape::new("wal") }).await;
    until_info_has(&cluster, "connected_slaves:2").await;
    cluster.kill(3);
    until_info_has(&cluster, "connected_slaves:1").await;
    let mut key = 0;
    for followers in [2, 1] {
        until("a shard with so many followers", FORMS, async || {
            key += 1;
            (ask::<u8>(&mut writer(&cluster, key).await, "WAIT 2 100") == followers).then_some(())
        })
        .await;
    }
}

/// Redisson throws if `INFO` names a replica and `WAIT` counts none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_nodes_are_no_replicas() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "cluster.replicas=1"];
    let cluster = ProcessCluster::start(Shape { shards: 3, flags, ..Shape::new("wal") }).await;
    let mut client = writer(&cluster, 0).await;
    assert!(ask::<String>(&mut client, "INFO replication").contains("connected_slaves:0\r"));
    assert_eq!(ask::<u8>(&mut client, "WAIT 1 0"), 0);
    assert_eq!(ask::<(u8, u8)>(&mut client, "WAITAOF 1 0 1000"), (1, 0));
}
