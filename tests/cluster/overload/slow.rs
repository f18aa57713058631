//! Clients of every protocol that ask for far more than they read: the process stays within what it had
//! and its budgets, whichever node leads the keys (INV-8).
//!
//! Every connection is to one node. Its memory is looked at when it has stopped growing. Each kind of client has
//! a cluster of its own: an allocator keeps what it was given once.
//!
//! With `RAFTCACHE_SLOW_READERS_S` they stay for so many seconds; else what others see is mostly their arrival.

use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::client::{client, set, within};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::overload::raw;
use crate::overload::watch::{CALL, CALLS, MIB, Polite, assert_hardly_slower, memory, metric, ms};
use crate::turn;

/// As in the flags.
const BUDGET_BYTES: u64 = 64 << 20;
/// What two peers may have sent that was not read yet: the windows of their connections.
const PEERS_BYTES: u64 = 2 * (16 << 20);
/// What the allocator may take beyond what is counted: values of a megabyte come and go while it is asked for them.
/// Most was seen with scans and where a reply has several values, led by other nodes: 1.10 times.
const SLACK_PERCENT: u64 = 115;
const VALUE_BYTES: usize = 1_000_000;
const MIXED_BYTES: usize = 3_000;
const CONNECTIONS: usize = 100;
const KEYS: usize = 18;
/// Keys of a kilobyte, so that a scan answers much.
const LONG_KEYS: usize = 2_000;

/// How many there are in `kinds`.
const KINDS: usize = 8;
/// Samples in a row that show no growth.
const STEADY: u32 = 10;

struct Kind {
    name: &'static str,
    /// Port, and what one connection sends at once.
    to: fn(&ProcessCluster) -> String,
    bytes: Vec<u8>,
}

fn command(words: &[&str]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        out.extend(format!("${}\r\n{word}\r\n", word.len()).into_bytes());
    }
    out
}

/// How long the slow readers stay.
fn at_least() -> Duration {
    let seconds = std::env::var("RAFTCACHE_SLOW_READERS_S").ok();
    Duration::from_secs(seconds.map_or(0, |seconds| seconds.parse().unwrap()))
}

fn key(at: usize) -> String {
    format!("large:{at}")
}

/// Whether another node leads the key: who asks for redirection is told.
async fn is_elsewhere(resp: &str, key: &str) -> bool {
    let mut socket = TcpStream::connect(resp).await.unwrap();
    let asked = [command(&["CLIENT", "REDIRECT", "MOVED"]), command(&["STRLEN", key])].concat();
    socket.write_all(&asked).await.unwrap();
    let mut said = String::new();
    while said.matches("\r\n").count() < 2 {
        let mut some = [0; 256];
        let read = socket.read(&mut some).await.unwrap();
        assert!(read > 0, "the node hung up after {said}");
        said.push_str(std::str::from_utf8(&some[..read]).unwrap());
    }
    said.contains("-MOVED ")
}

fn resp(name: &'static str, commands: usize, line: impl Fn(usize) -> Vec<u8>) -> Kind {
    let to = |cluster: &ProcessCluster| cluster.members[0].resp.clone();
    Kind { name, to, bytes: (0..commands).flat_map(line).collect() }
}

fn grpc(name: &'static str, streams: u32, call: impl Fn(u32) -> Vec<u8>) -> Kind {
    let to = |cluster: &ProcessCluster| cluster.members[0].grpc.clone();
    let calls = (0..streams).flat_map(|i| call(2 * i + 1));
    Kind { name, to, bytes: raw::greeting().into_iter().chain(calls).collect() }
}

async fn kinds(cluster: &ProcessCluster) -> Vec<Kind> {
    let mut elsewhere = Vec::new();
    for at in 0..KEYS {
        if is_elsewhere(&cluster.members[0].resp, &key(at)).await {
            elsewhere.push(key(at));
        }
    }
    assert!(!elsewhere.is_empty(), "another node leads some of {KEYS} keys");
    let many: Vec<String> = ["MGET".to_owned()].into_iter().chain((0..6).map(key)).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let http = |cluster: &ProcessCluster| cluster.members[0].http.clone();
    vec![
        resp("RESP GET", 300, |i| command(&["GET", &key(i % KEYS)])),
        resp("RESP GET, led elsewhere", 300, |i| {
            command(&["GET", &elsewhere[i % elsewhere.len()]])
        }),
        resp("RESP MGET", 50, |_| command(&many)),
        resp("RESP GET of mixed sizes", 300, |i| match i % 3 {
            0 => command(&["GET", &key(i % KEYS)]),
            _ => command(&["GET", &format!("mixed:{}", i % KEYS)]),
        }),
        Kind {
            name: "HTTP GET",
            to: http,
            bytes: b"GET /cache/large:1?raw=1 HTTP/1.1\r\nhost: node\r\n\r\n".repeat(20),
        },
        grpc("gRPC MultiGet", 8, |stream| raw::multi_get(stream, "large:2", 3)),
        grpc("gRPC Pipeline", 1, |stream| raw::pipeline(stream, "large:3", 50)),
        grpc("gRPC Scan", 8, raw::scan),
    ]
}

