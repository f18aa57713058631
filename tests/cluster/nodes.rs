//! Nodes come, are drained, go and die while clients read and write: no acknowledged write is lost, no read goes
//! back in time, and no key stands still for long.

use std::process::{Command, Output};
use std::time::Duration;

use raftcache_admin_model::{NodeState, NodeSummary};
use raftcache_core::types::GroupId;
use raftcache_service::ReplicaStatus;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::load::{Load, PATIENT, patience};
use crate::turn;

/// Longest time that a key may not be written while replicas move, and what `patience` adds.
const GAP: Duration = Duration::from_secs(3);
const SHARDS: u16 = 8;

fn raftcache(cluster: &ProcessCluster, asked: usize, args: &[&str]) -> Output {
    let mut command = Command::new(raftcache_test_support::binary());
    let addr = ["--addr", &cluster.members[asked].grpc, "--timeout-ms", "60000"];
    command.arg("node").args(args).args(addr).env_clear().output().unwrap()
}

/// Replicas on each node, as `asked` knows it, once nothing moves any more.
async fn settled(cluster: &ProcessCluster, asked: usize, expected: &[usize]) {
    until(&format!("replicas on the nodes: {expected:?}"), FORMS, async || {
        let nodes: Vec<NodeSummary> = cluster.status(asked).await.table.nodes;
        let held: Vec<usize> = nodes.iter().map(|node| node.holds).collect();
        (held == expected).then_some(())
    })
    .await;
}

async fn start(durability: &'static str, flags: &'static [&'static str]) -> ProcessCluster {
    ProcessCluster::start(Shape { shards: SHARDS, flags, ..Shape::new(durability) }).await
}

async fn a_node_comes_and_goes(durability: &'static str) {
    let _turn = turn().await;
    let mut cluster = start(durability, &[]).await;
    let load = Load::start(&cluster, "nodes", 48, (SHARDS, PATIENT)).await;
    let limit = patience(GAP, load.calm(10).await);
    let step = |what: &str| {
        println!("{durability}: {what}: longest write gap {:?} of {limit:?}", load.gap());
        assert!(load.gap() < limit, "{what}: writes of a key stood still: {:?}", load.gaps());
        load.mark();
    };
    load.mark();
    let fourth = cluster.add_member();
    cluster.launch(fourth);
    settled(&cluster, 0, &[6, 6, 6, 6]).await;
    cluster.ready(fourth).await;
    step("a fourth node takes its share");

    // One of the first three, which leads some shards and perhaps the controller.
    let drained = raftcache(&cluster, fourth, &["drain", "1"]);
    assert!(drained.status.success(), "{drained:?}");
    let text = String::from_utf8(drained.stdout).unwrap();
    assert!(text.lines().any(|row| row.starts_with("1     draining  0 ")), "{text}");
    settled(&cluster, 0, &[0, 8, 8, 8]).await;
    step("the first node is drained");
    let refused = raftcache(&cluster, 0, &["drain", "2"]);
    assert_eq!(refused.status.code(), Some(2), "three replicas need three nodes: {refused:?}");
    assert!(raftcache(&cluster, 0, &["join", "1"]).status.success());
    settled(&cluster, 0, &[6, 6, 6, 6]).await;
    step("it takes replicas again");

    // It is a founder, and has a replica of the controller.
    let early = raftcache(&cluster, fourth, &["remove", "1"]);
    assert_eq!(early.status.code(), Some(2), "{early:?}");
    assert!(raftcache(&cluster, 1, &["drain", "1"]).status.success());
    cluster.stop(0).await;
    for _ in 0..2 {
        let removed = raftcache(&cluster, 1, &["remove", "1"]);
        assert!(removed.status.success(), "{removed:?}");
    }
    settled(&cluster, 1, &[8, 8, 8]).await;
    step("the first node is drained, stopped and removed");
    let seen = load.finish(&cluster).await;
    println!("{durability}: {} writes, {} reads, {:#?}", seen.writes, seen.reads, seen.failures);
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_memory_a_node_comes_and_goes_while_clients_work() {
    a_node_comes_and_goes("memory").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_log_a_node_comes_and_goes_while_clients_work() {
    a_node_comes_and_goes("wal").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn others_take_over_from_a_node_that_died() {
    let _turn = turn().await;
    let mut cluster = start("memory", &["--set", "cluster.replace_after=10s"]).await;
    let fourth = cluster.add_member();
    cluster.launch(fourth);
    settled(&cluster, 0, &[6, 6, 6, 6]).await;
    let load = Load::start(&cluster, "died", 48, (SHARDS, PATIENT)).await;
    cluster.kill(fourth);
    settled(&cluster, 0, &[8, 8, 8, 0]).await;
    assert_eq!(cluster.status(0).await.table.nodes[fourth].state, NodeState::Silent);
    load.acknowledged(5).await;
    // It comes back with nothing, and takes its share again.
    cluster.launch(fourth);
    settled(&cluster, 0, &[6, 6, 6, 6]).await;
    cluster.ready(fourth).await;
    let page = cluster.status(1).await;
    assert!(page.table.shards.iter().all(|shard| shard.generation.0 == 1), "{page:#?}");
    load.finish(&cluster).await;
}

/// Nodes with a replica of the controller that votes, and those replicas.
async fn controller(cluster: &ProcessCluster) -> Vec<(u64, u64)> {
    let mut running = Vec::new();
    for at in cluster.up() {
        let replicas = cluster.status(at).await.status.replicas;
        let votes =
            |replica: &&ReplicaStatus| ["leader", "follower"].contains(&replica.role.as_str());
        let own = replicas.iter().filter(votes).find(|one| one.group == GroupId::CONTROLLER);
        running.extend(own.map(|replica| (at as u64 + 1, replica.replica.0)));
    }
    running
}

/// The disk of each node fails in turn, and the node starts again with an empty one. At last nothing is left of what
/// the cluster was founded on, and it still has every key, also after all nodes were down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_disk_may_be_replaced_one_after_the_other() {
    let _turn = turn().await;
    let mut cluster = start("wal", &[]).await;
    let load = Load::start(&cluster, "disks", 48, (SHARDS, PATIENT)).await;
    for at in 0..3 {
        let before = controller(&cluster).await;
        cluster.kill(at);
        std::fs::remove_dir_all(cluster.data_dir(at)).unwrap();
        cluster.launch(at);
        settled(&cluster, (at + 1) % 3, &[8, 8, 8]).await;
        cluster.ready(at).await;
        until("the controller has three replicas", FORMS, async || {
            let now = controller(&cluster).await;
            let new = now.iter().filter(|replica| !before.contains(replica)).count();
            (now.len() == 3 && new == 1).then_some(())
        })
        .await;
        load.acknowledged(5).await;
    }
    let page = cluster.status(0).await;
    assert!(page.table.shards.iter().all(|shard| shard.generation.0 == 1), "{page:#?}");
    load.finish(&cluster).await;
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    cluster.converged().await;
    assert_eq!(controller(&cluster).await.len(), 3);
}
