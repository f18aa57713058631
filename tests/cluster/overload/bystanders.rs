//! Slow clients hold up no other client, are not closed while they make progress, and fit a small node (INV-8, INV-10).
//!
//! No time is judged. A slow client needs minutes here, and a bystander must be served before the first of them ends.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftcache_base::runtime::task::spawn;
use raftcache_test_support::client::{client, get, set};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::raw;
use super::watch::{memory, metric};
use crate::turn;

const MB: usize = 1_000_000;
/// A slow client moves this much in each `STEP`: 100 KB/s.
const STEP_BYTES: usize = 10_000;
const STEP: Duration = Duration::from_millis(100);

const SMALL: &[&str] = &["--set", "memory.process_max=512MiB"];

async fn small_nodes() -> ProcessCluster {
    ProcessCluster::start(Shape { flags: SMALL, ..Shape::new("memory") }).await
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    redis::Cmd::new().arg(words).get_packed_command()
}

fn http_get(key: &str) -> Vec<u8> {
    format!("GET /cache/{key}?raw=1 HTTP/1.1\r\nhost: localhost\r\n\r\n").into_bytes()
}

fn bulk(value: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat()
}

async fn expect(socket: &mut TcpStream, reply: &[u8]) {
    let mut read = vec![0; reply.len()];
    timeout(FORMS, socket.read_exact(&mut read)).await.expect("a reply").expect("it stays open");
    assert!(read == reply, "{:.100}", String::from_utf8_lossy(&read));
}

/// Runs a command on a new connection to the first node.
async fn ask(cluster: &ProcessCluster, words: &[&[u8]], reply: &[u8]) {
    expect(&mut raw::send(&cluster.members[0].resp, &command(words)).await.unwrap(), reply).await;
}

async fn until_waiting(cluster: &ProcessCluster, count: usize) {
    let wait = async || metric(cluster, 0, "raftcache_requests_waiting").await as usize;
    until("slow clients wait", FORMS, async || (wait().await >= count).then_some(())).await;
}

/// Slow clients, and the bytes that each has moved.
#[derive(Default)]
struct SlowCrowd(Vec<(JoinHandle<Option<()>>, Arc<AtomicUsize>)>);

impl SlowCrowd {
    async fn add_reader(&mut self, address: &str, request: &[u8]) {
        self.add_reader_with_steps(address, request, 1).await;
    }

