//! One damaged byte in a snapshot or a log, on a single node or on two of three. No shard serves without its keys.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use raftcache_base::runtime::task::spawn;
use raftcache_client::pb;
use raftcache_test_support::client::client;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::Value;
use tokio::task::JoinHandle;

use crate::closed_shards::{call, connect};
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const COUNT: i64 = 100;
/// `{b}` and `{c}` are in different shards.
const HEALTHY_KEY: &str = "{c}other";
/// The value of the last write, by which a test finds its log record.
const LAST_VALUE: &str = "this-is-the-last-write";
/// With less log between two snapshots and a small cache, a test needs fewer writes.
const SMALL: &[&str] = &["--set", "raft.snapshot_log_size=1MiB", "--shard-size-max", "16MiB"];

/// One shard has a counter, a queue and a snapshot. The other has one key.
async fn start(nodes: usize, durability: &'static str) -> ProcessCluster {
    let shape = Shape { nodes, shards: 2, flags: SMALL, ..Shape::new(durability) };
    let cluster = ProcessCluster::start(shape).await;
    let mut redis = connect(&cluster, nodes - 1).await;
    call(&mut redis, &format!("SET {HEALTHY_KEY} 1")).await.unwrap();
    let job = "j".repeat(16_000);
    for _ in 0..COUNT {
        call(&mut redis, "INCR {b}counter").await.unwrap();
        call(&mut redis, &format!("RPUSH {{b}}jobs {job}")).await.unwrap();
    }
    for at in 0..nodes {
        let snapshot = async || largest(&cluster.data_dir(at).join("snapshots"), "snap");
        until("a snapshot", FORMS, snapshot).await;
    }
    call(&mut redis, &format!("SET {{b}}last {LAST_VALUE}")).await.unwrap();
    cluster.converged().await;
    cluster
}

/// The largest file below `dir` with this extension.
fn largest(dir: &Path, extension: &str) -> Option<PathBuf> {
    let paths = std::fs::read_dir(dir).ok()?.map(|entry| entry.unwrap().path());
    let files = paths.filter_map(|path| match path.is_dir() {
        true => largest(&path, extension),
        false => path.extension().is_some_and(|it| it == extension).then_some(path),
    });
    files.max_by_key(|path| path.metadata().map_or(0, |it| it.len()))
}

/// Kills all nodes, flips one bit at or below `part` of the first `damaged` data directories, and starts all again.
fn damage(cluster: &mut ProcessCluster, damaged: usize, part: &str) {
    let nodes = cluster.members.len();
    (0..nodes).for_each(|at| cluster.kill(at));
    for at in 0..damaged {
        let extension = if part == "snapshots" { "snap" } else { "raftlog" };
        let path = cluster.data_dir(at).join(part);
        let path = largest(&path, extension).unwrap_or(path);
        let mut bytes = std::fs::read(&path).unwrap();
        let offset = match part {
            // The records that a snapshot covers are never read again.
            "wal" => {
                bytes.windows(LAST_VALUE.len()).rposition(|it| it == LAST_VALUE.as_bytes()).unwrap()
            }
            // A log file ends in zeros.
            _ => bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2,
        };
        bytes[offset] ^= 1;
        std::fs::write(path, bytes).unwrap();
    }
    (0..nodes).for_each(|at| cluster.launch(at));
}

async fn assert_closed(cluster: &mut ProcessCluster) {
    cluster.all_ready().await;
    let mut redis = connect(cluster, cluster.members.len() - 1).await;
    for line in ["INCR {b}counter", "RPUSH {b}jobs new"] {
        let error = call(&mut redis, line).await.expect_err(line).to_string();
        assert!(error.contains("raftcache shard recover"), "{line}: {error}");
    }
}

async fn assert_whole(cluster: &ProcessCluster) {
    let mut redis = connect(cluster, 0).await;
    let length =
        until("the shard opens", FORMS, async || call(&mut redis, "LLEN {b}jobs").await.ok());
    assert_eq!(length.await, Value::Int(COUNT));
    assert_eq!(call(&mut redis, "INCR {b}counter").await.unwrap(), Value::Int(COUNT + 1));
}

