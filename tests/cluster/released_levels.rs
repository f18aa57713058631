//! Data directories and backups of the released levels still open. `tests/fixtures/make.sh` made them.

mod clusters;
mod level5;
mod level6;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftcache_admin_model::UpgradePage;
use raftcache_client::{GetOptions, Locked};
use raftcache_core::types::Level;
use raftcache_core::types::script::ScriptSha;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::{YEAR_2100_MS, connect, verify};
use crate::half_a_turn;
use crate::moves::moving;
use crate::orders::{ask, raftcache};
use crate::pages::total;

pub const RELEASED: [u8; 6] = [1, 2, 3, 4, 5, 6];
/// From level 2 on, a release wrote its data before the snapshot, and again in the log's tail.
const PARTS: [&str; 2] = ["early", "late"];
const KEYS: usize = 100;
/// Locks, and counters that were incremented under an idempotency key.
const LOCKS: usize = 8;

fn one_node(flags: &'static [&'static str]) -> Shape {
    Shape { nodes: 1, shards: 1, flags, ..Shape::new("wal") }
}

fn unpack(level: u8, name: &str, to: &Path) {
    let archive =
        format!("{}/tests/fixtures/level{level}/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    std::fs::create_dir_all(to).unwrap();
    let status = Command::new("tar").args(["-xzf", &archive, "-C"]).arg(to).status().unwrap();
    assert!(status.success(), "tar of {archive}: {status}");
}

/// Starts on a copy of a stored directory, and waits for the end of its interrupted migration and of its raise to the floor.
pub async fn start_on(level: u8, name: &str) -> ProcessCluster {
    let flags = match name {
        "sled" => &["--set", "wal.engine=sled"][..],
        // With the harness's size for each shard, `auto` would mean six shards.
        "prepared" => &[
            "--set",
            "wal.engine=raft-engine",
            "--set",
            "cluster.shards=auto",
            "--maxmemory",
            "128MiB",
        ],
        "gathered" => &["--set", "wal.engine=raft-engine", "--maxmemory", "128MiB"],
        _ => &["--set", "wal.engine=raft-engine"],
    };
    let shards = match name {
        // A number, or a size for each shard, would spread the slots.
        "gathered" => 0,
        "transfer" => 2,
        _ => 1,
    };
    let mut cluster = ProcessCluster::prepare(Shape { shards, ..one_node(flags) });
    unpack(level, name, &cluster.data_dir(0));
    cluster.launch(0);
    cluster.ready(0).await;
    // Clients follow the routing table, and the stored addresses are not this test's.
    until("the node has registered its new addresses", FORMS, async || {
        cluster.page(0, "/status").await.1.contains(&cluster.members[0].grpc).then_some(())
    })
    .await;
    until("the slots have moved", FORMS, async || (!moving(&cluster).1).then_some(())).await;
    await_floor(level, &cluster).await;
    cluster
}

/// A ready node's shards may still be rising. The directories must stay open to the previous release.
///
/// Data of a level above the floor keeps that level.
async fn await_floor(level: u8, cluster: &ProcessCluster) {
    let expected = Level(level).max(Level::FLOOR);
    let page = until("the shards are at the floor", FORMS, async || {
        let page = raftcache(cluster, 0, &["upgrade", "status", "--json"]);
        let page: UpgradePage = serde_json::from_str(&page).unwrap();
        page.missing.iter().all(|what| what.ends_with("does not answer")).then_some(page)
    })
    .await;
    assert_eq!(page.level, expected);
    let mut directories = page.nodes.iter().filter_map(|node| node.directory_level);
    assert!(directories.all(|level| level == expected), "{page:?}");
}

fn redis<T: redis::FromRedisValue>(
    cluster: &ProcessCluster,
    words: &[&str],
) -> redis::RedisResult<T> {
    redis_at(&cluster.members[0].resp, words)
}

/// `url` has no scheme.
fn redis_at<T: redis::FromRedisValue>(url: &str, words: &[&str]) -> redis::RedisResult<T> {
    let client = redis::Client::open(format!("redis://{url}"))?;
    redis::cmd(words[0]).arg(&words[1..]).query(&mut client.get_connection()?)
}

fn check_collections(cluster: &ProcessCluster, count: u64, part: &str) {
    let key = |of: &str| format!("{of}{count}{part}");
    let numbered = Vec::from_iter((1..=count).map(|n| (format!("{n:060}"), n)));
    let elements = Vec::from_iter(numbered.iter().map(|(element, _)| element.clone()));
    let list: Vec<String> = redis(cluster, &["LRANGE", &key("list"), "0", "-1"]).unwrap();
    let set: BTreeSet<String> = redis(cluster, &["SMEMBERS", &key("set")]).unwrap();
    assert_eq!((&list, &Vec::from_iter(set)), (&elements, &elements));
    let scores: Vec<(String, u64)> =
        redis(cluster, &["ZRANGE", &key("zset"), "0", "-1", "WITHSCORES"]).unwrap();
    let hash: BTreeMap<String, u64> = redis(cluster, &["HGETALL", &key("hash")]).unwrap();
    assert_eq!((&scores, &Vec::from_iter(hash)), (&numbered, &numbered));
    let stream: Vec<(String, Vec<String>)> =
        redis(cluster, &["XRANGE", &key("stream"), "-", "+"]).unwrap();
    let entry = |(element, n)| (format!("{n}-1"), vec!["f".to_owned(), element]);
    assert_eq!(stream, Vec::from_iter(numbered.into_iter().map(entry)));
}

fn check_types(cluster: &ProcessCluster) {
    for part in PARTS {
        check_collections(cluster, 3, part);
        check_collections(cluster, 150, part);
        assert_eq!(redis::<i64>(cluster, &["BITPOS", &format!("bits{part}"), "1"]).unwrap(), 100);
        let value: String = redis(cluster, &["GET", &format!("compressed{part}")]).unwrap();
        assert_eq!(value, format!("{:02000}", 7));
        let database = format!("{}/15", cluster.members[0].resp);
        assert_eq!(redis_at::<u8>(&database, &["GET", &format!("database{part}")]).unwrap(), 15);
    }
}

fn check_level_3(cluster: &ProcessCluster) {
    let large = format!("{}7", "0".repeat(1_599_999));
    assert!(redis::<String>(cluster, &["GET", "largeearly"]).unwrap() == large);
    assert!(redis::<String>(cluster, &["LINDEX", "large-elementearly", "0"]).unwrap() == large);
    for part in PARTS {
        for count in [3, 150] {
            let pending = ["XPENDING", &format!("stream{count}{part}"), "group", "-", "+", "9"];
            let pending: Vec<(String, String, u64, u64)> = redis(cluster, &pending).unwrap();
            let [(id, consumer, _, 1)] = &pending[..] else { panic!("{pending:?}") };
            assert_eq!([id, consumer], ["2-1", "consumer"]);
            let [first, second] = [1, 2].map(|n| format!("{n:060}"));
            let times =
                ["HPEXPIRETIME", &format!("hash{count}{part}"), "FIELDS", "2", &first, &second];
            let (never, deadline_ms): (i64, u64) = redis(cluster, &times).unwrap();
            assert!(never == -1 && deadline_ms.abs_diff(YEAR_2100_MS) < 60_000, "{deadline_ms}");
        }
        assert_eq!(redis::<u8>(cluster, &["PFCOUNT", &format!("visitors{part}")]).unwrap(), 3);
        let place = ["GEOHASH", &format!("places{part}"), "Palermo"];
        assert_eq!(redis::<Vec<String>>(cluster, &place).unwrap(), ["sqc8b49rny0"]);
        assert_eq!(redis::<String>(cluster, &["FCALL", part, "0"]).unwrap(), part);
    }
}

fn check_level_4(cluster: &ProcessCluster) {
    for part in PARTS {
        for count in [3, 600] {
            let rows = Vec::from_iter((1..=count).map(|n| format!("\"{n:060}\""))).join(",");
            let document: String =
                redis(cluster, &["JSON.GET", &format!("json{count}{part}")]).unwrap();
            assert_eq!(document, format!(r#"{{"n":2.5,"rows":[{rows}]}}"#));
            let filter = format!("filter{count}{part}");
            let items = Vec::from_iter((0..=count).map(|n| n.to_string()));
            let mut words = vec!["BF.MEXISTS", filter.as_str()];
            words.extend(items.iter().map(String::as_str));
            let found: Vec<bool> = redis(cluster, &words).unwrap();
            assert_eq!(found, Vec::from_iter((0..=count).map(|n| n > 0)), "{filter}");
        }
        let long_key = format!("{:05000}{part}", 7);
        assert_eq!(redis::<String>(cluster, &["GET", &long_key]).unwrap(), "long");
    }
    assert_eq!(redis::<String>(cluster, &["GET", ""]).unwrap(), PARTS.concat());
}

/// Users, scripts and the policy. Backups and followers lack them.
fn check_controller_state(cluster: &ProcessCluster) {
    for part in PARTS {
        let user = format!("{part}:secret@{}", cluster.members[0].resp);
        assert_eq!(redis_at::<String>(&user, &["GET", "key1"]).unwrap(), "value1");
        assert_eq!(redis_at::<()>(&user, &["GET", "other"]).unwrap_err().code(), Some("NOPERM"));
        let sha = ScriptSha::of(format!("return '{part}'").as_bytes()).to_string();
        assert_eq!(redis::<String>(cluster, &["EVALSHA", &sha, "0"]).unwrap(), part);
    }
    let eviction = raftcache(cluster, 0, &["eviction", "show", "--json"]);
    assert!(eviction.contains("s3-fifo") && eviction.contains("100000"), "{eviction}");
}

async fn check_keys(level: u8, cluster: &ProcessCluster) {
    if level >= 2 {
        check_types(cluster);
    }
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
    if level >= 3 {
        check_level_3(cluster);
    }
    if level >= 4 {
        check_level_4(cluster);
    }
    if level >= 5 {
        level5::check_values(cluster);
    }
    if level >= 6 {
        level6::check_values(cluster);
    }
    for n in 0..LOCKS {
        assert_eq!(redis::<i64>(cluster, &["GET", &format!("counter{n}")]).unwrap(), 1);
    }
    assert_eq!(redis::<i64>(cluster, &["EXISTS", "padding"]).unwrap(), 0);
}

/// Sends the stored request again, and returns the whole reply.
fn resend_increment(cluster: &ProcessCluster, n: usize) -> String {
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
    reply
}

/// The body of the reply to a successful retry.
fn retry_increment(cluster: &ProcessCluster, n: usize) -> serde_json::Value {
    let reply = resend_increment(cluster, n);
    assert!(reply.starts_with("HTTP/1.1 200"), "{reply}");
    serde_json::from_str(reply.split_once("\r\n\r\n").unwrap().1).unwrap()
}

async fn check_directory(level: u8, cluster: &ProcessCluster) {
    if level >= 2 {
        check_controller_state(cluster);
        let plain_bytes = total(cluster, "raftcache_shard_plain_bytes").await;
        assert!(
            total(cluster, "raftcache_shard_bytes").await < plain_bytes,
            "no value is compressed"
        );
    }
    let client = connect(cluster).await;
    for n in 0..LOCKS {
        assert_eq!(retry_increment(cluster, n)["value"], 1, "the first reply to request {n}");
        let (key, ttl) = (format!("lock{n}"), Duration::from_secs(600));
        let other = client.lock(&key, "other", ttl).await.unwrap();
        assert!(!matches!(other, Locked::Held { .. }), "{key} was free");
        let own = client.lock(&key, "me", ttl).await.unwrap();
        assert!(matches!(own, Locked::Held { .. }), "{key}: {own:?}");
    }
    check_keys(level, cluster).await;
    if level >= 6 {
        level6::check_locks(cluster);
        level6::check_kept_strings(cluster).await;
    }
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
async fn directories_of_sled_open() {
    let _turn = half_a_turn().await;
    // The tests of upgrades open the directories of raft-engine.
    for level in RELEASED {
        check_directory(level, &start_on(level, "sled").await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores() {
    let _turn = half_a_turn().await;
    for level in RELEASED {
        let cluster = ProcessCluster::start(one_node(&[])).await;
        let backup = cluster.dir.path().join("backup");
        unpack(level, "backup", &backup);
        let verified = verify(&backup);
        assert!(verified.status.success(), "{verified:?}");
        raftcache(&cluster, 0, &["backup", "restore", backup.to_str().unwrap()]);
        check_keys(level, &cluster).await;
        if level >= 6 {
            level6::check_kept_strings(&cluster).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_of_all_levels_is_replayed_after_the_upgrade() {
    let _turn = half_a_turn().await;
    let mut cluster = start_on(1, "raft-engine").await;
    for (name, value) in [
        ("maxmemory-policy", "allkeys-lru"),
        ("on-majority-loss", "empty"),
        ("pop-delivery", "at-most-once"),
    ] {
        let setting: Vec<String> = redis(&cluster, &["CONFIG", "GET", name]).unwrap();
        assert_eq!(setting[1], value, "only finish takes new defaults");
    }
    finish_and_replay(1, &mut cluster, &["SET", "upgraded", "yes"]).await;
}

/// Raises the level unless it is the highest, and restarts.
async fn finish_and_restart(cluster: &mut ProcessCluster) {
    raftcache(cluster, 0, &["upgrade", "finish", "--yes"]);
    cluster.kill(0);
    cluster.launch(0);
    cluster.ready(0).await;
}

async fn upgraded(level: u8, name: &str) -> ProcessCluster {
    let mut cluster = start_on(level, name).await;
    finish_and_restart(&mut cluster).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepared_batch_commits_and_shards_stay_automatic() {
    let _turn = half_a_turn().await;
    for level in [3, 4, 5, 6] {
        let mut cluster = start_on(level, "prepared").await;
        check_batch(&cluster).await;
        finish_and_restart(&mut cluster).await;
        check_batch(&cluster).await;
    }
}

async fn check_batch(cluster: &ProcessCluster) {
    for n in 1..=16 {
        assert_eq!(redis::<u8>(cluster, &["GET", &format!("key{n}")]).unwrap(), n);
    }
    assert_eq!(redis::<usize>(cluster, &["STRLEN", "large"]).unwrap(), 6_000_000);
    assert!(key_counts(cluster).await.iter().all(|keys| *keys > 1));
    assert!(cluster.status(0).await.status.auto_shards);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gathered_slots_of_level_4_stay_gathered_and_can_spread() {
    spread_gathered_slots(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gathered_slots_of_level_5_stay_gathered_and_can_spread() {
    spread_gathered_slots(5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gathered_slots_of_level_6_stay_gathered_and_can_spread() {
    spread_gathered_slots(6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_level_5_a_command_runs_under_a_lock_and_a_list_names_its_level() {
    let _turn = half_a_turn().await;
    let cluster = start_on(5, "raft-engine").await;
    let lock = |args: &[&str]| {
        let mut command = std::process::Command::new(raftcache_test_support::binary());
        command.arg("lock").args(args).env("RAFTCACHE_ADDR", &cluster.members[0].grpc);
        command.output().unwrap()
    };
    assert_eq!(
        lock(&["run", "k5", "--ttl", "5m", "--", "sh", "-c", "exit 9"]).status.code(),
        Some(9)
    );
    for args in [&["list"][..], &["break", "k5"]] {
        let output = lock(args);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(3) && said.contains("level 6"), "{said}");
    }
}

async fn spread_gathered_slots(level: u8) {
    let _turn = half_a_turn().await;
    let cluster = upgraded(level, "gathered").await;
    check_level_4(&cluster);
    assert_eq!(cluster.status(0).await.table.slot_layout.unwrap().state, "gathered");
    assert_eq!(key_counts(&cluster).await, [28, 0, 0, 0, 0, 0]);

    raftcache(&cluster, 0, &["shard", "add", "1", "--no-wait"]);
    until("the slots have spread", FORMS, async || {
        (cluster.status(0).await.table.slot_layout?.state == "spread").then_some(())
    })
    .await;
    check_level_4(&cluster);
    assert_eq!(redis::<u64>(&cluster, &["DBSIZE"]).unwrap(), 28);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_is_replayed_and_an_interrupted_one_changes_nothing() {
    let _turn = half_a_turn().await;
    for level in [4, 5, 6] {
        let mut cluster = start_on(level, "transfer").await;
        check_lists(&cluster, "{a}source", "{c}renamed");
        finish_and_restart(&mut cluster).await;
        check_lists(&cluster, "{a}source", "{c}renamed");
        redis::<()>(&cluster, &["RENAME", "{a}source", "{c}renamed"]).unwrap();
        check_lists(&cluster, "{c}renamed", "{a}source");
    }
}

fn check_lists(cluster: &ProcessCluster, present: &str, absent: &str) {
    let whole = Vec::from_iter((1..=16).map(|n| format!("{n}{}", "x".repeat(100_000))));
    let list = |key: &str| redis::<Vec<String>>(cluster, &["LRANGE", key, "0", "-1"]).unwrap();
    assert!(list("{c}copied") == whole);
    assert!(list(present) == whole && list(absent).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_level_2_resumes_at_its_upgraded_source() {
    resume_at_upgraded_source(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_level_3_resumes_at_its_upgraded_source() {
    resume_at_upgraded_source(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_level_4_resumes_at_its_upgraded_source() {
    resume_at_upgraded_source(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_level_5_resumes_at_its_upgraded_source() {
    resume_at_upgraded_source(5).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_level_6_resumes_at_its_upgraded_source() {
    resume_at_upgraded_source(6).await;
}

async fn resume_at_upgraded_source(level: u8) {
    let _turn = half_a_turn().await;
    let (mut source, follower) =
        tokio::join!(start_on(level, "raft-engine"), start_on(level, "follower"));
    check_keys(level, &follower).await;
    let set = ["SET", "upgraded", "yes"];
    assert_eq!(redis::<()>(&follower, &set).unwrap_err().code(), Some("READONLY"));
    finish_and_replay(level, &mut source, &set).await;

    raftcache(&follower, 0, &["follow", "start", "--from", &source.members[0].grpc]);
    // The later ones are small changes of a large value.
    for offset in ["800000", "7", "9"] {
        redis::<()>(&source, &["SETBIT", "bitmap", offset, "1"]).unwrap();
        let has_bit =
            async || redis::<bool>(&follower, &["GETBIT", "bitmap", offset]).unwrap().then_some(());
        until("the follower has the change", FORMS, has_bit).await;
    }
    raftcache(&follower, 0, &["follow", "promote", "--yes"]);
    redis::<()>(&follower, &set).unwrap();
    check_keys(level, &follower).await;
}

/// Checks that the node asks for `upgrade finish`, and runs it.
async fn finish_from_floor(cluster: &ProcessCluster) {
    let status = raftcache(cluster, 0, &["upgrade", "status"]);
    let due =
        format!("at {}\nready for {}: run raftcache upgrade finish\n", Level::FLOOR, Level::MAX);
    assert!(status.ends_with(&due), "{status}");
    let build = cluster.status(0).await.status.build;
    assert_eq!(build.is_some(), cfg!(target_os = "linux"), "only Linux has build ids");
    assert!(build.as_ref().is_none_or(|build| status.contains(build)), "{status}");
    let build = build.as_deref().unwrap_or("unknown");
    let version = raftcache(cluster, 0, &["--version"]);
    assert!(version.ends_with(&format!("({}, build {build})\n", Level::MAX)), "{version}");
    until("the metric shows that finish is due", FORMS, async || {
        let metrics = cluster.page(0, "/metrics").await.1;
        metrics.contains("\nraftcache_upgrade_pending 1\n").then_some(())
    })
    .await;
    assert!(raftcache(cluster, 0, &["status"]).contains("run raftcache upgrade finish"));
    let unconfirmed = ask(cluster, 0, &["upgrade", "finish"]);
    assert_eq!(unconfirmed.status.code(), Some(2), "{unconfirmed:?}");
    raftcache(cluster, 0, &["upgrade", "finish", "--yes"]);
}

/// Raises the level, runs `set`, and restarts on a log that has entries of the stored level and of the new ones.
async fn finish_and_replay(level: u8, cluster: &mut ProcessCluster, set: &[&str]) {
    if Level(level) < Level::MAX {
        finish_from_floor(cluster).await;
    }
    let repeated = raftcache(cluster, 0, &["upgrade", "finish"]);
    assert!(repeated.contains("nothing to finish"), "{repeated}");
    assert_eq!(redis::<String>(cluster, set).unwrap(), "OK");
    let before = (versions(cluster).await, key_counts(cluster).await);

    cluster.kill(0);
    cluster.launch(0);
    cluster.ready(0).await;
    assert_eq!((versions(cluster).await, key_counts(cluster).await), before);
    assert_eq!(redis::<String>(cluster, &["GET", "upgraded"]).unwrap(), "yes");
    check_directory(level, cluster).await;
}
