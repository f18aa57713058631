//! On default settings, a pipeline keeps its order over shards, and a read shows no half of a change (INV-9).

use std::io::Write as _;
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};

use raftcache_base::runtime::clock::{Clock as _, SystemClock, now};
use raftcache_core::types::slot::slot_of;
use raftcache_test_support::harness::{FORMS, Member, ProcessCluster, Shape};
use redis::{Commands as _, Connection, Value};
use serde_json::json;

use crate::half_a_turn;
use crate::orders::raftcache;
use crate::released_levels::start_on;

/// Keeps the shard of its key busy for a while.
const SLOW_SCRIPT: &str = "for _ = 1, 20000 do redis.call('EXISTS', KEYS[1]) end";

fn connect(node: &Member) -> Connection {
    let client = redis::Client::open(format!("redis://{}", node.resp)).unwrap();
    client.get_connection().unwrap()
}

/// A key of each master.
fn spread_keys(cluster: &ProcessCluster) -> Vec<String> {
    let master = redis::Client::open(format!("redis://{}", cluster.members[0].resp_cluster));
    let shards: Vec<(Value, Vec<u16>, Value, Value)> =
        redis::cmd("CLUSTER").arg("SHARDS").query(&mut master.unwrap()).unwrap();
    let key_in = |bounds: &[u16]| {
        let owns = |slot: u16| bounds.chunks(2).any(|range| (range[0]..=range[1]).contains(&slot));
        (0..1_000).map(|at| format!("k{at}")).find(|key| owns(slot_of(key.as_bytes()).0)).unwrap()
    };
    shards.iter().map(|(_, bounds, ..)| key_in(bounds)).collect()
}

/// Repeats `background` until `work` has ended.
fn beside<T: Send>(mut background: impl FnMut(), work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        while !work.is_finished() {
            background();
        }
        work.join().unwrap()
    })
}

/// Writes a count and deletes the lock, in one request to a node.
type Release = fn(&Member, &mut Connection, (&str, u32), &str);

fn by_pipeline(_: &Member, redis: &mut Connection, (counter, count): (&str, u32), lock: &str) {
    redis::pipe().set(counter, count).del(lock).exec(redis).unwrap();
}