/// Fills the open shard beyond the whole cache's size. The returned task keeps it evicting.
async fn keep_evicting(cluster: &ProcessCluster) -> JoinHandle<Option<()>> {
    let mut redis = connect(cluster, 0).await;
    let set = |number: u32| format!("SET {{c}}{number} {} EX 3600", "v".repeat(64_000));
    for number in 0..600 {
        call(&mut redis, &set(number)).await.unwrap();
    }
    spawn("application", async move {
        for number in 600..u32::MAX {
            call(&mut redis, &set(number)).await.unwrap();
        }
    })
}

async fn lock(cluster: &ProcessCluster, owner: &'static str) -> pb::LockResponse {
    let request = pb::LockRequest {
        key_form: Some(pb::lock_request::KeyForm::Key("{b}lock".to_owned())),
        owner: owner.into(),
        ttl: Some(pb::Ttl { seconds: 3_600, ..Default::default() }),
        ..Default::default()
    };
    client(&cluster.members[0].grpc).lock(request).await.unwrap().into_inner()
}

/// What a command that fails has written.
fn refusal(cluster: &ProcessCluster, args: &[&str]) -> String {
    let output = ask(cluster, 0, args);
    assert!(!output.status.success(), "{args:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_snapshots_close_a_shard_until_one_command() {
    let _turn = half_a_turn().await;
    let mut cluster = start(3, "wal").await;
    let backup = cluster.dir.path().join("backup").display().to_string();
    raftcache(&cluster, 0, &["backup", "create", &backup]);
    let first = lock(&cluster, "first").await;
    cluster.converged().await;
    damage(&mut cluster, 2, "snapshots");
    assert_closed(&mut cluster).await;
    assert!(cluster.page(0, "/metrics").await.1.contains("\nraftcache_cluster_closed_shards 1\n"));
    assert_eq!(raftcache(&cluster, 0, &["shard", "list"]).matches("CLOSED").count(), 1);
    raftcache(&cluster, 0, &["alarm", "ack", "--all"]);
    let other = backup.clone() + "2";
    let (create, restore) = (["backup", "create", &other], ["backup", "restore", &backup]);
    for args in [&["status"][..], &["doctor"], &["shard", "add"], &create, &restore] {
        let said = refusal(&cluster, args);
        assert!(said.contains("raftcache shard recover"), "{args:?}: {said}");
    }
    let application = keep_evicting(&cluster).await;
    let said = raftcache(&cluster, 0, &["shard", "recover"]);
    application.abort();
    assert!(said.contains("recovered 3 keys") && said.contains("on node 3"), "{said}");
    assert_whole(&cluster).await;
    let second = lock(&cluster, "second").await;
    assert!(first.held && !second.held && second.token > first.token, "{first:?}, {second:?}");
    let shard = said.split(' ').nth(1).unwrap();
    let said = refusal(&cluster, &["shard", "recover", shard, "--from", "3"]);
    assert!(said.contains("has its keys back already"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_damaged_logs_leave_the_third_replica() {
    let _turn = half_a_turn().await;
    let mut cluster = start(3, "wal-async").await;
    damage(&mut cluster, 2, "wal");
    assert_closed(&mut cluster).await;
    let said = raftcache(&cluster, 0, &["shard", "recover"]);
    assert!(said.contains("recovered 3 keys"), "{said}");
    assert_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_gets_its_damaged_shard_from_a_backup() {
    let _turn = half_a_turn().await;
    let mut cluster = start(1, "wal").await;
    let backup = cluster.dir.path().join("backup").display().to_string();
    raftcache(&cluster, 0, &["backup", "create", &backup]);
    call(&mut connect(&cluster, 0).await, &format!("DEL {HEALTHY_KEY}")).await.unwrap();
    damage(&mut cluster, 1, "snapshots");
    assert_closed(&mut cluster).await;
    let said = refusal(&cluster, &["shard", "recover"]);
    assert!(said.contains("damaged or gone") && said.contains("--closed-only"), "{said}");
    refusal(&cluster, &["shard", "recover", "--from", "1"]);
    refusal(&cluster, &["backup", "restore", &backup, "--match", "*counter"]);
    assert_closed(&mut cluster).await;
    let application = keep_evicting(&cluster).await;
    let said = raftcache(&cluster, 0, &["backup", "restore", &backup, "--closed-only"]);
    application.abort();
    assert!(said.contains("is open again"), "{said}");
    assert_whole(&cluster).await;
    let deleted = call(&mut connect(&cluster, 0).await, &format!("GET {HEALTHY_KEY}")).await;
    assert_eq!(deleted.unwrap(), Value::Nil);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_with_a_damaged_log_opens_its_old_snapshot_only_on_request() {
    let _turn = half_a_turn().await;
    let mut cluster = start(1, "wal-async").await;
    // The whole store of the logs is then set aside.
    damage(&mut cluster, 1, "wal/flushed");
    assert_closed(&mut cluster).await;
    let said = refusal(&cluster, &["shard", "recover"]);
    let advice = said.split_once("To take that replica, run raftcache ").expect(&said).1;
    assert_closed(&mut cluster).await;
    let output = ask(&cluster, 0, &Vec::from_iter(advice.lines().next().unwrap().split(' ')));
    let warning = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && warning.contains("later writes are LOST"), "{output:?}");
    let jobs = call(&mut connect(&cluster, 0).await, "LLEN {b}jobs").await.unwrap();
    assert!(matches!(jobs, Value::Int(1..=COUNT)), "{jobs:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_record_costs_one_shard_only_its_later_writes() {
    let _turn = half_a_turn().await;
    let mut cluster = start(1, "wal-async").await;
    call(&mut connect(&cluster, 0).await, &format!("INCR {HEALTHY_KEY}")).await.unwrap();
    damage(&mut cluster, 1, "wal");
    assert_closed(&mut cluster).await;
    let said = refusal(&cluster, &["shard", "recover"]);
    let advice = said.split_once("To take that replica, run raftcache ").expect(&said).1;
    raftcache(&cluster, 0, &Vec::from_iter(advice.lines().next().unwrap().split(' ')));
    let mut redis = connect(&cluster, 0).await;
    assert_eq!(call(&mut redis, "LLEN {b}jobs").await.unwrap(), Value::Int(COUNT));
    assert_eq!(call(&mut redis, "GET {b}last").await.unwrap(), Value::Nil);
    assert_eq!(call(&mut redis, &format!("INCR {HEALTHY_KEY}")).await.unwrap(), Value::Int(3));
}

/// The shard is idle, so its log asks for no other snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_replaces_its_damaged_snapshot_for_a_new_replica() {
    let _turn = half_a_turn().await;
    let mut cluster = start(3, "wal-async").await;
    // A chunk is checked during the transfer, and the header before it.
    for offset in [100_000, 20] {
        cluster.kill(0);
        std::fs::remove_dir_all(cluster.data_dir(0)).unwrap();
        for at in 1..3 {
            let path = largest(&cluster.data_dir(at).join("snapshots"), "snap").unwrap();
            let file = File::options().write(true).open(path).unwrap();
            file.write_all_at(b"damage", offset).unwrap();
        }
        cluster.launch(0);
        let copy = async || largest(&cluster.data_dir(0).join("snapshots"), "snap");
        until("node 1 has a snapshot", FORMS, copy).await;
        cluster.all_ready().await;
        cluster.converged().await;
    }
    assert_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_with_a_damaged_controller_keeps_all_keys() {
    let _turn = half_a_turn().await;
    let mut cluster = start(1, "wal").await;
    damage(&mut cluster, 1, "controller");
    until("the node names the command", FORMS, async || {
        cluster.page(0, "/ready").await.1.contains("controller recover --from 1").then_some(())
    })
    .await;
    raftcache(&cluster, 0, &["controller", "recover", "--from", "1"]);
    cluster.all_ready().await;
    assert_whole(&cluster).await;
    cluster.kill(0);
    cluster.launch(0);
    cluster.all_ready().await;
    let counter = call(&mut connect(&cluster, 0).await, "INCR {b}counter").await;
    assert_eq!(counter.unwrap(), Value::Int(COUNT + 2));
    until("no warning is left", FORMS, async || {
        cluster.status(0).await.status.warnings.is_empty().then_some(())
    })
    .await;
}
