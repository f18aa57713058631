//! On default settings, no job is lost with the node of its worker, and about as few are doubled as in Valkey.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::pb::CallRequest;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;
use redis::{FromRedisValue as _, Value};
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::blocked::{call, connect, leader};
use crate::departed::{metric_is, posted};
use crate::live_import::rig::{ReplicatingServer, RespSession};
use crate::{half_a_turn, turn};

const WORKERS: usize = 20;
const JOBS_PER_ROUND: usize = 400;
/// Workers are busy once they have done so many jobs.
const FIRST_JOBS: usize = 100;
/// An election, and the time after which a leader puts an unconfirmed pop back. Only waiting shows that it does not.
const RETURN_TIME: Duration = Duration::from_secs(8);
/// A job that has not come back by then is lost.
const PATIENCE: Duration = Duration::from_secs(60);

/// Workers that take numbered jobs with `BRPOP`, as Celery and Sidekiq do.
struct Workers {
    /// Where they connect. `None` ends them.
    address: Arc<Mutex<Option<String>>>,
    done: Arc<Mutex<Vec<usize>>>,
    threads: Vec<JoinHandle<()>>,
    pushed: usize,
}

#[derive(Debug)]
struct JobCounts {
    lost: usize,
    doubled: usize,
}

fn work(address: &Mutex<Option<String>>, done: &Mutex<Vec<usize>>, job_time: Duration) {
    let wanted = || address.lock().clone();
    while let Some(to) = wanted() {
        let mut session = RespSession::open(&to);
        // After any error, a worker connects again.
        while wanted().as_ref() == Some(&to)
            && let Ok(RespSession(connection)) = &mut session
            && let Ok(popped) = redis::cmd("BRPOP")
                .arg("jobs")
                .arg(0.2)
                .query::<Option<(String, usize)>>(connection)
        {
            done.lock().extend(popped.map(|(_, job)| job));
            std::thread::sleep(job_time);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

impl Workers {
    fn start(address: &str, job_time: Duration) -> Self {
        let (address, done) = (Arc::new(Mutex::new(Some(address.to_owned()))), Arc::default());
        let start = |_| {
            let (address, done) = (Arc::clone(&address), Arc::clone(&done));
            std::thread::spawn(move || work(&address, &done, job_time))
        };
        let threads = (0..WORKERS).map(start).collect();
        Workers { address, done, threads, pushed: 0 }
    }

    fn move_to(&self, address: &str) {
        *self.address.lock() = Some(address.to_owned());
    }

    /// Queues more jobs once all workers wait at `address`. Returns when they are busy.
    async fn make_busy(&mut self, address: &str, count: usize) {
        self.move_to(address);
        let mut producer = RespSession::open(address).unwrap();
        producer.until_says("INFO clients", &format!("blocked_clients:{WORKERS}\r")).await;
        let jobs = Vec::from_iter(self.pushed..self.pushed + count);
        let target = self.done.lock().len() + FIRST_JOBS;
        let mut push = redis::pipe();
        // Valkey must not lose the push itself.
        push.cmd("LPUSH").arg("jobs").arg(jobs).cmd("WAIT").arg(1).arg(0);
        push.exec(&mut producer.0).unwrap();
        self.pushed += count;
        let is_busy = async {
            while self.done.lock().len() < target {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(FORMS, is_busy).await.expect("the workers take jobs");
    }

    fn counts(&self) -> JobCounts {
        let done = self.done.lock();
        let distinct = BTreeSet::from_iter(&*done).len();
        JobCounts { lost: self.pushed - distinct, doubled: done.len() - distinct }
    }

    /// Waits for the jobs that are missing, and for those that may come again.
    async fn settle(&self) -> JobCounts {
        sleep(RETURN_TIME).await;
        let all_done =
            until("all jobs are done", FORMS, async || (self.counts().lost == 0).then_some(()));
        // The counts show a time-out.
        let _ = timeout(PATIENCE, all_done).await;
        self.counts()
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        *self.address.lock() = None;
        for thread in self.threads.drain(..) {
            assert!(thread.join().is_ok() || std::thread::panicking(), "a worker panicked");
        }
    }
}

/// The node that clients are told leads the queue's shard.
fn queue_leader(cluster: &ProcessCluster) -> usize {
    let url = format!("redis://{}", cluster.members[cluster.up()[0]].resp_cluster);
    let connection = &mut redis::Client::open(url).unwrap().get_connection().unwrap();
    let slot: u16 = call(connection, "CLUSTER KEYSLOT jobs");
    let ranges: Vec<Vec<Value>> = call(connection, "CLUSTER SLOTS");
    let number = |value: &Value| u16::from_redis_value_ref(value).unwrap();
    let range = ranges.iter().find(|it| (number(&it[0])..=number(&it[1])).contains(&slot));
    let port = number(&range.unwrap()[2].as_sequence().unwrap()[1]);
    cluster.members.iter().position(|it| it.resp_cluster.ends_with(&format!(":{port}"))).unwrap()
}

/// Waits for a moment that differs by round. A kill that a reply triggers would always hit the gap behind that reply.
async fn any_moment(round: usize) {
    sleep(Duration::from_millis(30 + round as u64 * 37 % 100)).await;
}

/// The workers' node leads their queue in every other round.
async fn kill_raftcache(rounds: usize, job_time: Duration) -> JobCounts {
    let mut cluster = ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await;
    let mut workers = Workers::start(&cluster.members[0].resp, job_time);
    for round in 0..rounds {
        let at = (queue_leader(&cluster) + round % 2) % 3;
        workers.make_busy(&cluster.members[at].resp, JOBS_PER_ROUND).await;
        any_moment(round).await;
        cluster.kill(at);
        workers.move_to(&cluster.members[(at + 1) % 3].resp);
        cluster.launch(at);
        cluster.all_ready().await;
        let counts = workers.settle().await;
        println!("raftcache, kill {}: {counts:?}", round + 1);
        if counts.lost > 0 {
            break;
        }
    }
    workers.counts()
}

/// A primary and two replicas that flush each write. As with Sentinel, the replica that has received most takes over.
async fn kill_valkey(rounds: usize, job_time: Duration) -> JobCounts {
    let start = async || {
        let server =
            ReplicatingServer::start(Oracle::Valkey9, "--appendonly yes --appendfsync always");
        server.await.expect("the comparison needs valkey-server")
    };
    let (mut primary, mut replicas) = (start().await, vec![start().await]);
    let mut workers = Workers::start(&primary.address, job_time);
    for round in 0..rounds {
        replicas.push(start().await);
        for mut replica in replicas.iter().map(ReplicatingServer::session) {
            replica.run(&format!("REPLICAOF 127.0.0.1 {}", primary.ports[0]));
            replica.until_says("INFO replication", "master_link_status:up").await;
        }
        workers.make_busy(&primary.address, JOBS_PER_ROUND).await;
        any_moment(round).await;
        drop(primary);
        for mut replica in replicas.iter().map(ReplicatingServer::session) {
            replica.until_says("INFO replication", "master_link_status:down").await;
        }
        replicas.sort_by_cached_key(|replica| {
            let info: redis::InfoDict = replica.session().ask("INFO replication");
            info.get::<u64>("master_repl_offset").unwrap()
        });
        primary = replicas.pop().unwrap();
        let mut session = primary.session();
        session.run("REPLICAOF NO ONE");
        workers.move_to(&primary.address);
        let is_drained = async || (session.ask::<usize>("LLEN jobs") == 0).then_some(());
        until("the queue is empty", FORMS, is_drained).await;
    }
    primary.session().until_says("INFO clients", &format!("blocked_clients:{WORKERS}\r")).await;
    workers.counts()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "make test-pops runs it"]
async fn thirty_kills_lose_no_job_and_double_about_as_few_as_in_valkey() {
    const KILLS: usize = 30;
    let (_turn, job_time) = (turn().await, Duration::from_millis(20));
    let valkey = kill_valkey(KILLS, job_time).await;
    println!("Valkey, {KILLS} kills: {valkey:?}");
    let own = kill_raftcache(KILLS, job_time).await;
    println!("raftcache, {KILLS} kills: {own:?}");
    assert_eq!(own.lost, 0);
    assert!(own.doubled <= 2 * valkey.doubled + 3, "{own:?}, but {valkey:?} in Valkey");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_doubles_no_job_and_a_kill_loses_none() {
    const JOBS: usize = 4_000;
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("wal").with_cluster_ports()).await;
    let stopped = queue_leader(&cluster);
    let mut workers = Workers::start(&cluster.members[stopped].resp, Duration::ZERO);
    workers.make_busy(&cluster.members[stopped].resp, JOBS).await;
    cluster.stop(stopped).await;
    cluster.launch(stopped);
    cluster.all_ready().await;

    let killed = (queue_leader(&cluster) + 1) % 3;
    workers.make_busy(&cluster.members[killed].resp, JOBS).await;
    // Pauses the node until a pause finds it with pops that have committed, and whose replies it has not written.
    let control = &mut connect(&cluster, (killed + 1) % 3);
    for round in 0.. {
        any_moment(round).await;
        cluster.process(killed).signal("STOP");
        call::<()>(control, "SET {jobs}:passed 1");
        let queued: usize = call(control, "LLEN jobs");
        if queued == 0 || queued < workers.counts().lost {
            break;
        }
        cluster.process(killed).signal("CONT");
    }
    cluster.kill(killed);
    workers.move_to(&cluster.members[(killed + 1) % 3].resp);
    let counts = workers.settle().await;
    assert_eq!(counts.lost, 0, "{counts:?}");
    let before_kill = workers.done.lock().iter().filter(|job| **job < JOBS).count();
    assert_eq!(before_kill, JOBS, "the stop has doubled jobs");
    assert!(counts.doubled <= 2 * WORKERS, "{counts:?}");
}

fn pop_request(key: &'static str) -> CallRequest {
    CallRequest { args: vec!["LPOP".into(), key.into()], ..Default::default() }
}

/// Reads the response on a connection that stays open, up to the end of its JSON.
fn read_response(mut socket: &TcpStream) {
    let (mut all, mut piece) = (Vec::new(), [0; 4096]);
    while !all.ends_with(b"}}") {
        let count = std::io::Read::read(&mut socket, &mut piece).unwrap();
        assert!(count > 0, "the response is cut off");
        all.extend_from_slice(&piece[..count]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_and_http_keep_a_pop_only_once_its_reply_is_written() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let leader = leader(&cluster).await;
    let (at, control) = ((leader + 1) % 3, &mut connect(&cluster, leader));
    let mut push = |key: &str, count: usize, bytes: usize| {
        let job = vec![b'x'; bytes];
        (0..count).for_each(|_| redis::cmd("RPUSH").arg(key).arg(&job).exec(control).unwrap());
    };
    // HTTP/2 copies a short reply, and writes a long one in place.
    [1, 100_000, 1, 100_000].into_iter().for_each(|bytes| push("read", 1, bytes));
    push("grpc", 1, 1_000);
    // More than the buffers of both sockets hold.
    push("http", 24, 512 << 10);

    let node = &cluster.members[at];
    let endpoint = Endpoint::from_shared(format!("http://{}", node.grpc)).unwrap();
    let mut reader = CacheServiceClient::new(endpoint.connect().await.unwrap());
    for _ in 0..2 {
        reader.call(pop_request("read")).await.unwrap();
    }
    let readers = [(); 2].map(|()| posted(&node.http, r#"{"args":["LPOP","read"]}"#));
    readers.iter().for_each(read_response);
    let no_window = endpoint.initial_stream_window_size(0).connect().await.unwrap();
    let mut stuck_grpc = CacheServiceClient::new(no_window);
    let mut is_left = async |key: &str, count: usize| {
        let has_length =
            async || (call::<usize>(control, &format!("LLEN {key}")) == count).then_some(());
        until(&format!("{key} has {count} jobs"), PATIENCE, has_length).await;
    };
    tokio::select! {
        reply = stuck_grpc.call(pop_request("grpc")) => panic!("{reply:?}"),
        () = async {
            is_left("grpc", 0).await;
            metric_is(&cluster, at, "raftcache_requests_in_flight", 0).await;
        } => {}
    }
    // The call was cancelled.
    is_left("grpc", 1).await;
    let mut unanswered = Box::pin(stuck_grpc.call(pop_request("grpc")));
    tokio::select! {
        reply = &mut unanswered => panic!("{reply:?}"),
        () = is_left("grpc", 0) => {}
    }
    let stuck_http = posted(&node.http, r#"{"args":["LPOP","http",24]}"#);
    stuck_http.peek(&mut [0]).unwrap();
    metric_is(&cluster, at, "raftcache_requests_in_flight", 0).await;

    cluster.kill(at);
    is_left("grpc", 1).await;
    is_left("http", 24).await;
    // These pops were older, so they would be back by now.
    is_left("read", 0).await;
}
