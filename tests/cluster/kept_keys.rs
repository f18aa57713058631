//! On default settings, pages that outgrow `maxmemory` evict only each other.

use raftcache_test_support::harness::{ProcessCluster, Shape};
use redis::Connection;

use crate::half_a_turn;
use crate::orders::raftcache;

const MAXMEMORY: usize = 6 << 20;
const PAGE_BYTES: usize = 16 * 1024;
const APPLICATIONS: usize = 10;

async fn small() -> ProcessCluster {
    ProcessCluster::start(Shape { flags: &["--maxmemory", "6MiB"], ..Shape::new("memory") }).await
}

/// The node leads a third of the shards at most, and forwards the other keys.
fn connect(cluster: &ProcessCluster) -> Connection {
    let client = redis::Client::open(format!("redis://{}", cluster.members[2].resp)).unwrap();
    client.get_connection().unwrap()
}

fn command(line: &str) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    line.split(' ').for_each(|word| _ = command.arg(word));
    command
}

/// Twice the cache, every other page with a TTL. The first page is read all the time.
fn overflow(redis: &mut Connection) {
    let page = "p".repeat(PAGE_BYTES);
    for first in (0..2 * MAXMEMORY / PAGE_BYTES).step_by(8) {
        let mut pipeline = redis::pipe();
        for n in first..first + 8 {
            let ttl = if n % 2 == 0 { " EX 600" } else { "" };
            pipeline.add_command(command(&format!("SET page:{n} {page}{ttl}")));
        }
        pipeline.exec(redis).unwrap();
        command("GET page:0").exec(redis).unwrap();
    }
}

fn count(redis: &mut Connection, keys: impl IntoIterator<Item = String>) -> usize {
    redis::cmd("EXISTS").arg(Vec::from_iter(keys)).query(redis).unwrap()
}

/// Writes as the libraries of queues and locks do. Returns the keys.
fn store_jobs_and_locks(redis: &mut Connection, n: usize) -> [String; 9] {
    let job = "j".repeat(2_000);
    let names = ["list", "hash", "id", "lock", "renewed", "scripted", "job", "due", "other"];
    let [list, hash, id, lock, renewed, scripted, payload, due, other] =
        names.map(|name| format!("{name}:{n}"));
    // Among plain commands, as one sequence.
    let mut pipeline = redis::pipe();
    for line in [
        format!("LPUSH {list} {job}"),
        format!("HSET {hash} data {job}"),
        format!("INCR {id}"),
        format!("SET {lock} owner NX PX 600000"),
        format!("SET {renewed} owner NX PX 600000"),
        format!("SET {renewed} owner PX 600000"),
        format!("EVAL return(redis.call('SET',KEYS[1],'owner','PX',600000)) 1 {scripted}"),
        "MULTI".to_owned(),
        format!("PSETEX {payload} 600000 {job}"),
        format!("ZADD {due} 1 {payload}"),
        "EXEC".to_owned(),
        format!("SETNX moved:{n} owner"),
        format!("RENAME moved:{n} {other}"),
    ] {
        pipeline.add_command(command(&line));
    }
    pipeline.exec(redis).unwrap();
    [list, hash, id, lock, renewed, scripted, payload, due, other]
}

fn assert_kept(redis: &mut Connection, keys: &[String]) {
    overflow(redis);
    assert_eq!(count(redis, keys.iter().cloned()), keys.len(), "keys of queues and locks");
    for n in 0..APPLICATIONS {
        let second: Option<String> =
            command(&format!("SET lock:{n} second NX")).query(redis).unwrap();
        assert_eq!(second, None, "a lock has a second owner");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_and_locks_outlive_the_pages_also_after_a_restore() {
    let _turn = half_a_turn().await;
    let cluster = small().await;
    let redis = &mut connect(&cluster);
    let keys = Vec::from_iter((0..APPLICATIONS).flat_map(|n| store_jobs_and_locks(redis, n)));
    assert_kept(redis, &keys);
    let pages = |numbers: std::ops::Range<usize>| numbers.map(|n| format!("page:{n}"));
    let last = 2 * MAXMEMORY / PAGE_BYTES;
    assert_eq!([0..1, 1..100, last - 100..last].map(|all| count(redis, pages(all))), [1, 0, 100]);
    assert!(raftcache(&cluster, 0, &["status"]).contains("kept keys take"));

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    raftcache(&cluster, 0, &["backup", "create", backup]);
    command("FLUSHALL").exec(redis).unwrap();
    raftcache(&cluster, 1, &["backup", "restore", backup, "--allow-eviction"]);
    assert_kept(redis, &keys);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queues_take_the_room_of_other_shards_pages_before_a_write_is_refused() {
    let _turn = half_a_turn().await;
    let cluster = small().await;
    let redis = &mut connect(&cluster);
    overflow(redis);
    let job = "j".repeat(PAGE_BYTES);
    let mut push = |n: usize| command(&format!("LPUSH {{jobs}}{} {job}", n % 4)).exec(redis).err();
    let (pushed, error) = (0..MAXMEMORY / PAGE_BYTES).find_map(|n| Some((n, push(n)?))).unwrap();
    assert_eq!(error.code(), Some("OOM"), "{error}");
    let length = |n| command(&format!("LLEN {{jobs}}{n}")).query::<usize>(redis).unwrap();
    assert_eq!((0..4).map(length).sum::<usize>(), pushed);
    let info: String = command("INFO memory").query(redis).unwrap();
    let kept = info.lines().find_map(|line| line.strip_prefix("raftcache_kept_memory:"));
    // Unless the slots have gathered, each of the five other shards keeps the smallest quota, 1/48 of the cache.
    let (kept, room) = (kept.unwrap().parse::<usize>().unwrap(), MAXMEMORY * 43 / 48);
    assert!(kept > room * 19 / 20, "refused after {pushed} jobs: {info}");
    // A job takes an eighth more than its bytes.
    assert!(pushed * PAGE_BYTES > room * 5 / 6, "refused after {pushed} jobs");
}
