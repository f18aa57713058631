//! Data directories and a backup that commit c01588b wrote still open. `tests/fixtures/make-level1.sh` made them.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftcache_client::{GetOptions, Locked};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::{YEAR_2100_MS, connect, verify};
use crate::half_a_turn;
use crate::moves::moving;
use crate::orders::raftcache;

const KEYS: usize = 100;
/// Locks, and counters that were incremented under an idempotency key.
const LOCKS: usize = 8;

fn one_node(flags: &'static [&'static str]) -> Shape {
    Shape { nodes: 1, shards: 1, flags, ..Shape::new("wal") }
}

fn unpack(name: &str, to: &Path) {
    let archive = format!("{}/tests/fixtures/level1/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    std::fs::create_dir_all(to).unwrap();
    let status = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(to).status().unwrap();
    assert!(status.success(), "tar of {archive}: {status}");
}

/// Starts on a copy of a stored directory, and waits for the end of its interrupted migration.
async fn start_on(name: &str, flags: &'static [&'static str]) -> ProcessCluster {
    let mut cluster = ProcessCluster::prepare(one_node(flags));
    unpack(name, &cluster.data_dir(0));
    cluster.launch(0);
    cluster.ready(0).await;
    // Clients follow the routing table, and the stored addresses are not this test's.
    until("the node has registered its new addresses", FORMS, async || {
        cluster.page(0, "/status").await.1.contains(&cluster.members[0].grpc).then_some(())
    })
    .await;
    until("the slots have moved", FORMS, async || (!moving(&cluster).1).then_some(())).await;
    cluster
}

fn redis<T: redis::FromRedisValue>(
    cluster: &ProcessCluster,
    words: &[&str],
) -> redis::RedisResult<T> {
    let client = redis::Client::open(format!("redis://{}", cluster.members[0].resp))?;
    redis::cmd(words[0]).arg(&words[1..]).query(&mut client.get_connection()?)
}

async fn check_keys(cluster: &ProcessCluster) {
    for n in 0..KEYS {
        let key = format!("key{n}");
        assert_eq!(redis::<String>(cluster, &["GET", &key]).unwrap(), format!("value{n}"));
        let deadline_ms: i64 =
            until("the shard knows the wall time", FORMS, async || {
                match redis(cluster, &["PEXPIRETIME", &key]) {
                    Err(error) if error.code() == Some("TRYAGAIN") => None,
                    other => Some(other.unwrap()),
                }
            })
            .await;
        if n % 4 == 0 {
            // Deadlines are kept in log time, which follows the wall clock only roughly.
            assert!(
                deadline_ms.abs_diff(YEAR_2100_MS.cast_signed()) < 60_000,
                "{key}: {deadline_ms}"
            );
        } else {
            assert_eq!(deadline_ms, -1, "{key}");
        }
    }
    for n in 0..LOCKS {
        assert_eq!(redis::<i64>(cluster, &["GET", &format!("counter{n}")]).unwrap(), 1);
    }
    assert_eq!(redis::<i64>(cluster, &["EXISTS", "padding"]).unwrap(), 0);
}

/// Sends the stored request again, and returns the body of the reply.
fn retry_increment(cluster: &ProcessCluster, n: usize) -> serde_json::Value {
    let addr = &cluster.members[0].http;
    let mut stream = std::net::TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(FORMS)).unwrap();
    let request = format!(
        "POST /cache/counter{n}/increment HTTP/1.1\r\nHost: {addr}\r\nIdempotency-Key: request{n}\r\n\
         Content-Length: 0\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
    serde_json::from_str(reply.split_once("\r\n\r\n").unwrap().1).unwrap()
}

async fn check_directory(cluster: &ProcessCluster) {
    let client = connect(cluster).await;
    for n in 0..LOCKS {
        assert_eq!(retry_increment(cluster, n)["value"], 1, "the first reply to request {n}");
        let (key, ttl) = (format!("lock{n}"), Duration::from_secs(600));
        let other = client.lock(&key, "other", ttl).await.unwrap();
        assert!(!matches!(other, Locked::Held { .. }), "{key} was free");
        let own = client.lock(&key, "me", ttl).await.unwrap();
        assert!(matches!(own, Locked::Held { .. }), "{key}: {own:?}");
    }
    check_keys(cluster).await;
    let shards = key_counts(cluster).await;
    assert!(shards.len() == 2 && shards.iter().all(|keys| *keys > 0), "{shards:?}");
}

