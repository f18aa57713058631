//! An application loses nothing while its slots gather and spread (docs/adr/0020-quotas.md).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::slot_layout::{LayoutChange, LayoutReason};
use raftcache_core::types::{
    Command, EvictionPolicy, GroupId, Lock, Reply, ShardAnswer, ShardId, TransactionStep, Version,
};
use raftcache_service::{Multi, Operation, Response};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::dataset::{Dataset, FAST_WRITERS, usage};
use super::try_seeds;
use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::plan::Plan;
use crate::run::{beside_faults, equal, simulate, started};
use crate::sequences::redis_client::{RedisClient, eval, is_error};

const MAXMEMORY: u64 = 6 << 20;
/// With its key, an entry takes a 1,536th of `MAXMEMORY`.
const VALUE_BYTES: u64 = 4_016;
const PATIENCE: Duration = Duration::from_secs(600);
/// Longer than a shard above its quota waits before it evicts.
const TRIM_WINDOW: Duration = Duration::from_secs(4);
pub const GATHER_AND_SPREAD: [LayoutChange; 2] =
    [LayoutChange::Gather, LayoutChange::Spread(LayoutReason::Load)];

/// Six shards whose slots may gather.
pub fn plan(seed: u64, maxmemory: u64) -> Plan {
    Plan { maxmemory, reshards: false, ..Plan::steady(seed, 6) }
}

async fn order(cluster: &Cluster, change: LayoutChange) {
    let service = cluster.life(1).unwrap().service.clone();
    let table = service.order(Order::ChangeLayout(change), now() + PATIENCE).await.unwrap();
    assert_eq!(table.layout.home.is_some(), change == LayoutChange::Gather);
}

/// Waits until all nodes know that the slots have moved.
async fn await_slots(cluster: &Cluster) {
    let until = now() + PATIENCE;
    loop {
        let lives = Vec::from_iter(cluster.ids().into_iter().filter_map(|id| cluster.life(id)));
        let mut tables = lives.iter().map(|life| life.service.table());
        if tables.all(|table| table.target.is_empty() && table.migrations.is_empty()) {
            return;
        }
        assert!(now() < until, "liveness: slots still move; {}", usage(cluster));
        sleep(Duration::from_millis(10)).await;
    }
}

/// Gathers or spreads the slots.
pub async fn change_layout(cluster: &Cluster, change: LayoutChange) {
    order(cluster, change).await;
    await_slots(cluster).await;
}

/// The logical bytes that the leaders serve, and those with the copies of migrations.
fn held_bytes(cluster: &Cluster) -> [u64; 2] {
    let (mut served, mut all) = (0, 0);
    for (_, group) in cluster.groups().iter().filter(|(_, group)| group.replica().is_leader()) {
        group.replica().with_machine(|of| {
            served += of.bytes() - of.bytes_in(&of.ownership().hidden(), usize::MAX).unwrap();
            all += of.bytes() + of.staged_bytes();
        });
    }
    [served, all]
}

fn dataset(cluster: &Arc<Cluster>, book: &Arc<Book>, prefix: &str, count: usize) -> Dataset {
    let keys = (0..count).map(|at| Bytes::from(format!("{prefix}{at}")));
    Dataset::of_keys(cluster, book, (Vec::new(), keys.collect()), VALUE_BYTES)
}

async fn keys(cluster: &Cluster) -> u64 {
    RedisClient::to(cluster, 1).must(&["DBSIZE".to_owned()]).await[0].parse().unwrap()
}

/// One cache is full of bytes, and one of entries. A fifth of the keys has one slot.
#[test]
fn a_full_cache_gathers_and_spreads_without_eviction() {
    for entries_max in [0, 300] {
        simulate(plan(1, MAXMEMORY), async |cluster| {
            let (book, full) = (Book::new(), if entries_max == 0 { 1_536 } else { entries_max });
            let limit = EvictionChange {
                entries_max: Some(entries_max as u64),
                ..EvictionChange::default()
            };
            cluster
                .life(1)
                .unwrap()
                .service
                .change_eviction(limit, now() + PATIENCE)
                .await
                .unwrap();
            for (change, prefix) in GATHER_AND_SPREAD.into_iter().zip(["a", "b"]) {
                for (prefix, count) in [(prefix, full * 5 / 4), ("{tag}", full / 5)] {
                    dataset(&cluster, &book, prefix, count)
                        .insert(0..count, FAST_WRITERS)
                        .await
                        .unwrap();
                }
                sleep(TRIM_WINDOW).await;
                let before = keys(&cluster).await;
                assert!((full * 97 / 100..=full).contains(&(before as usize)), "{before} keys");
                change_layout(&cluster, change).await;
                sleep(TRIM_WINDOW).await;
                assert_eq!(keys(&cluster).await, before, "{change:?}: {}", usage(&cluster));
            }
            equal(&cluster, &book).await.unwrap();
        });
    }
}

