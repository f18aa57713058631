//! Counts the rounds and log entries of the shapes that applications send, for one client at the leaders' node.
//!
//! Only links take virtual time, so a request's duration gives its rounds.

use futures_util::future::select_all;
use raftcache_base::runtime::clock::now;
use tokio::time::sleep;

use super::redis_client::{RedisClient, eval, multi};
use super::{FOLLOWER, LEADER, ROUND, fixed_delay, gather_leaders, ms};
use crate::cluster::Cluster;
use crate::run::simulate;

/// The cheapest turn counts, because a heartbeat or a periodic entry can fall into any one.
const TURNS: usize = 5;
const SCANNED_KEYS: usize = 200;

const COUNT: &str = "return redis.call('INCR', KEYS[1])";
const ADD_JOB: &str = "
    redis.call('HSET', KEYS[3], 'number', redis.call('INCR', KEYS[1]))
    return redis.call('LPUSH', KEYS[2], KEYS[3])";
const MOVE_JOB: &str = "
    redis.call('RPOPLPUSH', KEYS[1], KEYS[2])
    return redis.call('HSET', KEYS[3], 'state', KEYS[2])";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Shape {
    Scan,
    OneKeyScripts,
    QueueScripts,
    ScriptsAmongGets,
    Transactions,
    LargeSets,
    HashesWithExpiry,
    GetsAndHashWrite,
    FourWrites,
    WatchedTransaction,
    Job,
    PushToWaiters,
    Mget,
    ReadTransaction,
    ReadTransactions,
}

/// The most rounds and the most entries, each on one shard and on six. A batch takes two entries on each of its shards.
/// The scan comes first, before other shapes add keys.
const TARGETS: [(Shape, [u128; 2], [u64; 2]); 12] = [
    (Shape::Scan, [2, 3], [0, 0]),
    (Shape::OneKeyScripts, [1, 2], [1, 12]),
    (Shape::QueueScripts, [1, 2], [1, 12]),
    (Shape::ScriptsAmongGets, [1, 2], [1, 12]),
    (Shape::Transactions, [1, 2], [1, 12]),
    (Shape::LargeSets, [1, 2], [1, 12]),
    (Shape::HashesWithExpiry, [1, 2], [1, 12]),
    (Shape::GetsAndHashWrite, [1, 2], [1, 1]),
    (Shape::FourWrites, [1, 2], [1, 6]),
    (Shape::WatchedTransaction, [2, 3], [1, 6]),
    (Shape::Job, [3, 6], [3, 18]),
    // The shard is idle afterwards, so the confirmation of the pop has no entry to ride in.
    (Shape::PushToWaiters, [1, 2], [2, 3]),
];

/// The pipelines of a shape. The client sends each after the replies to the one before.
fn pipelines(shape: Shape) -> Vec<Vec<String>> {
    let get = |at: usize| format!("GET key:{at}");
    let count = |at: usize| eval(COUNT, &format!("1 count:{at}"));
    let add_job = |at: usize| eval(ADD_JOB, &format!("3 ids waiting job:{at}"));
    let move_job = |lists: &str| eval(MOVE_JOB, &format!("3 {lists} job:0"));
    let hash = |at: usize| [format!("HSET hash:{at} field 1"), format!("EXPIRE hash:{at} 9999")];
    match shape {
        Shape::OneKeyScripts => vec![(0..50).map(count).collect()],
        Shape::QueueScripts => vec![(0..50).map(add_job).collect()],
        Shape::ScriptsAmongGets => {
            vec![(0..100).map(|at| if at % 10 == 5 { count(at) } else { get(at) }).collect()]
        }
        Shape::Transactions => vec![(0..25).map(hash).flat_map(multi).collect()],
        Shape::LargeSets => {
            let value = "x".repeat(10_000);
            vec![(0..100).map(|at| format!("SET large:{at} {value}")).collect()]
        }
        Shape::HashesWithExpiry => vec![(0..50).flat_map(hash).collect()],
        Shape::GetsAndHashWrite => {
            vec![(0..9).map(get).chain(["HINCRBY views page 1".to_owned()]).collect()]
        }
        Shape::FourWrites => {
            let writes = ["HSET job:0 a 1", "SADD queues a", "LPUSH list a", "ZADD due 1 a"];
            vec![multi(writes.map(str::to_owned))]
        }
        Shape::WatchedTransaction => {
            let writes = ["INCR key:0", "INCR key:1"].map(str::to_owned);
            vec![vec!["WATCH key:0".to_owned()], vec![get(0)], multi(writes)]
        }
        Shape::Job => {
            vec![vec![add_job(0)], vec![move_job("waiting active")], vec![move_job("active done")]]
        }
        Shape::PushToWaiters => vec![vec!["LPUSH queue:2 job".to_owned()]],
        Shape::Mget => {
            vec![vec![format!("MGET{}", String::from_iter((0..10).map(|at| format!(" key:{at}"))))]]
        }
        Shape::ReadTransaction => vec![multi((0..10).map(get))],
        Shape::ReadTransactions => {
            vec![(0..25).flat_map(|at| multi([get(at), get(at + 25)])).collect()]
        }
        Shape::Scan => unreachable!("each call depends on the last reply"),
    }
}