/// The number of keys in each shard.
async fn key_counts(cluster: &ProcessCluster) -> Vec<u64> {
    let mut replicas = cluster.status(0).await.status.replicas;
    replicas.retain(|replica| replica.group.shard().is_some());
    replicas.sort_by_key(|replica| replica.group);
    replicas.iter().map(|replica| replica.keys).collect()
}

/// The version of each key. Digests cannot be compared across a restart: they cover log time, which the restart advances.
async fn versions(cluster: &ProcessCluster) -> Vec<u64> {
    let (client, mut versions) = (connect(cluster).await, Vec::new());
    for key in (0..KEYS).map(|n| format!("key{n}")).chain(["upgraded".to_owned()]) {
        let read = client.get_with(&key, GetOptions::default()).await.unwrap();
        versions.push(read.found.expect(&key).version);
    }
    versions
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn directories_of_both_engines_open() {
    let _turn = half_a_turn().await;
    check_directory(&start_on("raft-engine", &["--set", "wal.engine=raft-engine"]).await).await;
    check_directory(&start_on("sled", &["--set", "wal.engine=sled"]).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(one_node(&[])).await;
    let backup = cluster.dir.path().join("backup");
    unpack("backup", &backup);
    let verified = verify(&backup);
    assert!(verified.status.success(), "{verified:?}");
    raftcache(&cluster, 0, &["backup", "restore", backup.to_str().unwrap()]);
    check_keys(&cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_both_levels_is_replayed_after_the_upgrade() {
    let _turn = half_a_turn().await;
    let mut cluster = start_on("raft-engine", &["--set", "wal.engine=raft-engine"]).await;
    redis::<()>(&cluster, &["SET", "upgraded", "no"]).unwrap();
    let digest = format!("{:016x}", xxh3_64(b"no"));
    assert_eq!(redis::<String>(&cluster, &["DIGEST", "upgraded"]).unwrap(), digest);
    let set = ["SET", "upgraded", "yes", "IFDEQ", &digest];
    let refused = redis::<String>(&cluster, &set).unwrap_err().to_string();
    assert!(refused.contains("raftcache upgrade finish"), "{refused}");
    let mut stream = std::net::TcpStream::connect(&cluster.members[0].resp).unwrap();
    stream.set_read_timeout(Some(FORMS)).unwrap();
    let pipeline = format!("{}\r\nGET upgraded\r\nQUIT\r\n", set.join(" "));
    stream.write_all(pipeline.as_bytes()).unwrap();
    let mut replies = String::new();
    stream.read_to_string(&mut replies).unwrap();
    assert!(
        replies.ends_with("finish\r\n$2\r\nno\r\n+OK\r\n"),
        "only one command fails: {replies}"
    );
    let status = raftcache(&cluster, 0, &["upgrade", "status"]);
    assert!(status.ends_with("ready for level 3: run raftcache upgrade finish\n"), "{status}");
    until("the metric shows that finish is due", FORMS, async || {
        cluster
            .page(0, "/metrics")
            .await
            .1
            .contains("\nraftcache_upgrade_pending 1\n")
            .then_some(())
    })
    .await;
    assert!(raftcache(&cluster, 0, &["status"]).contains("run raftcache upgrade finish"));
    raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);
    assert_eq!(redis::<String>(&cluster, &set).unwrap(), "OK");
    let before = (versions(&cluster).await, key_counts(&cluster).await);

    cluster.kill(0);
    cluster.launch(0);
    cluster.ready(0).await;
    assert_eq!((versions(&cluster).await, key_counts(&cluster).await), before);
    assert_eq!(redis::<String>(&cluster, &["GET", "upgraded"]).unwrap(), "yes");
    check_directory(&cluster).await;
}
