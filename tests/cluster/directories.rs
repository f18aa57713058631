//! Data directories that are lost, that would be dropped, or that belong elsewhere.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_core::types::limits::SHARDS_DEFAULT;
use raftcache_test_support::client::{client, get, set, value};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::{DEFAULT_TTL, check_special_keys, connect, write_special_keys};
use crate::collection_transfers::{read_collections, write_collections};
use crate::half_a_turn;

const SOON: Duration = Duration::from_secs(60);
const KEYS: usize = 12;
const SHARDS: usize = SHARDS_DEFAULT as usize;

/// For tests that name each shard, or their number.
fn small(durability: &'static str) -> Shape {
    Shape { shards: 4, ..Shape::new(durability) }
}

async fn write(cluster: &ProcessCluster) {
    for i in 0..KEYS {
        let key = format!("kept:{i}");
        client(&cluster.members[i % 3].grpc).set(set(&key, key.clone())).await.unwrap();
    }
}

async fn read(cluster: &ProcessCluster) {
    for i in 0..KEYS {
        let key = format!("kept:{i}");
        let reply = client(&cluster.members[(i + 1) % 3].grpc).get(get(&key)).await.unwrap();
        assert_eq!(value(reply.into_inner()).expect("the key is there"), key);
    }
}

/// Shards' replicas that run on a node.
async fn replicas(cluster: &ProcessCluster, at: usize) -> usize {
    let replicas = cluster.status(at).await.status.replicas;
    replicas.iter().filter(|replica| replica.group.shard().is_some()).count()
}

/// What `raftcache store list` says of a directory.
fn listed(dir: &Path) -> serde_json::Value {
    let out = Command::new(raftcache_test_support::binary())
        .args(["store", "list", "--json", "--data-dir"])
        .arg(dir)
        .env_clear()
        .output()
        .unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    serde_json::from_slice(&out.stdout).unwrap()
}

/// Waits for the end of a node that is to refuse; gives the lines that say why.
async fn refuses(cluster: &mut ProcessCluster, at: usize) -> Vec<String> {
    let status = cluster.process(at).exit(SOON).await;
    assert!(!status.success(), "{status}");
    let said = cluster.process(at).err();
    // The next life appends.
    std::fs::write(cluster.process(at).err_path(), "").unwrap();
    cluster.running[at] = None;
    said.lines().filter(|line| line.starts_with("error: ")).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_memory_nodes_that_come_back_one_by_one_all_serve_again() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    (0..3).for_each(|at| cluster.kill(at));
    cluster.launch(0);
    cluster.launch(1);
    // The two that are back have lost the majority of every shard, and place replicas on the third.
    until("a new generation", SOON, async || {
        let placed = |table: &raftcache_admin_model::TableSummary| {
            table.shards.len() == SHARDS && table.shards.iter().all(|shard| shard.generation.0 == 2)
        };
        let (code, _) = cluster.page(1, "/status").await;
        (code == 200 && placed(&cluster.status(1).await.table)).then_some(())
    })
    .await;
    cluster.launch(2);
    let started = now();
    cluster.all_ready().await;
    println!("ready {:?} after the third was back", now() - started);
    for at in 0..3 {
        assert_eq!(replicas(&cluster, at).await, SHARDS, "node {}", at + 1);
    }
    write(&cluster).await;
    cluster.converged().await;
}

