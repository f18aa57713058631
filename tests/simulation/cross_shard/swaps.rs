//! No client sees half of a `SWAPDB` (INV-9), under the faults of the seeds and with steps of two keys.
//!
//! After `n` swaps, every counter of database 1 is `n`. So all counters together are one register that only grows.
//! The clients of the nemesis check that database 0 stays as it is.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::testing::tiny;
use raftcache_core::types::request::ShardSpan;
use raftcache_core::types::{
    Command, Consistency, Database, Get, Increment, Query, TransactionStep,
};
use raftcache_service::{Operation, RecoverShard};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::requests::{script, values};
use super::{PERIOD_MS, RECOVERY, plan, unlocked};
use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::disks::{ask, until};
use crate::nemesis::Nemesis;
use crate::plan::Plan;
use crate::run::{first_seeds, formed, in_virtual_time, simulate, started, try_all};
use crate::scripts::redis_step;

const COUNTERS: u64 = 16;
/// Long values are only in one database. They compress badly, so that they spill.
const FILL: &str = "
    for database = 1, 2 do
        redis.call('SELECT', database)
        for n = 1, ARGV[1] do
            redis.call('SET', 'counter' .. n, 1 - database, 'NX')
            redis.call('SADD', 'numbers', n)
        end
    end
    local long = ''
    for n = 1, 60 do long = long .. redis.sha1hex(n) end
    for n = 1, 6 do redis.call('SET', 'long' .. n, long) end
    return 0";
/// Half of the counters change before the swap, and half behind it.
const SWAP: &str = "
    redis.call('SELECT', 2)
    for n = 1, ARGV[1], 2 do redis.call('INCRBY', 'counter' .. n, 2) end
    redis.call('SWAPDB', 1, 2)
    redis.call('SELECT', 1)
    for n = 2, ARGV[1], 2 do redis.call('INCRBY', 'counter' .. n, 2) end
    return redis.call('MGET', 'counter1', 'counter2')";
const READ_ALL: &str = "
    redis.call('SELECT', 1)
    local counters = redis.call('SORT', 'numbers', 'BY', 'counter*', 'GET', 'counter*')
    local long = redis.call('EXISTS', 'long1', 'long2', 'long3', 'long4', 'long5', 'long6')
    return #counters == tonumber(ARGV[1]) and long == counters[1] % 2 * 6 and counters or -1";

fn lua(text: &str) -> Operation {
    script(text, &["counter1".to_owned()], &[COUNTERS.to_string()])
}

/// Reads a counter of database 1, through the log or not.
fn read_counter(number: u64, is_logged: bool) -> Operation {
    let key = Database::new(1).unwrap().stored_key(format!("counter{number}").into());
    match redis_step("incrby counter 0") {
        TransactionStep::Write(Command::Increment(by_zero)) if is_logged => {
            Command::Increment(Increment { key, ..by_zero }).into()
        }
        _ => Operation::read(Query::Get(Get { key }), Consistency::Linearizable),
    }
}

/// Returns whether the operation was answered. `highest` is the largest count of all answers.
async fn observe(client: &mut Client, operation: Operation, highest: &Cell<i64>) -> bool {
    let before = highest.get();
    let Tried::Answered(_, response) = Box::pin(client.execute(operation, None)).await else {
        return false;
    };
    let seen = values(&response).concat();
    if seen.iter().any(|count| *count != seen[0] || *count < before) {
        client.book.violated(format!("INV-9: {seen:?} after {before} swaps"));
    }
    highest.set(highest.get().max(seen[0]));
    true
}

