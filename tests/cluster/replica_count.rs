//! `raftcache replicas set`: a single node grows into a cluster that survives failures, while clients work.

use futures_util::{StreamExt as _, stream};
use raftcache_test_support::client::{client, get, set, value, within};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::load::{Load, PATIENT};
use crate::orders::{ask, raftcache};
use crate::{half_a_turn, turn};

const KEYS: usize = 600;
const CALLERS: usize = 32;

fn edit_config(cluster: &ProcessCluster, at: usize, old: &str, new: &str) {
    let text = std::fs::read_to_string(cluster.config(at)).unwrap();
    assert!(text.contains(old), "{text}");
    std::fs::write(cluster.config(at), text.replace(old, new)).unwrap();
}

fn stored(key: usize) -> String {
    format!("{key:08}").repeat(1024)
}

async fn fill(cluster: &ProcessCluster) {
    let client = &client(&cluster.members[0].grpc);
    let write = |key: usize| async move {
        client.clone().set(within(set(&format!("old:{key}"), stored(key)), FORMS)).await.unwrap();
    };
    stream::iter(0..KEYS).for_each_concurrent(CALLERS, write).await;
}

async fn assert_kept(cluster: &ProcessCluster) {
    let client = &client(&cluster.members[cluster.up()[0]].grpc);
    let check = |key: usize| async move {
        let reply = client.clone().get(within(get(&format!("old:{key}")), FORMS)).await.unwrap();
        assert!(value(reply.into_inner()) == Some(stored(key).into()), "key {key} is lost");
    };
    stream::iter(0..KEYS).for_each_concurrent(CALLERS, check).await;
}

/// A founder without seeds, as the package configures it, and more nodes that are not started yet.
async fn one_node(durability: &'static str, shards: u16, more: usize) -> ProcessCluster {
    let flags = &["--set", "cluster.maxmemory=256MiB"];
    let mut cluster =
        ProcessCluster::prepare(Shape { nodes: 1, shards, flags, ..Shape::new(durability) });
    edit_config(&cluster, 0, "seeds", "# seeds");
    for _ in 0..more {
        let at = cluster.add_member();
        edit_config(&cluster, at, "expected_nodes = 1", "expected_nodes = 3");
        edit_config(&cluster, at, "replicas = 1", "replicas = 3");
    }
    cluster.launch(0);
    cluster.ready(0).await;
    fill(&cluster).await;
    cluster
}

async fn join(cluster: &mut ProcessCluster, nodes: [usize; 2]) {
    nodes.into_iter().for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
}

async fn survives(cluster: &ProcessCluster, failures: &str) {
    let line = format!("\nthe cluster survives {failures}");
    until(&line, FORMS, async || {
        let status = ask(cluster, cluster.up()[0], &["status"]);
        String::from_utf8_lossy(&status.stdout).contains(&line).then_some(())
    })
    .await;
}