/// INV-8. A migration is staged while the last one is dropped. Each is a 48th of the cache, and grows under writes.
#[test]
fn writers_cannot_overfill_a_cache_whose_slots_gather_or_spread() {
    for eviction in [EvictionPolicy::Lru, EvictionPolicy::NoEviction] {
        simulate(Plan { eviction, ..plan(2, MAXMEMORY) }, async |cluster| {
            let data = dataset(&cluster, &Book::new(), "k", 100_000);
            data.insert(0..1_400, FAST_WRITERS).await.unwrap();
            let stop = CancellationToken::new();
            let moves = async {
                for change in GATHER_AND_SPREAD {
                    order(&cluster, change).await;
                    let (mut served, mut all) = (0, 0);
                    let measure = async {
                        loop {
                            let held = held_bytes(&cluster);
                            (served, all) = (served.max(held[0]), all.max(held[1]));
                            sleep(Duration::from_millis(10)).await;
                        }
                    };
                    tokio::select! {
                        biased;
                        () = await_slots(&cluster) => {}
                        () = measure => {}
                    }
                    println!("{eviction} {change:?}: {served}, with copies {all}, of {MAXMEMORY}");
                    assert!(served.abs_diff(MAXMEMORY) <= MAXMEMORY / 48);
                    assert!(all <= MAXMEMORY + MAXMEMORY / 16);
                }
                stop.cancel();
            };
            tokio::join!(Box::pin(moves), Box::pin(data.offer(Duration::from_millis(20), &stop)));
        });
    }
}

/// INV-8. The queue claims the quota of the other shards, whose pages arrive afterwards and raise the limit.
#[test]
fn a_queue_cannot_overfill_a_cache_whose_slots_gather() {
    simulate(plan(1, MAXMEMORY), async |cluster| {
        let pages = dataset(&cluster, &Book::new(), "page", 1_500);
        pages.insert(0..pages.len(), FAST_WRITERS).await.unwrap();
        let (mut client, job) = (RedisClient::to(&cluster, 1), "j".repeat(64 * 1024));
        let fill = async {
            for number in 0.. {
                let push = format!("LPUSH {{jobs}}{} {job}", number % 4);
                let reply = client.ask(&[push]).await.unwrap().remove(0).remove(0);
                if is_error(&reply) {
                    return assert!(reply.starts_with("-OOM"), "{reply}");
                }
            }
        };
        order(&cluster, LayoutChange::Gather).await;
        tokio::join!(Box::pin(fill), Box::pin(await_slots(&cluster)));
        let groups = cluster.groups();
        let leaders = groups.iter().map(|(_, of)| of.replica()).filter(|of| of.is_leader());
        let kept: u64 = leaders.map(|of| of.with_machine(|machine| machine.kept_bytes())).sum();
        assert!((MAXMEMORY * 3 / 4..=MAXMEMORY).contains(&kept), "{kept}: {}", usage(&cluster));
    });
}

/// Writers take a cache that refuses writes from a third to three quarters.
#[test]
fn no_write_fails_for_memory_while_slots_gather_or_spread() {
    simulate(
        Plan { eviction: EvictionPolicy::NoEviction, ..plan(3, MAXMEMORY) },
        async |cluster| {
            let book = Book::new();
            dataset(&cluster, &book, "k", 500).insert(0..500, FAST_WRITERS).await.unwrap();
            for (change, prefix) in GATHER_AND_SPREAD.into_iter().zip(["a", "b"]) {
                let (new, stop) = (dataset(&cluster, &book, prefix, 320), CancellationToken::new());
                tokio::join!(
                    Box::pin(change_layout(&cluster, change)),
                    Box::pin(new.offer(Duration::from_millis(50), &stop))
                );
            }
            assert_eq!(keys(&cluster).await, 1_140, "each key was sent once");
        },
    );
}

/// With slow flushes, the entries that a migration logs alone delay writes beyond `raft.queue_delay_target`.
#[test]
fn the_steps_of_migrations_do_not_count_as_overload() {
    let plan = Plan { flush: Duration::from_millis(80), reorder: false, ..plan(1, MAXMEMORY) };
    simulate(plan, async |cluster| {
        let stop = CancellationToken::new();
        let write = async |number: u64| {
            let mut client = RedisClient::to(&cluster, 1 + number % 3);
            while !stop.is_cancelled() {
                client.must(&[format!("INCR k{number}")]).await;
                sleep(Duration::from_millis(5 * number)).await;
            }
        };
        let moves = async {
            for change in GATHER_AND_SPREAD {
                change_layout(&cluster, change).await;
            }
            stop.cancel();
        };
        tokio::join!(Box::pin(moves), join_all((0..24).map(write)));
    });
}

