//! Restores to random times of a bank under kills and moves. Each must give a state that the cluster had at that time.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{Following, bases, listed, restore, times};
use crate::backup::redis;
use crate::orders::raftcache;
use crate::turn;

const ACCOUNTS: u64 = 12;
const LINKS: u64 = 12;
/// Moves money, and adds one element to a key of each type. So each transaction is seen whole, or not at all.
const TRANSFER: &str = "local n = redis.call('INCR', 'count') \
    redis.call('DECRBY', 'account' .. ARGV[1], n) redis.call('INCRBY', 'account' .. ARGV[2], n) \
    redis.call('APPEND', 'string', 'x') redis.call('SETBIT', 'bits', n, 1) redis.call('RPUSH', 'list', n) \
    redis.call('SADD', 'set', n) redis.call('ZADD', 'sorted', n, n) redis.call('GEOADD', 'places', 1, 1, n) \
    redis.call('HSET', 'hash', n, n) redis.call('HEXPIRE', 'hash', 9999, 'FIELDS', 1, n) \
    redis.call('XADD', 'stream', '*', 'n', n) redis.call('XREADGROUP', 'GROUP', 'g', 'c', 'STREAMS', 'stream', '>') \
    redis.call('JSON.ARRAPPEND', 'json', '$', n) redis.call('BF.ADD', 'filter', n) redis.call('PFADD', 'unique', n) \
    redis.call('SET', 'expiring', n, 'EX', 9999) redis.call('SET', 'brief', n, 'PX', 5) return n";
/// Each number must be the count of transfers.
const COUNTS: &str = "local n = tonumber(redis.call('GET', 'count')) \
    return {n, redis.call('STRLEN', 'string'), redis.call('BITCOUNT', 'bits'), redis.call('LLEN', 'list'), \
    redis.call('SCARD', 'set'), redis.call('ZCARD', 'sorted'), redis.call('ZCARD', 'places'), redis.call('HLEN', 'hash'), \
    redis.call('XLEN', 'stream'), redis.call('XPENDING', 'stream', 'g')[1], redis.call('JSON.ARRLEN', 'json'), \
    tonumber(redis.call('GET', 'expiring')), n * redis.call('BF.EXISTS', 'filter', n), n - redis.call('PFADD', 'unique', n), \
    redis.call('HTTL', 'hash', 'FIELDS', 1, n)[1] > 0 and n or 0}";

/// One value that only grows, with the times at which each step was first sent and acknowledged.
type History = RefCell<Vec<(u64, u64, i64)>>;

struct Bank {
    addrs: Vec<String>,
    is_open: Cell<bool>,
    transfers: History,
    links: History,
}

/// The numbers in a reply, without the lengths.
fn numbers(reply: &str) -> Vec<i64> {
    reply.split_whitespace().filter_map(|word| word.trim_start_matches(':').parse().ok()).collect()
}

impl Bank {
    async fn open(cluster: &ProcessCluster) -> Self {
        redis(cluster, "JSON.SET json $ []\nXGROUP CREATE stream g 0 MKSTREAM").await;
        let addrs = cluster.members.iter().map(|member| member.resp.clone()).collect();
        let (transfers, links) = Default::default();
        Bank { addrs, is_open: true.into(), transfers, links }
    }

    /// Tries one node after the other, until one gives a number.
    async fn run(&self, line: &str, mut node: usize) -> i64 {
        loop {
            let exchange = async {
                let mut socket =
                    TcpStream::connect(&self.addrs[node % self.addrs.len()]).await.ok()?;
                socket.write_all(format!("{line}\nQUIT\n").as_bytes()).await.ok()?;
                let mut reply = String::new();
                socket.read_to_string(&mut reply).await.ok()?;
                numbers(reply.starts_with(':').then_some(&reply)?).first().copied()
            };
            match exchange.await {
                Some(number) => return number,
                None => node += 1,
            }
        }
    }