fn assert_refused(cluster: &ProcessCluster, args: &[&str], text: &str) {
    let refused = ask(cluster, 0, &[&["replicas", "set"], args].concat());
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains(text), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_packaged_node_grows_to_three_and_may_then_die() {
    let _turn = half_a_turn().await;
    let mut cluster = one_node("wal", 1, 2).await;
    assert_refused(&cluster, &["3"], "3 replicas need 3 nodes, and 1 take");
    assert_refused(&cluster, &["2"], "2 is not 1, 3 or 5");
    join(&mut cluster, [1, 2]).await;
    let plan = raftcache(&cluster, 2, &["replicas", "set", "3", "--dry-run"]);
    assert!(plan.contains("controller  2,3  -\n0           2,3  -\nabout 9"), "{plan}");
    survives(&cluster, "no node failure. Run: raftcache replicas set 3").await;
    let doctor = String::from_utf8(ask(&cluster, 1, &["doctor"]).stdout).unwrap();
    assert!(
        doctor.contains("survives no node failure")
            && doctor.contains("Run: raftcache replicas set 3"),
        "{doctor}"
    );

    let done = raftcache(&cluster, 2, &["replicas", "set", "3"]);
    assert_eq!(done, "every shard has 3 replicas, and the controller has 3\n");
    cluster.kill(0);
    assert_kept(&cluster).await;
    survives(&cluster, "no node failure. Start the missing nodes").await;

    // Its file still names one replica and no seeds.
    cluster.launch(0);
    cluster.ready(0).await;
    survives(&cluster, "1 node failure\n").await;
    assert_eq!(raftcache(&cluster, 0, &["replicas", "show"]), done);
    let warnings = cluster.status(0).await.status.warnings.join("; ");
    assert!(
        warnings.contains("replicas is 1 here") && warnings.contains("seeds is empty"),
        "{warnings}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_shows_its_progress_and_outlasts_a_pause() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "raft.snapshot_rate_max=1MiB", "--set", "raft.snapshot_log_size=1MiB"];
    let mut cluster =
        ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("memory") }).await;
    fill(&cluster).await;
    cluster.kill(2);
    cluster.launch(2);
    let status = until("a time left", FORMS, async || {
        let status = String::from_utf8(ask(&cluster, 0, &["status"]).stdout).unwrap();
        status.contains(" s left\n").then_some(status)
    })
    .await;
    cluster.process(2).signal("STOP");
    assert!(status.contains("\nnode 3 receives shard 0 ("), "{status}");
    assert!(status.contains("no node failure. No node is missing"), "{status}");
    until("an interrupted copy", FORMS, async || {
        let (_, page) = cluster.page(0, "/admin/cluster/status").await;
        page.contains("node 3 has stopped answering the copy of shard 0").then_some(())
    })
    .await;
    cluster.process(2).signal("CONT");
    survives(&cluster, "1 node failure\n").await;
    for at in 0..2 {
        let log = cluster.process(at).err() + &cluster.process(at).out();
        assert!(!log.contains("snapshot copy starts over"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_copies_evict_only_with_consent() {
    let _turn = half_a_turn().await;
    let flags = &["--replicas", "1", "--set", "cluster.maxmemory=4MiB"];
    let cluster = ProcessCluster::start(Shape { shards: 3, flags, ..Shape::new("memory") }).await;
    fill(&cluster).await;
    assert_refused(&cluster, &["3"], "--allow-eviction");
    assert_refused(&cluster, &["3", "--dry-run"], "the cache shrinks from 12");
    assert_kept(&cluster).await;
    raftcache(&cluster, 1, &["replicas", "set", "3", "--allow-eviction"]);
    until("a node within maxmemory", FORMS, async || {
        let replicas = cluster.status(0).await.status.replicas;
        (replicas.len() == 4 && replicas.iter().map(|of| of.bytes).sum::<u64>() <= 4 << 20)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_shrink_to_one_and_may_stop_as_soon_as_they_are_drained() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    fill(&cluster).await;
    raftcache(&cluster, 1, &["replicas", "set", "1"]);
    // The second drain moves only the controller, to the last free node.
    for at in [0, 2] {
        raftcache(&cluster, 1, &["node", "drain", &(at + 1).to_string()]);
        cluster.kill(at);
    }
    cluster.kill(1);
    cluster.launch(1);
    cluster.ready(1).await;
    assert_kept(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_waits_for_the_shrink_of_the_controller() {
    let _turn = half_a_turn().await;
    let flags = &["--replicas", "1"];
    let mut cluster = ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("wal") }).await;
    // Node 1 has the shard. The controller is to stay on node 2, whose death delays the shrink.
    let plan = raftcache(&cluster, 0, &["replicas", "set", "1", "--dry-run"]);
    assert!(plan.contains("controller  -    1,3\n"), "{plan}");
    cluster.kill(1);
    raftcache(&cluster, 0, &["replicas", "set", "1", "--no-wait"]);
    raftcache(&cluster, 0, &["node", "drain", "3"]);
    cluster.kill(2);
    raftcache(&cluster, 0, &["node", "remove", "3"]);
}

async fn resize_with_a_kill(cluster: &mut ProcessCluster, count: &str, victim: usize) {
    let begun = raftcache(cluster, 1, &["replicas", "set", count, "--no-wait"]);
    cluster.kill(victim);
    println!("node {} is killed at: {begun}", victim + 1);
    cluster.launch(victim);
    cluster.ready(victim).await;
    raftcache(cluster, 1, &["replicas", "set", count]);
}

async fn kill_and_return(cluster: &mut ProcessCluster, load: &Load, victims: &[usize]) {
    victims.iter().for_each(|at| cluster.kill(*at));
    load.acknowledged(3).await;
    assert_kept(cluster).await;
    // The controller has a quorum too.
    raftcache(cluster, cluster.up()[0], &["rebalance", "--no-wait"]);
    victims.iter().for_each(|at| cluster.launch(*at));
    cluster.all_ready().await;
    raftcache(cluster, 1, &["rebalance"]);
}

async fn one_three_five_three(durability: &'static str) {
    let _turn = turn().await;
    let mut cluster = one_node(durability, 6, 4).await;
    let load = Load::start(&cluster, "count", 36, (6, PATIENT)).await;
    join(&mut cluster, [1, 2]).await;
    // In memory, the first node has the only copy.
    resize_with_a_kill(&mut cluster, "3", if durability == "wal" { 0 } else { 2 }).await;
    survives(&cluster, "1 node failure\n").await;
    join(&mut cluster, [3, 4]).await;
    resize_with_a_kill(&mut cluster, "5", 0).await;
    survives(&cluster, "2 node failures\n").await;
    kill_and_return(&mut cluster, &load, &[0, 3]).await;
    resize_with_a_kill(&mut cluster, "3", 2).await;
    raftcache(&cluster, 1, &["rebalance"]);
    for at in 0..5 {
        survives(&cluster, "1 node failure\n").await;
        kill_and_return(&mut cluster, &load, &[at]).await;
    }
    let seen = load.finish(&cluster).await;
    println!(
        "{durability}: {} writes, {} reads, longest gap {:?}",
        seen.writes, seen.reads, seen.gap
    );
    let table = cluster.status(0).await.table;
    assert!(
        table.shards.iter().all(|of| (of.generation.0, of.replicas.len()) == (1, 3)),
        "{table:?}"
    );
    assert_eq!(table.nodes.iter().filter(|node| node.controller).count(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_with_a_log_go_to_three_five_and_three_under_load_and_kills() {
    one_three_five_three("wal").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_in_memory_go_to_three_five_and_three_under_load_and_kills() {
    one_three_five_three("memory").await;
}