    /// It takes so many steps at once, and pauses as much longer.
    async fn add_reader_with_steps(&mut self, address: &str, request: &[u8], steps: u32) {
        let bytes = STEP_BYTES * steps as usize;
        let mut socket = raw::send(address, request).await.unwrap();
        let moved = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&moved);
        let read = async move {
            while socket.read_exact(&mut vec![0; bytes]).await.is_ok() {
                count.fetch_add(bytes, Relaxed);
                sleep(STEP * steps).await;
            }
        };
        self.0.push((spawn("slow reader", read), moved));
    }

    /// It begins at the pace of a reader, and goes on at a quarter of that.
    async fn add_sender(&mut self, address: &str, head: &str, bytes: usize) {
        let mut socket = raw::send(address, head.as_bytes()).await.unwrap();
        let moved = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&moved);
        let send = async move {
            while count.fetch_add(STEP_BYTES, Relaxed) < bytes
                && socket.write_all(&vec![b'v'; STEP_BYTES]).await.is_ok()
            {
                sleep(if count.load(Relaxed) < MB / 2 { STEP } else { 4 * STEP }).await;
            }
        };
        self.0.push((spawn("slow sender", send), moved));
    }

    async fn until_moved(&self, clients: usize, bytes: usize) {
        let have_moved = || self.0.iter().filter(|(_, moved)| moved.load(Relaxed) >= bytes).count();
        let has_ended = || self.0.iter().any(|(task, _)| task.is_finished());
        let done = async || (have_moved() >= clients || has_ended()).then_some(());
        until("slow clients make progress", FORMS, done).await;
    }

    async fn assert_unharmed(self, cluster: &mut ProcessCluster) {
        assert_eq!(metric(cluster, 0, "raftcache_connections_closed_total").await, 0.0);
        assert!(self.0.iter().all(|(task, _)| !task.is_finished()), "a slow client has ended");
        let peaks_mib = [0, 1, 2].map(|at| memory(cluster, at, "VmHWM") >> 20);
        println!("{} slow clients, peaks of {peaks_mib:?} MiB", self.0.len());
        assert!(peaks_mib.iter().all(|mib| *mib < 512), "{peaks_mib:?} MiB");
        self.0.iter().for_each(|(task, _)| task.abort());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn steady_readers_of_one_value_are_all_served_beside_a_quick_one() {
    let _turn = turn().await;
    let (mut cluster, mut crowd) = (small_nodes().await, SlowCrowd::default());
    let (node, value) = (cluster.members[0].clone(), vec![b'v'; 10 * MB]);
    ask(&cluster, &[b"SET", b"large", &value], b"+OK\r\n").await;
    for _ in 0..160 {
        crowd.add_reader(&node.resp, &command(&[b"GET", b"large"])).await;
    }
    ask(&cluster, &[b"GET", b"large"], &bulk(&value)).await;
    crowd.until_moved(160, 1).await;
    crowd.assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn steady_readers_of_every_protocol_outlast_the_stall_timeout() {
    let _turn = turn().await;
    // The raw gRPC client answers no ping.
    let flags = &["--set", "clients.keepalive_timeout=10m"];
    let mut cluster = ProcessCluster::start(Shape { flags, ..Shape::new("memory") }).await;
    let (node, mut crowd) = (cluster.members[0].clone(), SlowCrowd::default());
    ask(&cluster, &[b"SET", b"large", &vec![b'v'; 4 * MB]], b"+OK\r\n").await;
    crowd.add_reader(&node.resp, &command(&[b"GET", b"large"])).await;
    crowd.add_reader(&node.http, &http_get("large")).await;
    crowd.add_reader(&node.grpc, &[raw::greeting(), raw::get(1, "large")].concat()).await;
    crowd.until_moved(3, 2 * MB + MB / 5).await;
    crowd.assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn slow_readers_of_different_replies_hold_up_no_other_size() {
    let _turn = turn().await;
    let (mut cluster, mut crowd) = (small_nodes().await, SlowCrowd::default());
    let node = cluster.members[0].clone();
    let values = [MB / 10, MB, 3 * MB, 12 * MB].map(|bytes| vec![b'v'; bytes]);
    for value in &values {
        ask(&cluster, &[b"SET", value.len().to_string().as_bytes(), value], b"+OK\r\n").await;
    }
    for at in 0..80 {
        let range = format!("GETRANGE 12000000 0 {}\r\n", 7 * MB + at);
        crowd.add_reader(&node.resp, range.as_bytes()).await;
    }
    until_waiting(&cluster, 40).await;
    for value in &values {
        ask(&cluster, &[b"GET", value.len().to_string().as_bytes()], &bulk(value)).await;
    }
    client(&node.grpc).get(get("1000000")).await.unwrap();
    crowd.assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn slow_readers_of_different_values_hold_up_no_new_client_of_their_size() {
    const VALUES: u8 = 13;
    let _turn = turn().await;
    // One shard has all the node's room for data.
    let shape = Shape { shards: 1, flags: SMALL, ..Shape::new("memory") };
    let (mut cluster, mut crowd) = (ProcessCluster::start(shape).await, SlowCrowd::default());
    let (node, value) = (cluster.members[0].clone(), |at: u8| vec![at; 10 * MB]);
    for at in 0..=VALUES {
        ask(&cluster, &[b"SET", at.to_string().as_bytes(), &value(at)], b"+OK\r\n").await;
    }
    for at in 1..=3 {
        crowd.add_reader(&node.http, &http_get(&at.to_string())).await;
        crowd.until_moved(at, 1).await;
    }
    for at in (1..=VALUES).cycle().take(157) {
        crowd.add_reader(&node.resp, format!("GET {at}\r\n").as_bytes()).await;
    }
    let newcomers = async {
        crowd.until_moved(160, 1).await;
        ask(&cluster, &[b"GET", b"0"], &bulk(&value(0))).await;
        expect(&mut raw::send(&node.http, &http_get("0")).await.unwrap(), b"HTTP/1.1 200").await;
    };
    tokio::select! {
        () = newcomers => {}
        () = crowd.until_moved(1, 6 * MB) => panic!("a client waits for the slow readers"),
    }
    crowd.assert_unharmed(&mut cluster).await;
}

/// The steady readers are the clock: they move 2 MB in `clients.stall_timeout`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn while_others_wait_hung_clients_are_closed_early_and_steady_readers_are_not() {
    let _turn = turn().await;
    let flags =
        &["--set", "clients.replies_size_max=96MiB", "--set", "clients.keepalive_timeout=10m"];
    let cluster = ProcessCluster::start(Shape { flags, ..Shape::new("memory") }).await;
    let (node, mut crowd) = (cluster.members[0].clone(), SlowCrowd::default());
    ask(&cluster, &[b"SET", b"large", &vec![b'v'; 8 * MB]], b"+OK\r\n").await;
    ask(&cluster, &[b"SET", b"medium", &vec![b'v'; 4 * MB]], b"+OK\r\n").await;
    let requests = [
        (&node.grpc, [raw::greeting(), raw::get(1, "medium")].concat()),
        (&node.http, http_get("medium")),
        (&node.resp, command(&[b"GET", b"medium"])),
    ];
    let mut hung = Vec::new();
    for (at, (address, request)) in requests.iter().enumerate() {
        let mut socket = raw::send(address, request).await.unwrap();
        timeout(FORMS, socket.read_exact(&mut [0; 1_000])).await.unwrap().unwrap();
        hung.push(socket);
        crowd.add_reader(address, request).await;
        crowd.add_reader_with_steps(address, request, 40).await;
        crowd.until_moved(2 * at + 2, 1).await;
    }
    for at in 0..20 {
        let range = format!("GETRANGE large 0 {}\r\n", 7 * MB + at);
        crowd.add_reader(&node.resp, range.as_bytes()).await;
    }
    crowd.until_moved(1, MB + MB / 2).await;
    assert!(metric(&cluster, 0, "raftcache_requests_waiting").await > 0.0);
    assert_eq!(metric(&cluster, 0, "raftcache_connections_closed_total").await, 3.0);
    for mut socket in hung {
        socket.read_exact(&mut vec![0; 3 * MB]).await.expect_err("a hung client is still served");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn slow_senders_hold_up_no_quick_one() {
    let _turn = turn().await;
    let (mut cluster, mut crowd) = (small_nodes().await, SlowCrowd::default());
    let node = cluster.members[0].clone();
    for (count, bytes) in [(160, 10 * MB), (160, 4 * MB)] {
        let head = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n");
        for _ in 0..count {
            crowd.add_sender(&node.resp, &head, bytes).await;
        }
    }
    until_waiting(&cluster, 300).await;
    for bytes in [MB / 10, 4 * MB, 10 * MB] {
        let value = vec![b'q'; bytes];
        ask(&cluster, &[b"SET", b"quick", &value], b"+OK\r\n").await;
        ask(&cluster, &[b"GET", b"quick"], &bulk(&value)).await;
    }
    client(&node.grpc).set(set("quick", vec![b'q'; 5 * MB])).await.unwrap();
    crowd.assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn pipelines_of_pops_that_nobody_reads_hold_up_no_other_pop() {
    const POPS: usize = 500;
    let _turn = turn().await;
    let mut cluster = small_nodes().await;
    let (job, mut silent) = (vec![b'j'; 10_000], Vec::new());
    let queues = Vec::from_iter((0..10).map(|at| format!("{{jobs}}{at}").into_bytes()));
    for queue in &queues {
        let push = [vec![&b"RPUSH"[..], queue], vec![&job[..]; POPS]].concat();
        ask(&cluster, &push, format!(":{POPS}\r\n").as_bytes()).await;
    }
    for queue in &queues {
        let pops = command(&[b"LPOP", queue]).repeat(POPS);
        let socket = raw::send(&cluster.members[0].resp, &pops).await.unwrap();
        timeout(FORMS, socket.readable()).await.unwrap().unwrap();
        silent.push(socket);
    }
    for _ in 0..50 {
        ask(&cluster, &[b"RPUSH", b"{jobs}", b"job"], b":1\r\n").await;
        ask(&cluster, &[b"LPOP", b"{jobs}"], &bulk(b"job")).await;
    }
    let replies = bulk(&job).repeat(POPS);
    futures_util::future::join_all(silent.iter_mut().map(|socket| expect(socket, &replies))).await;
    SlowCrowd::default().assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn pops_that_exceed_their_sockets_hold_up_no_other_pop() {
    let _turn = turn().await;
    let mut cluster = small_nodes().await;
    let (job, mut silent) = (vec![b'j'; 2 * MB], Vec::new());
    for _ in 0..6 {
        ask(&cluster, &[b"RPUSH", b"jobs", &job], b":1\r\n").await;
        let socket = raw::send(&cluster.members[0].resp, b"LPOP jobs\r\n").await.unwrap();
        timeout(FORMS, socket.readable()).await.unwrap().unwrap();
        silent.push(socket);
    }
    ask(&cluster, &[b"RPUSH", b"jobs", b"job"], b":1\r\n").await;
    ask(&cluster, &[b"LPOP", b"jobs"], &bulk(b"job")).await;
    for socket in &mut silent {
        expect(socket, &bulk(&job)).await;
    }
    SlowCrowd::default().assert_unharmed(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn a_slow_worker_keeps_its_large_job_and_holds_up_no_large_write() {
    let _turn = turn().await;
    let cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("memory") }).await;
    let (node, mut crowd) = (cluster.members[0].clone(), SlowCrowd::default());
    let value = vec![b'v'; 4 * MB];
    ask(&cluster, &[b"SET", b"value", &value], b"+OK\r\n").await;
    ask(&cluster, &[b"RPUSH", b"jobs", &vec![b'j'; 20 * MB]], b":1\r\n").await;
    crowd.add_reader(&node.resp, b"LPOP jobs\r\n").await;
    crowd.until_moved(1, 1).await;
    let other = async { ask(&cluster, &[b"GETDEL", b"value"], &bulk(&value)).await };
    tokio::select! {
        () = other => {}
        () = crowd.until_moved(1, 2 * MB) => panic!("a client waits for the slow worker"),
    }
    crowd.until_moved(1, 4 * MB).await;
    ask(&cluster, &[b"LLEN", b"jobs"], b":0\r\n").await;
    assert_eq!(metric(&cluster, 0, "raftcache_connections_closed_total").await, 0.0);
}
