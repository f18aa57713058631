//! Connections on loopback sockets, under virtual time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::spawn;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::RespConnection;
use super::long_read::{HALF_CLOSE_LOOKS, LOOK_INTERVAL};
use super::parking::BUSY_BATCHES;
use crate::FrontLimits;
use crate::resp::shared::Resp;
use crate::resp::tests::front;
use crate::socket::listen::Listener;

/// Virtual time advances only once every task waits.
const TICK: Duration = Duration::from_millis(1);
const READ_TIME: Duration = Duration::from_secs(2);

/// A connection whose socket holds `input`. It must fit one loopback segment, so that it arrives at once.
pub(super) async fn connect(resp: Resp, input: &str) -> (RespConnection, TcpStream) {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
    client.set_nodelay(true).unwrap();
    client.write_all(input.as_bytes()).await.unwrap();
    let (limits, cancel) = (resp.front.limits.clients, resp.cancel.clone());
    let mut listener = Listener::new(port.into(), "resp", None, limits, &resp.metrics, cancel);
    let (socket, peer) = listener.next().await;
    (RespConnection::new(Arc::new(resp), socket, peer), client)
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_frees_its_buffers_and_a_busy_one_keeps_them() {
    let (resp, _) = front(FrontLimits::default());
    let clients = Arc::clone(&resp.clients);
    let (connection, mut client) = connect(resp, "").await;
    let serve = connection.serve();
    let parked_bytes = size_of_val(&*serve) + size_of::<RespConnection>();
    assert!(parked_bytes < 3 * 1024, "{parked_bytes}");
    let served = spawn("connection", serve);
    let has_buffers = async || {
        sleep(TICK).await;
        let line = clients.list(|_| true);
        !(line.contains(" qbuf-free=0 ") && line.contains(" rbs=0 "))
    };
    for round in 1..=2 {
        let mut kept = Vec::new();
        for _ in 0..2 * BUSY_BATCHES {
            client.write_all(b"PING\r\n").await.unwrap();
            client.read_exact(&mut [0; 7]).await.unwrap();
            clients.sweep_idle_timers();
            kept.push(has_buffers().await);
        }
        let busy = usize::from(BUSY_BATCHES);
        assert_eq!(kept.iter().position(|kept| *kept), Some(busy - 1));
        assert!(kept[busy..].iter().all(|kept| *kept));
        clients.sweep_idle_timers();
        clients.sweep_idle_timers();
        assert!(!has_buffers().await);
        assert_eq!(clients.usage().calls(), round * 2 * u64::from(BUSY_BATCHES));
    }
    client.shutdown().await.unwrap();
    served.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_connection_keeps_its_buffers_after_one_long_command() {
    let (resp, service) = front(FrontLimits::default());
    let clients = Arc::clone(&resp.clients);
    service.takes_ms.store(READ_TIME.as_millis() as u64, Ordering::Relaxed);
    let (connection, mut client) = connect(resp, "KEYS *\r\n").await;
    let served = spawn("connection", connection.serve());
    client.read_exact(&mut [0; 4]).await.unwrap();
    for is_parked in [false, false, true] {
        sleep(TICK).await;
        let line = clients.list(|_| true);
        assert_eq!(line.contains(" qbuf-free=0 ") && line.contains(" rbs=0 "), is_parked, "{line}");
        clients.sweep_idle_timers();
    }
    client.shutdown().await.unwrap();
    served.await.unwrap();
}

/// Sends `first`, and `second` while that runs, and closes. Another doubtful read already runs on. Returns how long the
/// connection went on, and its requests.
async fn after_a_close(first: &str, second: &str) -> (Duration, usize) {
    let (resp, service) = front(FrontLimits::default());
    let _other = Arc::clone(&resp.clients.doubtful_reads).try_acquire_owned().unwrap();
    service.takes_ms.store(READ_TIME.as_millis() as u64, Ordering::Relaxed);
    let (connection, mut client) = connect(resp, first).await;
    let served = spawn("connection", connection.serve());
    sleep((HALF_CLOSE_LOOKS + 1) * LOOK_INTERVAL).await;
    client.write_all(second.as_bytes()).await.unwrap();
    drop(client);
    let closed = now();
    served.await.unwrap();
    (now() - closed, service.seen.lock().len())
}

#[tokio::test(start_paused = true)]
async fn a_long_read_stops_when_its_client_has_gone() {
    for read in ["KEYS *\r\n", "LRANGE k 0 -1\r\n", "GET k\r\nHGETALL h\r\n"] {
        let (time, requests) = after_a_close(read, "").await;
        assert!(time <= 2 * LOOK_INTERVAL && requests == 1, "{read}: {time:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_stops_all_long_reads_of_a_pipeline() {
    let (resp, service) = front(FrontLimits::default());
    service.takes_ms.store(READ_TIME.as_millis() as u64, Ordering::Relaxed);
    let (connection, client) = connect(resp, &format!("PING\r\n{}", "KEYS *\r\n".repeat(5))).await;
    // The closed socket answers the first reply with a reset.
    drop(client);
    let closed = now();
    connection.serve().await;
    assert!(now() - closed <= 2 * LOOK_INTERVAL);
    assert_eq!(service.seen.lock().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_writes_before_a_close_still_run() {
    for (first, second, requests) in [
        ("KEYS *\r\nSET k v\r\n", "", 2),
        ("KEYS *\r\n", "SET k v\r\n", 2),
        ("LRANGE k 0 -1\r\nSET k v\r\n", "", 1),
    ] {
        let (time, seen) = after_a_close(first, second).await;
        assert!(time > READ_TIME / 2 && seen == requests, "{first}: {time:?}, {seen}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_gets_the_reply_of_its_long_read() {
    let (early, late) = ((HALF_CLOSE_LOOKS - 1) * LOOK_INTERVAL, READ_TIME / 2);
    for delay in [Duration::ZERO, early, late] {
        let (resp, service) = front(FrontLimits::default());
        let doubtful = Arc::clone(&resp.clients.doubtful_reads);
        service.takes_ms.store(READ_TIME.as_millis() as u64, Ordering::Relaxed);
        let (connection, mut client) = connect(resp, "PING\r\nKEYS *\r\n").await;
        let served = spawn("connection", connection.serve());
        sleep(delay).await;
        client.shutdown().await.unwrap();
        sleep(3 * LOOK_INTERVAL).await;
        assert_eq!(doubtful.available_permits(), usize::from(delay < late));
        served.await.unwrap();
        assert_eq!(doubtful.available_permits(), 1);
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert_eq!(replies, "+PONG\r\n*0\r\n");
    }
}