async fn under_faults(seed: u64) -> Result<Vec<String>, String> {
    let plan = Plan { nodes: 3, maxmemory: MAXMEMORY, ..super::plan(seed) };
    let (cluster, book) = (started(plan).await?, Book::new());
    let data = dataset(&cluster, &book, "k", 1_400);
    data.insert(0..data.len(), FAST_WRITERS).await?;
    let [gather, spread] = GATHER_AND_SPREAD;
    order(&cluster, gather).await;
    if seed.is_multiple_of(2) {
        await_slots(&cluster).await;
        order(&cluster, spread).await;
    }
    let (violations, ()) =
        beside_faults(&cluster, &book, async |stop| data.overwrite(stop).await).await;
    await_slots(&cluster).await;
    data.verify("moves under faults").await?;
    Ok(violations)
}

#[test]
fn a_nearly_full_cache_gathers_and_spreads_under_faults() {
    try_seeds(under_faults);
}

/// Takes or renews locks, and returns their tokens.
async fn lock(client: &mut Client, numbers: Range<u32>) -> Vec<Version> {
    let mut tokens = Vec::new();
    for batch in Vec::from_iter(numbers).chunks(1_000) {
        // The node puts its own limit into the command.
        let lock = |n| Lock {
            key: format!("lock-{n}").into(),
            owner: "o".into(),
            ttl_ms: 3_600_000,
            locks_max: 0,
        };
        let steps = batch.iter().map(|n| TransactionStep::Write(Command::Lock(lock(n)))).collect();
        let tried =
            client.execute(Operation::Multi(Multi { steps, ..Multi::default() }), None).await;
        let Tried::Answered(_, Response::Multi(results)) = tried else { panic!("no answer") };
        tokens.extend(results.into_iter().map(|result| match result {
            Ok(ShardAnswer::Written(Reply::Locked { token, .. })) => token,
            other => panic!("{other:?}"),
        }));
    }
    tokens
}

#[test]
fn fifty_thousand_locks_gather_and_spread_and_leave_room_for_more() {
    simulate(plan(1, 24 << 20), async |cluster| {
        let mut client = Client::new(200, Arc::clone(&cluster), Book::new());
        let mut tokens = lock(&mut client, 0..50_000).await;
        for change in GATHER_AND_SPREAD {
            order(&cluster, change).await;
            let mut is_moving = true;
            while is_moving {
                is_moving = cluster.slots_left() > 0;
                let next = tokens.len() as u32;
                tokens.extend(lock(&mut client, next..next + 10).await);
                sleep(Duration::from_millis(50)).await;
            }
        }
        assert!(lock(&mut client, 0..tokens.len() as u32).await == tokens);
    });
}

#[test]
fn no_request_waits_for_a_shard_that_gathering_has_emptied() {
    simulate(plan(1, MAXMEMORY), async |cluster| {
        let (mut client, mut listener) =
            (RedisClient::to(&cluster, 2), RedisClient::to(&cluster, 3));
        client.must(&["MSET a 1 b 2 c 3".to_owned()]).await;
        change_layout(&cluster, LayoutChange::Gather).await;
        let mut empty = cluster.groups();
        empty.retain(|(_, of)| of.replica().key().group != GroupId::of_shard(ShardId(0)));
        for (_, group) in &empty {
            group.shutdown().await;
        }
        listener.must(&["SUBSCRIBE news".to_owned()]).await;
        let library = "#!lua\tname=l\nredis.register_function('f',function(k)return(redis.call('GET',k[1]))end)";
        for (line, expected) in [
            ("PUBLISH news hello", "1"),
            ("MGET a b c", "1 2 3"),
            ("RENAME a d", "OK"),
            ("DBSIZE", "3"),
            ("SCAN 0 MATCH d", "0 d"),
            ("KEYS b", "b"),
            (&eval("return #redis.call('KEYS','*')", "0"), "3"),
            (&format!("FUNCTION LOAD {library}"), "l"),
            ("FCALL f 1 b", "2"),
            ("SCRIPT KILL", "-NOTBUSY"),
            ("CONFIG SET maxmemory-policy noeviction", "OK"),
            ("SWAPDB 0 1", "OK"),
            ("FLUSHALL", "OK"),
            ("SWAPDB 0 1", "OK"),
            ("DBSIZE", "0"),
        ] {
            let began = now();
            let reply = client.ask(&[line.to_owned()]).await.unwrap()[0].join(" ");
            assert!(reply.starts_with(expected), "{line}: {reply}");
            assert!(began.elapsed() < Duration::from_millis(500), "{line}: {:?}", began.elapsed());
        }
        let message = timeout(Duration::from_secs(1), listener.reply()).await.unwrap();
        assert_eq!(message.unwrap(), ["message", "news", "hello"]);
        let running =
            cluster.groups().into_iter().filter(|(_, of)| of.replica().check_running().is_ok());
        assert_eq!(running.count(), 3, "the empty shards stayed down");
    });
}
