//! A container with little memory, a writer that fills it, and slow readers of large values: the node refuses
//! what it has no memory for, and lives (INV-8).
//!
//! `RAFTCACHE_LITTLE_MEMORY_S` is how long that lasts, 30 seconds unless set.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use raftcache_test_support::client::{client, get, set, value, within};
use raftcache_test_support::http_calls::http_get;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::containers::stack::{Lone, Stack};
use crate::containers::{SERVED, skipped};

const MEMORY: &str = "512m";
const LARGE_BYTES: usize = 1_000_000;
const READERS: usize = 50;
const WRITERS: usize = 8;

fn lasts() -> Duration {
    let seconds = std::env::var("RAFTCACHE_LITTLE_MEMORY_S").ok();
    Duration::from_secs(seconds.map_or(30, |seconds| seconds.parse().unwrap()))
}

/// Waits until the node is ready.
async fn ready(node: &Lone) {
    let began = now();
    while !matches!(http_get(&node.http, "/ready", Duration::from_secs(5)).await, Ok((200, _))) {
        assert!(now() - began < SERVED, "not ready: {}", node.state());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Asks for large values over and over and reads nothing.
async fn ask(resp: &str) -> Option<TcpStream> {
    let mut socket = TcpStream::connect(resp).await.ok()?;
    let asked: Vec<u8> = (0..300)
        .flat_map(|i| format!("*2\r\n$3\r\nGET\r\n$7\r\nlarge:{}\r\n", i % 8).into_bytes())
        .collect();
    socket.write_all(&asked).await.ok()?;
    Some(socket)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_with_little_memory_lives() {
    let _turn = crate::half_a_turn().await;
    if skipped() {
        return;
    }
    let stack = Stack::build();
    let node = Lone::run(&stack, MEMORY);
    ready(&node).await;
    let call = Duration::from_secs(20);
    let mut own = client(&node.grpc);
    for at in 0..8 {
        let large = set(&format!("large:{at}"), vec![b'v'; LARGE_BYTES]);
        own.set(within(large, call)).await.unwrap();
    }
    own.set(within(set("small", "here"), call)).await.unwrap();

    let stop = Arc::new(AtomicBool::new(false));
    let (written, refused) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
    let writer = |i: usize| {
        let (stop, written, refused) =
            (Arc::clone(&stop), Arc::clone(&written), Arc::clone(&refused));
        let mut client = client(&node.grpc);
        spawn("writer", async move {
            for turn in 0u64.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let bytes = if turn % 50 == 0 { LARGE_BYTES } else { 10_000 };
                let message = set(&format!("w{i}:{turn}"), vec![b'w'; bytes]);
                match client.set(within(message, call)).await {
                    Ok(_) => written.fetch_add(1, Ordering::Relaxed),
                    Err(_) => {
                        // As clients do that are told when to try again.
                        tokio::time::sleep(Duration::from_millis(100)).await;
                        refused.fetch_add(1, Ordering::Relaxed)
                    }
                };
            }
        })
    };
    let writers: Vec<_> = (0..WRITERS).map(writer).collect();
    let (began, lasts) = (now(), lasts());
    let mut readers: Vec<Option<TcpStream>> = Vec::new();
    while now() - began < lasts {
        readers.clear();
        for _ in 0..READERS {
            readers.push(ask(&node.resp).await);
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        let found = own.get(within(get("small"), call)).await.unwrap().into_inner();
        // It may have been evicted; the node answers.
        assert!(value(found).is_none_or(|value| value == "here"));
        assert_eq!(node.state(), "running false 0", "{}", node.memory());
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap().expect("it does not panic");
    }
    let (written, refused) = (written.load(Ordering::Relaxed), refused.load(Ordering::Relaxed));
    println!("{lasts:?} in {MEMORY}: {written} written, {refused} refused, {}", node.memory());
    assert!(written > 0);
    let (code, text) = http_get(&node.http, "/metrics", call).await.unwrap();
    assert_eq!(code, 200);
    let text = String::from_utf8(text.to_vec()).unwrap();
    for line in text.lines().filter(|line| line.contains("budget_") || line.contains("refused")) {
        println!("{line}");
    }
}