    async fn transfer(&self, node: usize) {
        for step in (node as u64..).take_while(|_| self.is_open.get()) {
            let (sent_ms, line) = (
                SystemClock.wall_ms(),
                format!("EVAL \"{TRANSFER}\" 0 {} {}", step % ACCOUNTS, step * 5 % ACCOUNTS),
            );
            let count = self.run(&line, node).await;
            self.transfers.borrow_mut().push((sent_ms, SystemClock.wall_ms(), count));
        }
    }

    /// Writes one key after the other, on different shards. Only a real instant has no hole in their numbers.
    async fn link(&self) {
        for step in (1..).take_while(|_| self.is_open.get()) {
            let sent_ms = SystemClock.wall_ms();
            self.run(&format!("ZADD link{} GT {step} last", step % LINKS), step as usize).await;
            self.links.borrow_mut().push((sent_ms, SystemClock.wall_ms(), step as i64));
        }
    }

    async fn progress(&self, transfers: usize) {
        let goal = self.transfers.borrow().len() + transfers;
        until("the bank works", FORMS, async || {
            (self.transfers.borrow().len() >= goal).then_some(())
        })
        .await;
    }

    async fn check(&self, target: &ProcessCluster, unix_ms: u64) {
        let counts = numbers(&redis(target, &format!("EVAL \"{COUNTS}\" 0")).await);
        assert!(
            counts.len() == 15 && counts.iter().all(|count| *count == counts[0]),
            "{counts:?} at {unix_ms}"
        );
        let all = async |command: &str, count: u64| {
            let lines = (0..count).map(|n| command.replace('#', &n.to_string()));
            numbers(&redis(target, &Vec::from_iter(lines).join("\n")).await)
        };
        assert_eq!(all("GET account#", ACCOUNTS).await.iter().sum::<i64>(), 0, "at {unix_ms}");
        let mut links = all("ZSCORE link# last", LINKS).await;
        links.sort_unstable();
        assert_eq!(links, Vec::from_iter(links[0]..links[0] + LINKS as i64), "at {unix_ms}");
        for (history, found) in
            [(&self.transfers, counts[0]), (&self.links, links[links.len() - 1])]
        {
            for &(sent_ms, acknowledged_ms, value) in history.borrow().iter() {
                assert!(
                    acknowledged_ms >= unix_ms || value <= found,
                    "{value} is missing at {unix_ms}"
                );
                assert!(sent_ms <= unix_ms || value > found, "{value} is too late for {unix_ms}");
            }
        }
    }
}

/// Returns the backup, which was killed and started again too.
async fn disturb(cluster: &mut ProcessCluster, bank: &Bank) -> Following {
    bank.progress(100).await;
    let mut following = Following::start(cluster, &[]).await;
    let moves: [&[&str]; 3] =
        [&["shard", "add", "2", "--no-wait"], &["shard", "remove", "1", "--no-wait"], &[]];
    for (node, order) in moves.into_iter().enumerate() {
        bank.progress(300).await;
        if order.is_empty() {
            following.process.kill();
            following = Following::start(cluster, &[]).await;
        } else {
            let settled = async || {
                cluster
                    .page(0, "/metrics")
                    .await
                    .1
                    .contains("cluster_slots_to_move 0\n")
                    .then_some(())
            };
            until("the slots have moved", FORMS, settled).await;
            tokio::task::block_in_place(|| raftcache(cluster, 0, order));
        }
        bank.progress(30).await;
        cluster.kill(node);
        bank.progress(200).await;
        cluster.launch(node);
        cluster.all_ready().await;
        caught_up(cluster, node).await;
    }
    bank.progress(300).await;
    following
}

/// Waits until a node has applied what another has by now. Under load, replicas are seldom equal at one moment.
async fn caught_up(cluster: &ProcessCluster, node: usize) {
    let ahead = cluster.status((node + 1) % 3).await.status.replicas;
    let has_all = async || {
        let own = cluster.status(node).await.status.replicas;
        let lags = own.iter().any(|own| {
            ahead.iter().any(|it| it.group == own.group && it.applied_index > own.applied_index)
        });
        (!lags).then_some(())
    };
    until("the node has caught up", FORMS, has_all).await;
}