/// A node is ready only when it has all its replicas again: whoever waits for that restarts every node and loses
/// nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_nodes_that_restart_one_after_the_other_keep_all_data() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    write(&cluster).await;
    for at in 0..3 {
        match at {
            1 => cluster.kill(at),
            _ => drop(cluster.stop(at).await),
        }
        cluster.launch(at);
        let started = now();
        cluster.all_ready().await;
        println!("node {} has its replicas again after {:?}", at + 1, now() - started);
        assert_eq!(replicas(&cluster, at).await, SHARDS);
    }
    let table = cluster.status(0).await.table;
    assert!(table.shards.iter().all(|shard| shard.generation.0 == 1), "nothing began again empty");
    read(&cluster).await;
    write(&cluster).await;
    cluster.converged().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_not_dropped_without_the_flag_and_are_kept_with_it() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    write(&cluster).await;
    for at in 0..3 {
        cluster.stop(at).await;
    }
    let replicas = format!("{SHARDS} replicas");
    for at in 0..3 {
        cluster.launch_with(at, &["--durability", "memory"]);
        let said = refuses(&mut cluster, at).await;
        assert_eq!(said.len(), 1, "one line: {said:?}");
        for named in ["--discard-logs", "wal.discard_logs", replicas.as_str(), "node.data_dir"] {
            assert!(said[0].contains(named), "{named} in {said:?}");
        }
    }
    (0..3).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    read(&cluster).await;

    cluster.stop(2).await;
    cluster.launch_with(2, &["--durability", "memory", "--discard-logs"]);
    until("the node says that it kept them", SOON, async || {
        cluster.process(2).err().contains("the logs are set aside").then_some(())
    })
    .await;
    let dir = cluster.data_dir(2);
    let aside = listed(&dir)["stores_set_aside"].clone();
    assert!(aside[0]["path"].as_str().unwrap().ends_with("set-aside/1-discarded"), "{aside}");
    assert!(dir.join("set-aside/1-discarded/wal").is_dir());
    // The others go on, and count its replicas as lost.
    until("its replicas are lost", SOON, async || {
        let lost = listed(&dir)["lost"].as_array().unwrap().len();
        (lost == SHARDS).then_some(())
    })
    .await;
    // That is known before its ports are open.
    until("it takes requests", SOON, async || {
        (cluster.page(2, "/ready").await.0 != 0).then_some(())
    })
    .await;
    read(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_cluster_replaced_is_set_aside_and_listed() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { flags: DEFAULT_TTL, ..small("wal") }).await;
    write_special_keys(&connect(&cluster).await).await;
    write(&cluster).await;
    // Two of three lose their logs at once (one after the other, the first may have its replicas again): every
    // shard begins again, with new replicas on all nodes.
    for at in [0, 1] {
        cluster.stop(at).await;
        std::fs::remove_dir_all(cluster.data_dir(at).join("wal")).unwrap();
    }
    (0..2).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    let dir = cluster.data_dir(2);
    let aside = until("the survivors are set aside", SOON, async || {
        let aside = listed(&dir)["replicas_set_aside"].clone();
        (aside.as_array().unwrap().len() == 4).then_some(aside)
    })
    .await;
    println!("{aside}");
    assert!(cluster.process(2).err().contains("set aside"), "a warning for each");
    assert!(crate::orders::ask(&cluster, 0, &["shard", "recover", "--empty"]).status.success());
    // What was written since stays; the rest comes back from the survivor.
    client(&cluster.members[0].grpc).set(set("kept:0", "new".to_owned())).await.unwrap();
    let (done, said) = recovery(&cluster, 0, &["--from", "3"]);
    assert!(!done && said.contains("1 keys DIFFER") && said.contains("\"kept:0\""), "{said}");
    recover(&cluster, 1, "3");
    // Nothing of them is served or deleted by another start.
    cluster.stop(2).await;
    cluster.launch(2);
    cluster.ready(2).await;
    assert_eq!(listed(&dir)["replicas_set_aside"], aside);
    recover(&cluster, 2, "3");
    recover(&cluster, 3, "3");
    let reply = client(&cluster.members[0].grpc).get(get("kept:0")).await.unwrap();
    assert_eq!(value(reply.into_inner()).as_deref(), Some(&b"new"[..]));
    client(&cluster.members[0].grpc).set(set("kept:0", "kept:0".to_owned())).await.unwrap();
    read(&cluster).await;
    check_special_keys(&connect(&cluster).await).await;
    let (done, said) = recovery(&cluster, 4, &["--from", "3"]);
    assert!(!done && said.contains("there is no shard 4"), "{said}");
}

/// `raftcache shard recover`: whether it was done, and what it said.
fn recovery(cluster: &ProcessCluster, shard: u16, how: &[&str]) -> (bool, String) {
    let out = Command::new(raftcache_test_support::binary())
        .args(["shard", "recover", &shard.to_string(), "--addr", &cluster.members[0].grpc])
        .args(["--timeout-ms", "60000"])
        .args(how)
        .env_clear()
        .output()
        .unwrap();
    let said = [out.stdout, out.stderr].concat();
    (out.status.success(), String::from_utf8(said).unwrap())
}