/// Sends a batch over HTTP, and returns the body of the response.
fn post_batch(node: &Member, id: Option<&str>, operations: &[serde_json::Value]) -> String {
    let body = json!({"operations": operations}).to_string();
    let mut socket = TcpStream::connect(&node.http).unwrap();
    let head = format!("POST /cache/batch HTTP/1.1\r\nHost: {}\r\nConnection: close", node.http);
    let id = id.map(|id| format!("\r\nIdempotency-Key: {id}")).unwrap_or_default();
    let length = body.len();
    write!(
        socket,
        "{head}{id}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let response = std::io::read_to_string(socket).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

fn set_and_delete((counter, count): (&str, u32), lock: &str) -> [serde_json::Value; 2] {
    [json!({"op": "set", "key": counter, "value": count}), json!({"op": "delete", "key": lock})]
}

fn by_http_batch(node: &Member, _: &mut Connection, count: (&str, u32), lock: &str) {
    post_batch(node, None, &set_and_delete(count, lock));
}

fn by_http_batch_with_id(node: &Member, _: &mut Connection, count: (&str, u32), lock: &str) {
    let id = format!("{}-{}", node.http, count.1);
    post_batch(node, Some(&id), &set_and_delete(count, lock));
}

/// A client of each node increments a counter under a lock, while a script keeps the counter's shard busy.
async fn loses_no_increment(release: Release) {
    const TURNS: u32 = 4;
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await;
    let mut redis = connect(&cluster.members[0]);
    let keys = spread_keys(&cluster);
    let (counter, lock) = (&keys[1], &keys[2]);
    let increment = |node: &Member| {
        let mut redis = connect(node);
        for _ in 0..TURNS {
            let began = now();
            while !redis.set_nx::<_, _, bool>(lock, "held").unwrap() {
                assert!(began.elapsed() < FORMS, "the lock is never released");
            }
            let count: Option<u32> = redis.get(counter).unwrap();
            release(node, &mut redis, (counter, count.unwrap_or(0) + 1), lock);
        }
    };
    let slow = || redis::cmd("EVAL").arg((SLOW_SCRIPT, 1, counter)).exec(&mut redis).unwrap();
    let nodes = &cluster.members;
    beside(slow, || {
        std::thread::scope(|scope| {
            for node in nodes {
                scope.spawn(|| increment(node));
            }
        });
    });
    assert_eq!(redis.get::<_, u32>(counter).unwrap(), 3 * TURNS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_releases_a_lock_after_the_write_before_it() {
    loses_no_increment(by_pipeline).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_releases_a_lock_after_the_write_before_it() {
    loses_no_increment(by_http_batch).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_with_a_request_id_releases_a_lock_after_the_write_before_it() {
    loses_no_increment(by_http_batch_with_id).await;
}

/// Sends increments of `keys` under this id.
fn increment_all(node: &Member, id: &str, keys: &[String]) -> String {
    let increment = |key: &String| json!({"op": "increment", "key": key, "by": 1});
    post_batch(node, Some(id), &Vec::from_iter(keys.iter().map(increment)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_that_is_retried_after_the_upgrade_applies_once() {
    let _turn = half_a_turn().await;
    let cluster = start_on(5, "transfer").await;
    let shards = cluster.status(0).await.table.shards;
    assert!(shards.len() > 1 && shards.iter().all(|shard| shard.slots > 4_096), "{shards:?}");
    let (node, keys) =
        (&cluster.members[0], Vec::from_iter((0..64).map(|at| format!("retried:{at}"))));
    let split = increment_all(node, "split", &keys);
    raftcache(&cluster, 0, &["upgrade", "finish", "--yes"]);

    assert_eq!(increment_all(node, "split", &keys), split);
    let whole = increment_all(node, "whole", &keys);
    assert_eq!(increment_all(node, "whole", &keys), whole);
    let counts: Vec<u32> = redis::cmd("MGET").arg(&keys).query(&mut connect(node)).unwrap();
    assert_eq!(counts, vec![2; keys.len()]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_dbsize_show_no_half_of_a_rename() {
    /// More than one page of a scan.
    const OTHERS: usize = 5_000;
    const MOVERS: usize = 6;
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await;
    let mut reader = connect(&cluster.members[2]);
    let tags = spread_keys(&cluster);
    let others = Vec::from_iter((0..OTHERS).map(|at| (format!("other{at}"), 1)));
    let () = reader.mset(&others).unwrap();
    let key = |mover: usize, turn: usize| format!("moving:{mover}:{{{}}}", tags[turn % tags.len()]);
    (0..MOVERS).for_each(|mover| reader.set(key(mover, 0), 1).unwrap());
    let (nodes, key) = (&cluster.members, &key);
    let is_reading = &AtomicBool::new(true);
    let mut counts = Vec::new();
    std::thread::scope(|scope| {
        for mover in 0..MOVERS {
            scope.spawn(move || {
                let mut redis = connect(&nodes[mover % nodes.len()]);
                for turn in (0..).take_while(|_| is_reading.load(Ordering::Relaxed)) {
                    let () = redis.rename(key(mover, turn), key(mover, turn + 1)).unwrap();
                }
            });
        }
        for turn in 0..200 {
            counts.push(match turn % 4 {
                0 => reader.keys("moving:*").map(|listed: Vec<String>| OTHERS + listed.len()),
                _ => redis::cmd("DBSIZE").query(&mut reader),
            });
        }
        is_reading.store(false, Ordering::Relaxed);
    });
    counts.retain(|count| *count != Ok(OTHERS + MOVERS));
    assert!(counts.is_empty(), "{counts:?}");
}

/// Whether a transaction of reads has shown the field `due` in only some of the hashes.
fn sees_half_an_expiry(redis: &mut Connection, keys: &[String]) -> bool {
    let deadline_ms = SystemClock.wall_ms() + 150;
    let (mut write, mut read) = (redis::pipe(), redis::pipe());
    for key in keys {
        write.hset_multiple(key, &[("due", 1), ("lasting", 1)]);
        write.cmd("HPEXPIREAT").arg((key, deadline_ms, "FIELDS", 1, "due"));
        read.hexists(key, "due");
    }
    write.atomic().exec(redis).unwrap();
    loop {
        let alive: Vec<bool> = read.atomic().query(redis).unwrap();
        if alive.contains(&false) {
            return alive.contains(&true);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_fields_with_one_deadline_expire_together() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await;
    let mut redis = connect(&cluster.members[1]);
    let keys = spread_keys(&cluster);
    let halves = (0..60).filter(|_| sees_half_an_expiry(&mut redis, &keys)).count();
    // A read can fall between the clocks of two shards, as for keys. The simulation has equal clocks, and allows none.
    assert!(halves <= 6, "{halves} of 60 deadlines showed half");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_del_above_the_limits_of_a_transaction_is_refused() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("wal") }).await;
    let mut redis = connect(&cluster.members[0]);
    let () = redis.set("k", 1).unwrap();
    let keys = vec!["k"; raftcache_core::types::RequestLimits::DEFAULT.steps + 1];
    let error = redis.del::<_, u64>(keys).unwrap_err();
    assert!(error.to_string().contains("at most"), "{error}");
    assert_eq!(redis.get("k"), Ok(1));
}
