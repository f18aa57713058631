//! A node leaves in order while clients read and write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;
use redis::AsyncCommands as _;
use redis::cluster::ClusterClient;
use tokio::task::JoinSet;

use crate::load::{Load, PATIENT, patience};
use crate::turn;

/// Longest time that a key may not be written, and what `patience` adds. That leaderships are handed
/// over and not lost is checked by itself.
const GAP: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_stops_in_order_is_hardly_noticed() {
    let _turn = turn().await;
    let shape = Shape::new("wal");
    let mut cluster = ProcessCluster::start(shape).await;
    let load = Load::start(&cluster, "stop", 96, (shape.shard_count(), PATIENT)).await;
    let limit = patience(GAP, load.calm(10).await);
    for at in 0..shape.nodes {
        load.mark();
        let before = cluster.status(at).await.status.replicas;
        let took = cluster.stop(at).await;
        // Nobody had the time to miss it: without a hand-over the others still believe in it.
        for other in cluster.up() {
            for replica in cluster.status(other).await.status.replicas {
                // No leader in a newer term: it is on its way back to a node that was restarted before.
                let term = before.iter().find(|old| old.group == replica.group).unwrap().term;
                let led_elsewhere =
                    replica.leader.map_or(replica.term > term, |leader| leader.0 != at as u64 + 1);
                assert!(led_elsewhere, "{} was not handed over: {replica:?}", replica.group);
            }
        }
        load.acknowledged(5).await;
        let gap = load.gap();
        println!("node {} stopped in {took:?}, longest write gap {gap:?}", at + 1);
        let failures = load.failures();
        println!("  failed calls: {failures:#?}");
        println!("  gaps by shard: {:?}", load.gaps());
        assert!(gap < limit, "writes of a key stood still for {gap:?} of {limit:?}");
        let unknown = failures.keys().find(|name| name.contains("unknown"));
        assert_eq!(unknown, None, "an orderly stop leaves no outcome unknown");
        cluster.launch(at);
        cluster.ready(at).await;
    }
    let seen = load.finish(&cluster).await;
    println!("rolling restart under {} writes and {} reads", seen.writes, seen.reads);
    cluster.converged().await;
}

/// Writes and reads of cluster clients, which go to each shard's leader by themselves and follow it.
struct Callers {
    urls: Vec<String>,
    done: AtomicU64,
    ends: AtomicBool,
    errors: Mutex<Vec<String>>,
}

impl Callers {
    fn note(&self, key: &str, next: u64, found: redis::RedisResult<u64>) {
        if !matches!(found, Ok(found) if found == next) {
            self.errors.lock().push(format!("{key} was set to {next}: {found:?}"));
        }
        self.done.fetch_add(1, Ordering::Relaxed);
    }

    fn goes_on(&self) -> bool {
        !self.ends.load(Ordering::Relaxed)
    }

    async fn more(&self) {
        let goal = self.done.load(Ordering::Relaxed) + 200;
        until("clients go on", Duration::from_secs(30), async || {
            (self.done.load(Ordering::Relaxed) >= goal).then_some(())
        })
        .await;
    }

    async fn call(&self, key: &str) {
        let client = ClusterClient::new(self.urls.clone()).unwrap();
        let mut connection = client.get_async_connection().await.unwrap();
        for next in (1..).take_while(|_| self.goes_on()) {
            let set: redis::RedisResult<()> = connection.set(key, next).await;
            let found = match set {
                Ok(()) => connection.get(key).await,
                Err(error) => Err(error),
            };
            self.note(key, next, found);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_clients_go_on_while_nodes_restart() {
    let _turn = turn().await;
    let shape = Shape::new("wal").with_cluster_ports();
    let mut cluster = ProcessCluster::start(shape).await;
    let urls = cluster.members.iter().map(|m| format!("redis://{}", m.resp_cluster)).collect();
    let (done, ends, errors) = (AtomicU64::new(0), AtomicBool::new(false), Mutex::default());
    let callers = Arc::new(Callers { urls, done, ends, errors });
    let mut working = JoinSet::new();
    for at in 0..8 {
        let callers = Arc::clone(&callers);
        working.spawn(async move { callers.call(&format!("restart:{at}")).await });
    }
    for at in 0..shape.nodes {
        callers.more().await;
        cluster.stop(at).await;
        callers.more().await;
        cluster.launch(at);
        cluster.ready(at).await;
    }
    callers.ends.store(true, Ordering::Relaxed);
    working.join_all().await;
    println!("{} writes and as many reads", callers.done.load(Ordering::Relaxed));
    assert_eq!(*callers.errors.lock(), [""; 0], "no call may fail");
}