/// INV-9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twenty_random_times_and_a_flush_give_states_that_the_cluster_had() {
    let _turn = turn().await;
    let seed = std::env::var("RAFTCACHE_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().unwrap());
    println!("RAFTCACHE_SEED={seed} repeats the durability and the choice of times");
    let mut random = StdRng::seed_from_u64(seed);
    let durability = ["memory", "wal"][seed as usize % 2];
    let mut cluster = ProcessCluster::start(Shape { shards: 4, ..Shape::new(durability) }).await;
    let bank = Bank::open(&cluster).await;
    let faults = async {
        let following = disturb(&mut cluster, &bank).await;
        bank.is_open.set(false);
        following
    };
    let all = async {
        tokio::join!(faults, bank.transfer(0), bank.transfer(1), bank.transfer(2), bank.link())
    };
    let (following, ..) =
        tokio::time::timeout(Duration::from_secs(900), Box::pin(all)).await.unwrap();
    cluster.converged().await;
    assert_eq!(redis(&cluster, "FLUSHALL").await, "+OK +OK ");
    let dir = following.stop().await;
    let (ranges, flush_ms) = (times(&dir), listed(&dir, "flushes")[0]["unix_ms"].as_u64().unwrap());
    println!("{} transfers, times {ranges:?}", bank.transfers.borrow().len());
    assert_eq!(bases(&dir).len(), 1, "a fault has forced a new base");
    // Into the running cluster, with every write that was acknowledged.
    restore(&cluster, &dir, flush_ms, &[]);
    bank.check(&cluster, u64::MAX).await;
    drop(cluster.running.drain(..));
    let target = ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    let is_listed = |time: &u64| ranges.iter().any(|(from, to)| (from..=to).contains(&time));
    for time in std::iter::repeat_with(|| random.random_range(ranges[0].0..flush_ms))
        .filter(is_listed)
        .take(20)
    {
        redis(&target, "FLUSHALL").await;
        let restored_ms = restore(&target, &dir, time, &[])["until_unix_ms"].as_u64().unwrap();
        assert!((time - 10_000..=time).contains(&restored_ms), "{restored_ms} for {time}");
        bank.check(&target, restored_ms).await;
    }
}

/// INV-9.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_times_of_a_stopped_killed_or_paused_command_give_states_that_the_cluster_had() {
    let _turn = turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 4, ..Shape::new("memory") }).await;
    let bank = Bank::open(&cluster).await;
    let absences = async {
        bank.progress(100).await;
        let (mut following, mut middles) = (Following::start(&cluster, &[]).await, Vec::new());
        for signal in ["TERM", "KILL", "STOP"] {
            following.process.signal(signal);
            let began_ms = SystemClock.wall_ms();
            middles.extend([1_000, 4_000, 7_000].map(|ms| began_ms + ms));
            while SystemClock.wall_ms() < began_ms + 8_000 {
                bank.progress(10).await;
            }
            if signal == "STOP" {
                following.process.signal("CONT");
                following.caught_up().await;
            } else {
                following.process.exit(FORMS).await;
                following = Following::start(&cluster, &[]).await;
            }
        }
        bank.is_open.set(false);
        (following.stop().await, middles)
    };
    let all = async { tokio::join!(absences, bank.transfer(0), bank.transfer(1), bank.link()) };
    let ((dir, middles), ..) = Box::pin(all).await;
    assert_eq!(times(&dir).len(), 1, "{:?}", times(&dir));
    drop(cluster.running.drain(..));
    let target = ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    for time in middles {
        redis(&target, "FLUSHALL").await;
        let restored_ms = restore(&target, &dir, time, &[])["until_unix_ms"].as_u64().unwrap();
        assert!((time - 5_000..=time).contains(&restored_ms), "{restored_ms} for {time}");
        bank.check(&target, restored_ms).await;
    }
}