async fn fill(cluster: &ProcessCluster) {
    // Through all nodes in turn, or the leaders would follow this client to the first.
    let mut clients = Vec::from_iter(cluster.members.iter().map(|member| client(&member.grpc)));
    for at in 0..KEYS {
        for (key, bytes) in [(key(at), VALUE_BYTES), (format!("mixed:{at}"), MIXED_BYTES)] {
            let value = vec![b'a' + at as u8; bytes];
            clients[at % 3].set(within(set(&key, value), CALL)).await.unwrap();
        }
    }
    for at in 0..LONG_KEYS {
        let key = format!("{at:01000}");
        clients[at % 3].set(within(set(&key, "v"), CALL)).await.unwrap();
    }
}

/// Waits until the process takes no more memory than a while ago.
async fn steady(cluster: &mut ProcessCluster) {
    let (mut most, mut same) = (0, 0);
    while same < STEADY {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let now = memory(cluster, 0, "VmHWM");
        same = if now > most { 0 } else { same + 1 };
        most = most.max(now);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn slow_readers_cost_no_more_than_the_budgets() {
    let _turn = turn().await;
    let flags = &[
        "--set",
        "clients.replies_size_max=64MiB",
        "--set",
        "clients.connection_replies_size_max=16MiB",
        "--set",
        "resp.output_size_max=4MiB",
        "--set",
        "resp.buffers_size_max=64MiB",
        // They stay: it is not their end that keeps the memory down.
        "--set",
        "clients.stall_timeout=10m",
    ];
    let mut findings = Vec::new();
    for at in 0..KINDS {
        let shape = Shape { shards: 6, flags, patient: true, ..Shape::new("memory") };
        let mut cluster = ProcessCluster::start(shape).await;
        fill(&cluster).await;
        let kind = kinds(&cluster).await.swap_remove(at);
        let calm = Polite::calm(&cluster).await;
        let base = memory(&mut cluster, 0, "VmRSS");
        let limit = (base + BUDGET_BYTES + PEERS_BYTES) * SLACK_PERCENT / 100;
        let pid = cluster.process(0).id();
        // Forgets the high-water mark (proc(5)).
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
        let refused = "raftcache_requests_refused_total{limit=\"";
        let refused_before = metric(&cluster, 0, refused).await;
        let began = now();
        let polite = Polite::start(&cluster);
        let addr = (kind.to)(&cluster);
        let mut held: Vec<TcpStream> = Vec::new();
        for _ in 0..CONNECTIONS {
            let mut socket = TcpStream::connect(&addr).await.unwrap();
            // What the node does not read yet stays with the client.
            let wrote = socket.write_all(&kind.bytes);
            drop(tokio::time::timeout(Duration::from_secs(5), wrote).await);
            held.push(socket);
        }
        polite.calls(CALLS).await;
        steady(&mut cluster).await;
        tokio::time::sleep_until(began + at_least()).await;
        let (seen, failed) = polite.stop().await;
        let most = memory(&mut cluster, 0, "VmHWM");
        let refused = metric(&cluster, 0, refused).await - refused_before;
        let held_bytes =
            metric(&cluster, 0, "raftcache_budget_used_bytes{budget=\"replies\"}").await;
        println!(
            "{}: {:.0} MiB at the highest, {:.0} MiB before; {:.0} of {:.0} MiB of replies are held; \
             {refused} refused; {} ordinary calls, {failed} failed, p50 {:.1} ms, p99 {:.1} ms ({:.1} ms before), \
             longest {:.1} ms",
            kind.name,
            most as f64 / MIB,
            base as f64 / MIB,
            held_bytes / MIB,
            BUDGET_BYTES as f64 / MIB,
            seen.len(),
            ms(&seen, 0.5),
            ms(&seen, 0.99),
            ms(&calm, 0.99),
            ms(&seen, 1.0),
        );
        if most > limit {
            let (most, limit) = (most as f64 / MIB, limit as f64 / MIB);
            findings.push(format!("{}: {most:.0} MiB, and {limit:.0} allowed", kind.name));
        }
        // The others may wait for their clients instead.
        if refused == 0.0 && kind.name == "gRPC MultiGet" {
            findings.push(format!("{}: nothing is refused", kind.name));
        }
        if failed > 0 {
            findings.push(format!("{}: {failed} ordinary calls failed", kind.name));
        }
        assert_hardly_slower(kind.name, &seen, &calm);
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));
}