async fn until_answered(client: &mut Client, text: &str, highest: &Cell<i64>) {
    let until = now() + RECOVERY;
    while !observe(client, lua(text), highest).await {
        assert!(now() < until, "liveness: no answer to {text}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn work(mut client: Client, highest: &Cell<i64>, stop: &CancellationToken) {
    let book = Arc::clone(&client.book);
    while !stop.is_cancelled() {
        sleep(Duration::from_millis(PERIOD_MS - book.now_ms() % PERIOD_MS + client.below(60)))
            .await;
        let _at_work = book.rest.read().await;
        for _ in 0..3 {
            let operation = match client.below(20) {
                0 => lua(SWAP),
                1 => lua(READ_ALL),
                choice => read_counter(1 + client.below(COUNTERS), choice <= 5),
            };
            observe(&mut client, operation, highest).await;
        }
    }
}

async fn under_faults(seed: u64) -> Vec<String> {
    let plan = Plan { durable: true, tier: seed.is_multiple_of(2), ..plan(seed) };
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    let client = |id| {
        let mut client = Client::new(id, Arc::clone(&cluster), Arc::clone(&book));
        client.shard_span = ShardSpan::Whole;
        client
    };
    let (mut reader, stop, highest) = (client(110), CancellationToken::new(), Cell::new(0));
    until_answered(&mut reader, FILL, &highest).await;
    let faults = async {
        Nemesis::new(Arc::clone(&cluster), Arc::clone(&book)).run().await;
        stop.cancel();
    };
    tokio::join!(
        Box::pin(faults),
        join_all((111..116).map(|id| work(client(id), &highest, &stop)))
    );
    cluster.network.set_drop_probability(0.0);
    let mut violations = Vec::from_iter(formed(&cluster).await.err());
    violations.extend(unlocked(&cluster).await.err());
    until_answered(&mut reader, SWAP, &highest).await;
    until_answered(&mut reader, READ_ALL, &highest).await;
    assert!(highest.get() > 1, "no swap ran beside the faults");
    assert_eq!(cluster.digest_mismatches(), 0, "INV-3");
    [violations, book.close(&cluster.plan).0].concat()
}

fn run(seed: u64) -> (Vec<String>, Vec<String>) {
    let _tiny = tiny::enable();
    in_virtual_time(seed, Box::pin(under_faults(seed)))
}

#[test]
fn swaps_are_atomic() {
    try_all(&first_seeds("CROSS_SEEDS", 2), run);
}

#[test]
fn without_waiting_reads_a_client_sees_half_a_swap() {
    let _disabled = disable(Safeguard::LockedReadsWait);
    assert!((1..=10).any(|seed| run(seed).0.iter().any(|violation| violation.contains("INV-9"))));
}

const RECOVERED_KEYS: i64 = 200;

/// The sum of the keys of a database, as node 3 reads them.
async fn sum_in(cluster: &Cluster, database: u8, consistency: Consistency) -> i64 {
    let mut sum = 0;
    for number in 1..=RECOVERED_KEYS {
        let key = Database::new(database).unwrap().stored_key(format!("k{number}").into());
        let read = Operation::read(Query::Get(Get { key }), consistency);
        sum += values(&ask(cluster, 3, read).await.unwrap())[0][0];
    }
    sum
}

#[test]
fn shard_recover_finishes_the_swap_of_its_survivor() {
    let (_tiny, delay) = (tiny::enable(), Duration::from_millis(1)..Duration::from_millis(2));
    simulate(Plan { durable: false, delay, ..Plan::steady(2, 2) }, async |cluster| {
        let mut client = Client::new(110, Arc::clone(&cluster), Book::new());
        (client.shard_span, client.through) = (ShardSpan::Whole, vec![3]);
        let fill = format!(
            "redis.call('SELECT', 1) for n = 1, {RECOVERED_KEYS} do redis.call('SET', 'k' .. n, 1) end return 0"
        );
        until_answered(&mut client, &fill, &Cell::new(0)).await;
        let swap = "redis.call('SWAPDB', 1, 2) redis.call('SELECT', 2) return redis.call('INCRBY', 'k1', 1000)";
        // Neither shard has so many keys, so both have begun.
        let mostly_moved = async {
            while sum_in(&cluster, 2, Consistency::Stale).await < RECOVERED_KEYS * 2 / 3 {
                sleep(Duration::from_millis(4)).await;
            }
        };
        tokio::select! {
            biased;
            _ = Box::pin(client.execute(lua(swap), None)) => panic!("the swap ended before the crash"),
            () = mostly_moved => {}
        }
        assert!(sum_in(&cluster, 1, Consistency::Stale).await > 20, "too little is left to move");
        let before = cluster.generations();
        Box::pin(cluster.restart(&[1, 2])).await;
        until("new generations", || {
            cluster.generations().iter().all(|(shard, new)| *new > before[shard])
        })
        .await;
        formed(&cluster).await.unwrap();
        assert_eq!(sum_in(&cluster, 2, Consistency::Linearizable).await, 0);
        for shard in before.into_keys() {
            let recover = RecoverShard { shard, replica: None, next: 0, allow_eviction: false };
            let done = cluster
                .life(3)
                .unwrap()
                .service
                .recover_shard(recover, now() + RECOVERY)
                .await
                .unwrap();
            assert_eq!((done.next, done.undecided, done.refused), (None, 0, 0));
        }
        assert_eq!(sum_in(&cluster, 1, Consistency::Linearizable).await, 0);
        assert_eq!(sum_in(&cluster, 2, Consistency::Linearizable).await, RECOVERED_KEYS + 1000);
    });
}