async fn scan(client: &mut RedisClient) {
    let mut page = client.must(&["SCAN 0".to_owned()]).await;
    let mut keys = page.len() - 1;
    while page[0] != "0" {
        page = client.must(&[format!("SCAN {}", page[0])]).await;
        keys += page.len() - 1;
    }
    assert_eq!(keys, SCANNED_KEYS);
}

pub(super) fn logged_entries(cluster: &Cluster) -> u64 {
    let replicas = cluster.life(LEADER).unwrap().service.status().replicas;
    replicas.iter().filter(|it| it.group.shard().is_some()).map(|it| it.applied_index).sum()
}

/// Returns the rounds and the entries of a shape.
async fn measure(cluster: &Cluster, client: &mut RedisClient, shape: Shape) -> (u128, u64) {
    let mut waiters = Vec::new();
    while shape == Shape::PushToWaiters && waiters.len() < 50 {
        let mut waiter = RedisClient::to(cluster, LEADER);
        waiter.send(&["BRPOP queue:0 queue:1 queue:2 queue:3 0".to_owned()]).await.unwrap();
        waiters.push(waiter);
    }
    let (mut rounds, mut entries) = (u128::MAX, u64::MAX);
    for _ in 0..TURNS {
        sleep(ms(333)).await;
        let (began, entries_before) = (now(), logged_entries(cluster));
        if shape == Shape::Scan {
            scan(client).await;
        } else {
            for lines in pipelines(shape) {
                assert!(!client.must(&lines).await.is_empty(), "{shape:?} gets nil");
            }
        }
        if !waiters.is_empty() {
            let popped = select_all(waiters.iter_mut().map(|it| Box::pin(it.reply()))).await.0;
            assert_eq!(popped.unwrap(), ["queue:2", "job"]);
        }
        rounds = rounds.min((now() - began + ROUND / 2).as_millis() / ROUND.as_millis());
        // Entries that follow the reply count too.
        sleep(ROUND * 2).await;
        entries = entries.min(logged_entries(cluster) - entries_before);
    }
    (rounds, entries)
}

fn meets_targets(shards: u16) {
    let column = usize::from(shards > 1);
    let missed = simulate(fixed_delay(shards), async |cluster| {
        gather_leaders(&cluster).await;
        let mut client = RedisClient::to(&cluster, LEADER);
        client.must(&Vec::from_iter((0..SCANNED_KEYS).map(|at| format!("SET key:{at} 1")))).await;
        let mut missed = Vec::new();
        for (shape, rounds_max, entries_max) in TARGETS {
            let (rounds_max, entries_max) = (rounds_max[column], entries_max[column]);
            let (rounds, entries) = measure(&cluster, &mut client, shape).await;
            println!(
                "{shards} shards, {shape:?}: {rounds} of {rounds_max} rounds, {entries} of {entries_max} entries"
            );
            if rounds > rounds_max || entries > entries_max {
                missed.push(shape);
            }
        }
        missed
    });
    assert!(missed.is_empty(), "too many rounds or entries: {missed:?}");
}

#[test]
fn shapes_meet_their_targets_on_one_shard() {
    meets_targets(1);
}

#[test]
fn shapes_meet_their_targets_on_six_shards() {
    meets_targets(6);
}

/// The leaders of the six shards stay spread.
#[test]
fn transactions_of_reads_take_the_rounds_of_mget_and_no_entry() {
    for shards in [1, 6] {
        simulate(fixed_delay(shards), async |cluster| {
            if shards == 1 {
                gather_leaders(&cluster).await;
            }
            let sets = Vec::from_iter((0..50).map(|at| format!("SET key:{at} 1")));
            RedisClient::to(&cluster, LEADER).must(&sets).await;
            for node in [LEADER, FOLLOWER] {
                let mut client = RedisClient::to(&cluster, node);
                let (rounds, _) = measure(&cluster, &mut client, Shape::Mget).await;
                for shape in [Shape::ReadTransaction, Shape::ReadTransactions] {
                    let found = measure(&cluster, &mut client, shape).await;
                    assert_eq!(found, (rounds, 0), "{shape:?}, {shards} shards, node {node}");
                }
            }
        });
    }
}
