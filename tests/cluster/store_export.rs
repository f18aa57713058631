//! `raftcache store export`, on directories that a cluster of format 3 wrote. `tests/format3/old_cluster.py` makes
//! them: each shard has a snapshot and a log tail, and node 1 was killed before half of the writes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_client::{Batch, Done, Value};
use raftcache_core::types::NodeId;
use raftcache_storage::disk::RealDisk;
use raftcache_storage::identity::{DirLock, Identity};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use tempfile::TempDir;

use crate::backup::connect;
use crate::half_a_turn;
use crate::orders::raftcache;

/// Key, value, and deadline in milliseconds since 1970 or -1, as the old cluster returned them.
type Expected = Vec<(String, String, i64)>;

fn unpack(engine: &str) -> (TempDir, Expected) {
    let dir = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/format3/{engine}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    assert!(tar.args(["-xJf", &archive, "-C"]).arg(dir.path()).status().unwrap().success());
    let expected = fs::read(dir.path().join("expected.json")).unwrap();
    (dir, serde_json::from_slice(&expected).unwrap())
}

fn run(dir: &TempDir, args: &[&str]) -> Output {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(args).current_dir(dir.path()).output().unwrap()
}

fn export(dir: &TempDir, data_dirs: &str, to: &str) -> Output {
    run(dir, &["store", "export", "--data-dir", data_dirs, "--to", to])
}

#[track_caller]
fn assert_failed(output: &Output, code: i32, text: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(text), "{text}: {output:?}");
}

/// The checksum of every file below `dir`.
fn checksums(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(checksums(&path));
        } else {
            found.insert(path.clone(), crc32c::crc32c(&fs::read(path).unwrap()));
        }
    }
    found
}

async fn export_and_restore(engine: &str, data_dirs: &str) {
    let _turn = half_a_turn().await;
    let ((dir, expected), target) = (unpack(engine), tempfile::tempdir().unwrap());
    let (before, backup) = (checksums(dir.path()), target.path().to_str().unwrap());
    let output = export(&dir, data_dirs, backup);
    let summary = format!("exported {} keys of 2 shards", expected.len());
    assert!(output.status.success() && output.stdout.starts_with(summary.as_bytes()), "{output:?}");
    assert_eq!(checksums(dir.path()), before);
    assert!(run(&dir, &["backup", "verify", backup]).status.success());

    let cluster = ProcessCluster::start(Shape::new("memory")).await;
    raftcache(&cluster, 0, &["backup", "restore", backup]);
    let (client, mut batch) = (connect(&cluster).await, Batch::new());
    expected.iter().for_each(|(key, ..)| _ = batch.get(key.clone()));
    let began_ms = SystemClock.wall_ms() as i64;
    let answers = client.batch(&batch).await;
    let slack_ms = 2_000 + SystemClock.wall_ms() as i64 - began_ms;
    for ((key, value, deadline_ms), done) in expected.iter().zip(answers) {
        let Ok(Done::Get(read)) = done else { panic!("{key}: {done:?}") };
        let Some(found) = read.found else {
            assert!((0..began_ms + slack_ms).contains(deadline_ms), "{key} is gone");
            continue;
        };
        assert_eq!(found.value.as_bytes(), value.as_bytes(), "{key}");
        let found_ms = found.ttl.map_or(-1, |ttl| began_ms + ttl.as_millis() as i64);
        assert!((found_ms - deadline_ms).abs() <= slack_ms, "{key}: {found_ms}, not {deadline_ms}");
    }
    let value = async |key: &'static str| client.get(key).await.unwrap().map(|found| found.value);
    assert_eq!(value("text").await, Some(Value::from("same".to_owned())));
    assert_eq!(value("bytes").await, Some(Value::from(b"same".to_vec())));
    assert_eq!((value("deleted").await, value("expired").await), (None, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_key_of_three_directories_is_restored() {
    export_and_restore("sled", "node1,node2,node3").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_with_the_node_that_is_behind_is_enough() {
    export_and_restore("raft-engine", "node3,node1").await;
}

#[test]
fn directories_that_may_lack_a_write_are_refused() {
    let ((dir, _), (other, _)) = (unpack("raft-engine"), unpack("sled"));
    let refused = |data_dirs: &str, code, text| {
        assert_failed(&export(&dir, data_dirs, "backup"), code, text);
        assert!(!dir.path().join("backup").exists());
    };
    refused("node2", 2, "1 of the 3 replicas of the controller");
    refused("node2,./node2", 2, "are the same directory");
    refused("node2,absent", 2, "absent is not a data directory");
    refused(
        &format!("node2,{}/node3", other.path().display()),
        2,
        "does not belong to the cluster",
    );
    let today = dir.path().join("today");
    Identity::start(Arc::new(RealDisk), &today, NodeId(3), None, false, || 7).unwrap();
    refused("node2,today", 2, "reads only format 3");
    // No later step uses node1: another test's child may hold this lock until its exec.
    let _lock = DirLock::acquire(&dir.path().join("node1")).unwrap();
    refused("node2,node1", 2, "node1 is in use");
    fs::write(dir.path().join("node3/wal/flushed"), "damaged").unwrap();
    refused("node2,node3", 1, "cannot read node3");
    fs::remove_dir_all(dir.path().join("node3/wal")).unwrap();
    refused("node2,node3", 2, "durability memory");
}

#[test]
fn a_damaged_snapshot_leaves_no_backup_that_restores() {
    let (dir, _) = unpack("raft-engine");
    for node in ["node2", "node3"] {
        let path = checksums(&dir.path().join(node).join("snapshots")).pop_last().unwrap().0;
        let mut bytes = fs::read(&path).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        fs::write(path, bytes).unwrap();
    }
    assert_failed(&export(&dir, "node1,node2,node3", "backup"), 1, "is damaged");
    assert_failed(&run(&dir, &["backup", "verify", "backup"]), 2, "slots are missing");
    assert_failed(&export(&dir, "node1,node2,node3", "backup"), 2, "is not empty");
}

#[test]
fn the_target_is_empty_and_outside_the_directories() {
    let (dir, _) = unpack("raft-engine");
    let before = checksums(dir.path());
    assert_failed(&export(&dir, "node2,node3", "node1"), 2, "is not empty");
    assert_failed(&export(&dir, "node2,node3", "node2/backup"), 2, "is inside node2");
    assert_eq!(checksums(dir.path()), before);
}

#[test]
fn the_refusal_at_start_names_the_command() {
    let (dir, _) = unpack("raft-engine");
    let error = raftcache_storage::identity::read(&RealDisk, &dir.path().join("node1"));
    assert!(error.unwrap_err().to_string().contains("raftcache store export"));
}
