//! What a cluster held is what another one holds, of another number of shards, once a backup was restored there.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use raftcache::types::clock::now;
use raftcache_client::{
    Batch, Client, Done, Expiry, Found, GetOptions, Locked, Options, SetOptions, Value,
};

use crate::half_a_turn;
use crate::harness::{ProcessCluster, Shape};
use crate::load::{Load, PATIENT};
use crate::orders::{ask, raftcache};

/// Keys, unless `RAFTCACHE_BACKUP_KEYS` says how many.
const KEYS: usize = 3_000;
/// Keys asked for at once.
const TOGETHER: usize = 500;
/// Time to live of every seventh key.
const TTL: Duration = Duration::from_secs(3_000);
/// Shards before and after.
const SHARDS: (u16, u16) = (4, 7);

fn keys() -> usize {
    std::env::var("RAFTCACHE_BACKUP_KEYS").map_or(KEYS, |keys| keys.parse().unwrap())
}

pub async fn connect(cluster: &ProcessCluster) -> Client {
    let seeds = cluster.members.iter().map(|member| member.grpc.clone());
    let deadline = Duration::from_secs(60);
    Client::connect(Options { deadline, ..Options::new(seeds) }).await.unwrap()
}

fn value(n: usize) -> Value {
    match n % 5 {
        0 => Value::from(vec![0xff, n as u8, 0]),
        // Alone larger than what is written together.
        1 if n % 1_000 == 1 => Value::from("large".repeat(100_000)),
        _ => Value::from(format!("value {n}")),
    }
}

async fn fill(client: &Client, keys: usize) {
    for first in (0..keys).step_by(TOGETHER) {
        let mut batch = Batch::new();
        for n in first..keys.min(first + TOGETHER) {
            let expiry = if n % 7 == 0 { Expiry::After(TTL) } else { Expiry::Never };
            let options = SetOptions { expiry, ..SetOptions::default() };
            // Too many large ones for one request.
            match value(n) {
                large if n % 1_000 == 1 => {
                    _ = client.set_with(format!("key {n}"), large, options).await.unwrap();
                }
                value => _ = batch.set_with(format!("key {n}"), value, options),
            }
        }
        client.batch(&batch).await.into_iter().for_each(|done| _ = done.unwrap());
    }
}

async fn found(client: &Client, keys: usize) -> Vec<Found> {
    let mut found = Vec::new();
    for first in (0..keys).step_by(TOGETHER) {
        let mut batch = Batch::new();
        (first..keys.min(first + TOGETHER)).for_each(|n| _ = batch.get(format!("key {n}")));
        for (done, n) in client.batch(&batch).await.into_iter().zip(first..) {
            let read = match done {
                Ok(Done::Get(read)) => read,
                // Too large to come with the others.
                _ => {
                    let options = GetOptions::default();
                    client.get_with(format!("key {n}"), options).await.unwrap()
                }
            };
            found.push(read.found.unwrap_or_else(|| panic!("key {n} is gone")));
        }
    }
    found
}

/// As before, with a later version, and no more time to live than was left.
fn compare(before: &[Found], after: &[Found], passed: Duration) {
    for (n, (before, after)) in before.iter().zip(after).enumerate() {
        assert_eq!(after.value, before.value, "key {n}");
        assert_eq!(after.value, value(n), "key {n}");
        assert!(
            after.version > before.version,
            "key {n}: {} then {}",
            before.version,
            after.version
        );
        assert_eq!(after.ttl.is_some(), n % 7 == 0, "key {n}");
        if let (Some(before), Some(after)) = (before.ttl, after.ttl) {
            // Clocks of a cluster agree within a second or so.
            let slack = Duration::from_secs(2);
            assert!(after <= before + slack, "key {n}: {before:?} then {after:?}");
            assert!(after + passed + slack >= before, "key {n}: {before:?} then {after:?}");
        }
    }
}

fn verify(dir: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcache"));
    command.args(["backup", "verify"]).arg(dir).output().unwrap()
}

/// Leaves a backup as if it had ended before the last shard.
fn interrupt(dir: &Path) {
    let path = dir.join("backup.json");
    let mut manifest: serde_json::Value =
        serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    manifest["ended_unix_ms"] = serde_json::Value::Null;
    let last = manifest["parts"].as_array_mut().unwrap().pop().unwrap();
    assert_eq!(last["shard"], 3);
    std::fs::write(&path, manifest.to_string()).unwrap();
}

/// The token.
async fn lock(client: &Client) -> u64 {
    match client.lock("lock", "somebody", Duration::from_secs(600)).await.unwrap() {
        Locked::Held { token, .. } => token,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_taken_under_load_comes_back_in_another_number_of_shards() {
    let _turn = half_a_turn().await;
    let (dir, keys) = (tempfile::tempdir().unwrap(), keys());
    let backup = dir.path().join("backup");
    let path = backup.to_str().unwrap();
    let source = ProcessCluster::start(Shape { shards: SHARDS.0, ..Shape::new("memory") }).await;
    let client = connect(&source).await;
    fill(&client, keys).await;
    let (held, read_at, before) = (lock(&client).await, now(), found(&client, keys).await);
    // So that there are older snapshots.
    raftcache(&source, 0, &["backup", "create", dir.path().join("first").to_str().unwrap()]);
    let load = Load::start(&source, "backup", 48, (SHARDS.0, PATIENT)).await;
    load.acknowledged(2).await;
    // Slots are on their way meanwhile.
    raftcache(&source, 0, &["shard", "add", "2", "--no-wait"]);
    client.set("last", "acknowledged before").await.unwrap();
    let began = now();
    let made = raftcache(&source, 1, &["backup", "create", path]);
    println!("{made}after {:?}", now() - began);
    load.finish(&source).await;
    // One that was interrupted, and slots that have moved since to a shard that is in it.
    let first = dir.path().join("first");
    interrupt(&first);
    raftcache(&source, 0, &["shard", "remove", "3"]);
    raftcache(&source, 0, &["backup", "create", first.to_str().unwrap()]);
    assert!(verify(&first).status.success());
    let again = ask(&source, 1, &["backup", "create", path]);
    assert_eq!(again.status.code(), Some(2), "nothing is written over a whole one: {again:?}");
    drop(source);

    let verified = verify(&backup);
    let text = String::from_utf8(verified.stdout).unwrap();
    assert!(verified.status.success() && text.matches("intact").count() >= 4, "{text}");
    let target = ProcessCluster::start(Shape { shards: SHARDS.1, ..Shape::new("wal") }).await;
    let began = now();
    let restored = raftcache(&target, 2, &["backup", "restore", path]);
    println!("{restored}after {:?}", now() - began);
    let client = connect(&target).await;
    compare(&before, &found(&client, keys).await, now() - read_at);
    let last = client.get("last").await.unwrap().expect("what was acknowledged before is there");
    assert_eq!(last.value.as_bytes(), b"acknowledged before");
    let next = lock(&client).await;
    assert!(next > held, "nobody has the lock, and its token is later: {held} then {next}");
    let restored = raftcache(&target, 0, &["backup", "restore", path]);
    assert!(restored.starts_with("0 keys are there again"), "{restored}");

    let files = std::fs::read_dir(&backup).unwrap().map(|file| file.unwrap().path());
    let file = files.filter(|path| path.extension().is_some_and(|e| e == "snap")).max().unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let verified = verify(&backup);
    let text = String::from_utf8(verified.stdout).unwrap();
    assert!(verified.status.code() == Some(1) && text.matches("DAMAGED").count() == 1, "{text}");
}
