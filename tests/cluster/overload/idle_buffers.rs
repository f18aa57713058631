//! A connection that waits keeps nothing of its large requests and replies (INV-8).

use futures_util::stream::{self, StreamExt as _};
use raftcache_client::pb;
use raftcache_client::pb::pipeline_request::Operation;
use raftcache_test_support::client::{client, get, set};
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::codec::CompressionEncoding;

use super::watch::memory;
use crate::half_a_turn;

const CONNECTIONS: usize = 200;
const VALUE_BYTES: usize = 600_000;
/// For all connections of one kind, with what the allocator and the log keep.
const GROWTH_BYTES_MAX: u64 = 24 << 20;

/// Sends a request on a new connection, and reads up to `end`.
async fn exchange(address: &str, request: &[u8], end: &str) -> TcpStream {
    let (mut socket, mut reply) = (TcpStream::connect(address).await.unwrap(), Vec::new());
    socket.write_all(request).await.unwrap();
    while !reply.ends_with(end.as_bytes()) {
        let read = tokio::time::timeout(FORMS, socket.read_buf(&mut reply)).await;
        assert!(matches!(read, Ok(Ok(1..))), "{:.300}", String::from_utf8_lossy(&reply));
    }
    socket
}

async fn assert_small<T>(cluster: &mut ProcessCluster, kind: &str, connect: impl AsyncFn() -> T) {
    let (before, mut open) = (memory(cluster, 0, "RssAnon"), Vec::new());
    for _ in 0..CONNECTIONS {
        open.push(connect().await);
    }
    let growth = until(&format!("{kind} connections free their buffers"), FORMS, async || {
        Some(memory(cluster, 0, "RssAnon").saturating_sub(before))
            .filter(|bytes| *bytes < GROWTH_BYTES_MAX)
    })
    .await;
    println!("{} {kind} connections: {} KiB", open.len(), growth >> 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn waiting_connections_of_every_protocol_are_small() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "runtime.worker_threads=1"];
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, flags, ..Shape::new("memory") }).await;
    let (node, value) = (cluster.members[0].clone(), "v".repeat(VALUE_BYTES));
    let fill = redis::cmd("RPUSH").arg("list").arg(vec![&value[..1_000]; 600]).get_packed_command();
    exchange(&node.resp, &fill, ":600\r\n").await;
    client(&node.grpc).set(set("large", value.clone())).await.unwrap();

    let echo = redis::cmd("ECHO").arg(&value).get_packed_command();
    for (kind, last, end) in [
        ("idle", "", "+PONG\r\n"),
        ("blocked", "*3\r\n$5\r\nBLPOP\r\n$4\r\njobs\r\n$1\r\n0\r\n", "+PONG\r\n"),
        ("subscribed", "SUBSCRIBE news\r\n", ":1\r\n"),
    ] {
        let request = [&echo[..], b"LRANGE list 0 -1\r\nPING\r\n", last.as_bytes()].concat();
        assert_small(&mut cluster, kind, async || exchange(&node.resp, &request, end).await).await;
    }

    // The writes are invalid, so that the log does not grow.
    let head = "POST /cache/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let post = format!("{head}\r\nContent-Length: {VALUE_BYTES}\r\n\r\n{value}");
    assert_small(&mut cluster, "HTTP", async || exchange(&node.http, post.as_bytes(), "}").await)
        .await;

    let requests = [
        Operation::Set(pb::SetRequest { key_form: None, ..set("", value) }),
        Operation::Get(get("large")),
    ]
    .map(|operation| pb::PipelineRequest { id: 1, operation: Some(operation), timeout: None });
    assert_small(&mut cluster, "gRPC", async || {
        let (mut client, input) = (client(&node.grpc), stream::iter(requests.clone()));
        let mut replies =
            client.pipeline(input.chain(stream::pending())).await.unwrap().into_inner();
        for _ in &requests {
            replies.message().await.unwrap().unwrap();
        }
        (client, replies)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
async fn an_idle_redis_connection_holds_less_than_6_kib() {
    const IDLE_CONNECTIONS: u64 = 800;
    let _turn = half_a_turn().await;
    let flags = &["--set", "runtime.worker_threads=1"];
    let mut cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, flags, ..Shape::new("memory") }).await;
    let address = cluster.members[0].resp.clone();
    let echo = redis::cmd("ECHO").arg("v".repeat(10_000)).get_packed_command();
    let request = [&echo[..], b"GET k\r\nLLEN k\r\nTIME\r\nPING\r\n"].concat();
    let mut open = vec![exchange(&address, &request, "+PONG\r\n").await];
    let before = memory(&mut cluster, 0, "RssAnon");
    for _ in 0..IDLE_CONNECTIONS {
        open.push(exchange(&address, &request, "+PONG\r\n").await);
    }
    let each = until("idle connections free their memory", FORMS, async || {
        let growth = memory(&mut cluster, 0, "RssAnon").saturating_sub(before);
        Some(growth / IDLE_CONNECTIONS).filter(|bytes| *bytes < 6 << 10)
    })
    .await;
    println!("{} idle connections: {each} bytes each", open.len());
}

/// The node replaces the decoder of a stream after a large or compressed message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_goes_on_after_its_buffer_was_freed() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    let plain = client(&cluster.members[0].grpc);
    for mut client in [plain.clone(), plain.send_compressed(CompressionEncoding::Gzip)] {
        let (requests, mut queue) = tokio::sync::mpsc::channel::<pb::PipelineRequest>(1);
        let input = stream::poll_fn(move |cx| queue.poll_recv(cx));
        let mut replies = client.pipeline(input).await.unwrap().into_inner();
        for (id, bytes) in (1..).zip([VALUE_BYTES, 1, 20_000, VALUE_BYTES]) {
            let operation = Some(Operation::Set(set("k", vec![7_u8; bytes])));
            requests.send(pb::PipelineRequest { id, operation, timeout: None }).await.unwrap();
            let reply = replies.message().await.unwrap().unwrap();
            assert!(
                matches!(reply.result, Some(pb::pipeline_response::Result::Set(_))),
                "{reply:?}"
            );
        }
        drop(requests);
        assert_eq!(replies.message().await.unwrap(), None);
    }
}
