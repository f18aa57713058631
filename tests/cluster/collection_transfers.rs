//! Collections of every type and form in backups and moves. `directories` recovers the same ones.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_client::{CallReply, Client};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::{DEFAULT_TTL, connect, verify};
use crate::half_a_turn;
use crate::moves::moving;
use crate::orders::raftcache;

/// Elements of a small collection, of a large one in one piece, and of one in several.
const SIZES: [usize; 3] = [3, 200, 2_000];

pub async fn call(client: &Client, line: &str) -> CallReply {
    let reply = client.call(line.split(' ')).await.unwrap();
    assert!(!matches!(reply, CallReply::Error(_)), "{line:.60}: {reply:?}");
    reply
}

/// Writes 16 keys.
pub async fn write_collections(client: &Client) {
    for size in SIZES {
        let singles: String = (0..size).map(|n| format!(" {n:0100}")).collect();
        let pairs: String = (0..size).map(|n| format!(" {n}.5 {n:0100}")).collect();
        for line in [
            format!("HSET hash:{size}{pairs}"),
            format!("RPUSH list:{size}{singles}"),
            format!("SADD set:{size}{singles}"),
            format!("ZADD zset:{size}{pairs}"),
            format!("XADD stream:{size} 1-1{pairs}"),
            format!("XADD stream:{size} 2-1{pairs}"),
            format!("PERSIST list:{size}"),
            format!("EXPIRE hash:{size} 90000"),
        ] {
            call(client, &line).await;
        }
    }
    call(client, "XADD emptied MAXLEN 0 7-7 field value").await;
}

/// The contents of those keys, in an order that no hash seed changes. Checks their expiry.
pub async fn read_collections(client: &Client) -> Vec<CallReply> {
    let mut replies = vec![call(client, "XINFO STREAM emptied").await];
    for size in SIZES {
        let members: String = (0..size).map(|n| format!(" {n:0100}")).collect();
        let fields: String = (0..size).map(|n| format!(" {n}.5")).collect();
        for line in [
            format!("HLEN hash:{size}"),
            format!("HMGET hash:{size}{fields}"),
            format!("LRANGE list:{size} 0 -1"),
            format!("SCARD set:{size}"),
            format!("SMISMEMBER set:{size}{members}"),
            format!("ZRANGE zset:{size} 0 -1 WITHSCORES"),
            format!("XRANGE stream:{size} - +"),
        ] {
            replies.push(call(client, &line).await);
        }
        assert_eq!(call(client, &format!("TTL list:{size}")).await, CallReply::Integer(-1));
        let ttl = call(client, &format!("TTL hash:{size}")).await;
        assert!(matches!(ttl, CallReply::Integer(80_000..90_010)), "{ttl:?}");
    }
    replies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_come_back_from_a_backup_in_another_cluster() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    // The target has another number of shards.
    let source = ProcessCluster::start(Shape { nodes: 1, shards: 2, ..Shape::new("memory") }).await;
    let client = connect(&source).await;
    write_collections(&client).await;
    let expected = read_collections(&client).await;
    let made = raftcache(&source, 0, &["backup", "create", path]);
    assert!(made.starts_with("16 keys") && verify(dir.path()).status.success(), "{made}");
    drop(source);

    let target = ProcessCluster::start(Shape { flags: DEFAULT_TTL, ..Shape::new("wal") }).await;
    let restore = || raftcache(&target, 0, &["backup", "restore", path]);
    assert_eq!(restore(), "restored 16 keys\n");
    let client = connect(&target).await;
    assert!(read_collections(&client).await == expected);
    call(&client, "DEL zset:2000").await;
    assert_eq!(restore(), "restored 1 keys\n15 were there already and are equal\n");
    assert!(read_collections(&client).await == expected);
}

/// `RAFTCACHE_MOVED_MEMBERS` sets the size of the hot collections. The longest wait of a writer is printed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_collections_move_and_lose_no_write() {
    const WRITERS: i64 = 16;
    let _turn = half_a_turn().await;
    let members: i64 =
        std::env::var("RAFTCACHE_MOVED_MEMBERS").map_or(40_000, |n| n.parse().unwrap());
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let client = connect(&cluster).await;
    write_collections(&client).await;
    let expected = read_collections(&client).await;
    for numbers in Vec::from_iter(0..members).chunks(1_000) {
        let pairs: String = numbers.iter().map(|n| format!(" {n} m{n}")).collect();
        call(&client, &format!("ZADD board{pairs}")).await;
        call(&client, &format!("RPUSH queue{pairs}")).await;
    }
    let moved = AtomicBool::new(false);
    let write = async |writer: i64| {
        let (mut rounds, mut longest) = (0, Duration::ZERO);
        while !moved.load(Ordering::Relaxed) {
            let add = format!("ZADD board {} {writer}:{rounds}", rounds * 7_919 % members);
            for line in [&add, "LPUSH queue a b", "RPOP queue"] {
                let began = now();
                call(&client, line).await;
                longest = longest.max(began.elapsed());
            }
            rounds += 1;
        }
        (rounds, longest)
    };
    // The commands block their thread, so the writers get another.
    let runtime = tokio::runtime::Handle::current();
    let move_all = async {
        for order in [["add", "1"], ["remove", "0"]] {
            raftcache(&cluster, 0, &["shard", order[0], order[1], "--no-wait"]);
            let has_ended = async || (!moving(&cluster).1).then_some(());
            until("the slots have moved", Duration::from_secs(300), has_ended).await;
        }
    };
    let written = tokio::task::block_in_place(|| {
        std::thread::scope(|scope| {
            let writers = scope.spawn(|| {
                runtime.block_on(futures_util::future::join_all((0..WRITERS).map(write)))
            });
            let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                runtime.block_on(move_all)
            }));
            moved.store(true, Ordering::Relaxed);
            ended.and(writers.join()).unwrap()
        })
    });
    let rounds: i64 = written.iter().map(|(rounds, _)| rounds).sum();
    println!(
        "{rounds} rounds, longest wait {:?}",
        written.iter().map(|(_, longest)| longest).max()
    );
    assert_eq!(call(&client, "ZCARD board").await, CallReply::Integer(members + rounds));
    assert_eq!(call(&client, "LLEN queue").await, CallReply::Integer(2 * members + rounds));
    assert!(read_collections(&client).await == expected);
}
