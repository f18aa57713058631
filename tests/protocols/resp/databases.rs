//! Databases 0 to 15 over RESP, and what gRPC sees of them.

use std::sync::Mutex;

use raftcache_client::{Client as GrpcClient, Consistency, Options};
use raftcache_core::types::Database;
use raftcache_core::types::slot::slot_of;

use crate::resp::client::{Client, Reply, bulk, error, ok};
use crate::resp::nodes::Nodes;

async fn expect(client: &mut Client, steps: &[(&str, Reply)]) {
    for (line, reply) in steps {
        assert_eq!(&client.ask(line).await, reply, "{line}");
    }
}

fn array(items: &[Reply]) -> Reply {
    Reply::Many('*', items.to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_database_is_a_key_space_of_its_own() {
    let nodes = Nodes::start(3, |config| config.resp.standalone = false).await;
    let mut client = nodes.client(0).await;
    let in_slot = format!("CLUSTER GETKEYSINSLOT {} 9", slot_of(b"k").0);
    let steps = [
        ("MSET k zero other zero", ok()),
        ("SELECT 1", ok()),
        ("GET k", Reply::Nil),
        ("RANDOMKEY", Reply::Nil),
        ("SET k one EX 100", ok()),
        ("DBSIZE", Reply::Integer(1)),
        ("KEYS k*", array(&[bulk("k")])),
        ("SCAN 0", array(&[bulk("0"), array(&[bulk("k")])])),
        (in_slot.as_str(), array(&[bulk("k")])),
        ("MOVE k 0", Reply::Integer(0)),
        ("MOVE k 1", error("ERR source and destination objects are the same")),
        ("COPY k k DB 2", Reply::Integer(1)),
        ("MOVE k 15", Reply::Integer(1)),
        ("MOVE k 15", Reply::Integer(0)),
        ("SELECT 15", ok()),
        ("GET k", bulk("one")),
        ("FLUSHDB", ok()),
        ("DBSIZE", Reply::Integer(0)),
        ("SELECT 2", ok()),
        ("PERSIST k", Reply::Integer(1)),
    ];
    expect(&mut client, &steps).await;
    assert!(client.ask("CLIENT INFO").await.text().contains(" db=2 "));
    client.ask("RESET").await;
    let steps = [
        ("GET k", bulk("zero")),
        ("FLUSHALL", ok()),
        ("SELECT 2", ok()),
        ("DBSIZE", Reply::Integer(0)),
    ];
    expect(&mut client, &steps).await;
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn select_in_a_transaction_counts_only_if_it_is_applied() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    let queued = || Reply::Simple("QUEUED".to_owned());
    let steps = [
        ("MULTI", ok()),
        ("SET k zero", queued()),
        ("SELECT 1", queued()),
        ("SET k one", queued()),
        ("EXEC", array(&[ok(), ok(), ok()])),
        ("WATCH k", ok()),
        ("SET k changed", ok()),
        ("MULTI", ok()),
        ("SELECT 0", queued()),
    ];
    expect(&mut client, &steps).await;
    client.ask("EXEC").await;
    assert_eq!(client.ask("GET k").await, bulk("changed"));
    let info = client.ask("INFO keyspace").await;
    let lines = Vec::from_iter(info.text().lines().skip(1));
    assert_eq!(lines, ["db0:keys=1,expires=0,avg_ttl=0", "db1:keys=1,expires=0,avg_ttl=0"]);
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_sees_and_flushes_database_0_only() {
    const KEYS: i64 = 10_000;
    let address = Mutex::new(String::new());
    let nodes =
        Nodes::start(1, |config| *address.lock().unwrap() = config.listen.grpc.to_string()).await;
    let options = Options::new([address.into_inner().unwrap()]);
    let (grpc, mut client) = (GrpcClient::connect(options).await.unwrap(), nodes.client(0).await);
    // All in one shard, and more than one step of a flush looks at.
    for database in ["SELECT 0", "SELECT 1"] {
        assert_eq!(client.ask(database).await, ok());
        for first in (0..KEYS).step_by(500) {
            let pairs = Vec::from_iter((first..first + 500).map(|n| format!("{{k}}{n} v")));
            assert_eq!(client.ask(&format!("MSET {}", pairs.join(" "))).await, ok());
        }
    }
    assert_eq!(client.ask("SET k one").await, ok());
    let imitation = Database::new(1).unwrap().stored_key("k".into()).to_vec();
    assert!(
        grpc.get("k").await.unwrap().is_none() && grpc.get(&imitation).await.unwrap().is_none()
    );
    grpc.set(&imitation, "zero").await.unwrap();
    assert_eq!(grpc.get(&imitation).await.unwrap().unwrap().value.as_bytes(), b"zero");
    assert_eq!(grpc.size(Consistency::Linearizable).await.unwrap(), KEYS.unsigned_abs() + 1);
    grpc.flush().await.unwrap();
    assert_eq!(grpc.size(Consistency::Linearizable).await.unwrap(), 0);
    expect(&mut client, &[("GET k", bulk("one")), ("DBSIZE", Reply::Integer(KEYS + 1))]).await;
    nodes.stop().await;
}