fn recover(cluster: &ProcessCluster, shard: u16, from: &str) {
    let (done, said) = recovery(cluster, shard, &["--from", from]);
    print!("{said}");
    assert!(done && said.starts_with(&format!("shard {shard} has ")), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_memory_a_shard_waits_for_an_operator_and_gets_back_what_survived() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "cluster.on_majority_loss=wait"];
    let mut cluster = ProcessCluster::start(Shape { flags, ..small("memory") }).await;
    write(&cluster).await;
    write_collections(&connect(&cluster).await).await;
    let collections = read_collections(&connect(&cluster).await).await;
    // Acknowledged is what a majority has, and the survivor need not be of it.
    until("all logs are equally long", SOON, async || {
        let mut ends = std::collections::BTreeSet::new();
        for at in 0..3 {
            let replicas = cluster.status(at).await.status.replicas;
            ends.insert(replicas.iter().map(|replica| replica.last_index).sum::<u64>());
        }
        (ends.len() == 1).then_some(())
    })
    .await;
    (0..2).for_each(|at| cluster.kill(at));
    (0..2).for_each(|at| cluster.launch(at));
    for at in 0..3 {
        until("the node says what it waits for", SOON, async || {
            let (code, said) = cluster.page(at, "/status").await;
            (code == 200 && said.contains("raftcache shard recover 0")).then_some(())
        })
        .await;
    }
    let dir = cluster.data_dir(2);
    cluster.all_ready().await;
    until("all shards have restarted", SOON, async || {
        (cluster.status(0).await.table.closed_shards().count() == 4).then_some(())
    })
    .await;
    let (done, said) = recovery(&cluster, 3, &["--empty"]);
    assert!(done && said.contains("SHARD"), "{said}");
    (0..4).for_each(|shard| recover(&cluster, shard, "3"));
    cluster.all_ready().await;
    for replica in listed(&dir)["replicas_set_aside"].as_array().unwrap() {
        assert!(replica["snapshot_bytes"].as_u64().unwrap() > 0, "{replica}");
    }
    read(&cluster).await;
    assert!(read_collections(&connect(&cluster).await).await == collections);
    let (done, said) = recovery(&cluster, 3, &["--empty"]);
    assert!(!done && said.contains("nobody has to decide about 3"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_another_cluster_or_node_is_refused_in_one_line() {
    let _turn = half_a_turn().await;
    let mut first = ProcessCluster::start(Shape::new("wal")).await;
    let mut second = ProcessCluster::start(Shape::new("wal")).await;
    first.stop(2).await;
    second.stop(2).await;
    let other = second.data_dir(2);
    let id = listed(&other)["cluster"].as_str().unwrap().to_owned();
    let own = listed(&first.data_dir(2))["cluster"].as_str().unwrap().to_owned();
    first.launch_with(2, &["--data-dir", other.to_str().unwrap()]);
    let began = now();
    let said = refuses(&mut first, 2).await;
    println!("refused after {:?}: {said:?}", now() - began);
    assert_eq!(said.len(), 1, "one line: {said:?}");
    assert!(said[0].contains(&id) && said[0].contains(&own), "both are named: {said:?}");
    // The others name it too.
    for at in [0, 1] {
        let said = first.process(at).err();
        assert!(
            said.contains("a node of another cluster is refused") && said.contains(&id),
            "{said}"
        );
    }

    first.launch_with(2, &["--node-id", "2"]);
    let said = refuses(&mut first, 2).await;
    assert_eq!(said.len(), 1, "one line: {said:?}");
    assert!(said[0].contains("belongs to node 3, but this is node 2"), "{said:?}");
    first.launch(2);
    first.ready(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_that_the_cluster_does_not_use_are_told_once() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(small("wal")).await;
    cluster.stop(2).await;
    cluster.launch_with(2, &["--shards", "8", "--shard-size-max", "32MiB"]);
    cluster.ready(2).await;
    let text = "cluster.shards is 8 here and is ignored: the cluster was formed with 4";
    let warnings = cluster.status(2).await.status.warnings;
    assert!(warnings.iter().any(|warning| warning == text), "{warnings:?}");
    assert_eq!(warnings.len(), 2, "the rest is as it was: {warnings:?}");
    assert_eq!(cluster.process(2).err().matches(text).count(), 1);
    assert_eq!(cluster.status(2).await.table.shards.len(), 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_waits_says_for_what() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    for at in 0..3 {
        cluster.stop(at).await;
    }
    cluster.launch(1);
    let said = until("a reason", SOON, async || {
        let (code, body) = cluster.page(1, "/ready").await;
        (code == 503 && body.contains("do not answer")).then_some(body)
    })
    .await;
    println!("{said}");
    assert!(said.contains("not registered, waiting for the controller's leader"), "{said}");
    until("the log says so too", SOON, async || {
        cluster.process(1).err().contains("the node waits").then_some(())
    })
    .await;
}
