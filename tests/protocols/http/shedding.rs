//! Rate limits and the list of circuit breakers, at a real node.

use std::time::Duration;

use raftcache_test_support::client::get;
use raftcache_test_support::process::until;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::http::node::OneNode;

const BREAKERS: &str = "/admin/circuit-breakers";
const PATIENCE: Duration = Duration::from_secs(120);

pub async fn breakers_are_closed(node: &OneNode) {
    let page = node.http.get(BREAKERS).await.json();
    assert_eq!([&page["cluster"]["state"], &page["keys"]], [&json!("closed"), &json!([])]);
    assert_eq!(node.http.call("HEAD", BREAKERS, &[], "").await.status, 200);
    let closed = r#"raftcache_circuit_breakers{kind="cluster",state="closed"} 1"#;
    assert!(String::from_utf8_lossy(&node.http.get("/metrics").await.body).contains(closed));
}

async fn redis(node: &OneNode, command: &str) -> String {
    let (mut socket, mut line) = (TcpStream::connect(node.resp).await.unwrap(), String::new());
    socket.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
    BufReader::new(socket).read_line(&mut line).await.unwrap();
    line
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_protocol_refuses_above_the_rate_but_serves_probes_and_admins() {
    let node = OneNode::with(|config| config.admission.address_rate = 1).await;
    // More keys than one request takes: a command is not cut off after its first part.
    assert_eq!(redis(&node, &format!("EXISTS{}", " k".repeat(5_000))).await, ":0\r\n");
    let (http, grpc) = until("all three refuse", PATIENCE, async || {
        let http = node.http.get("/cache/k").await;
        let grpc = node.grpc.clone().get(get("k")).await.err()?;
        let is_refused = redis(&node, "GET k").await.starts_with("-TRYAGAIN the address's rate");
        (is_refused && http.status != 404).then_some((http, grpc))
    })
    .await;
    http.is(429, "resource_exhausted");
    assert!(http.header("retry-after").parse::<u32>().unwrap() > 0);
    assert_eq!(grpc.code(), tonic::Code::ResourceExhausted);
    assert!(grpc.metadata().contains_key("grpc-retry-pushback-ms"));
    assert_eq!(redis(&node, "PING").await, "+PONG\r\n");
    for path in ["/health", "/ready", "/admin/nodes"] {
        assert_eq!(node.http.get(path).await.status, 200, "{path}");
    }
    breakers_are_closed(&node).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_of_several_parts_is_shed_whole_or_not_at_all() {
    let node = OneNode::with(|config| config.admission.rate = 1_000_000).await;
    // The first request is shed, and the second is not.
    node.shed_for_cpu(0.5);
    let command = format!("EXISTS{}", " k".repeat(5_000));
    let refusal = redis(&node, &command).await;
    assert!(refusal.starts_with("-TRYAGAIN CPU use"), "{refusal}");
    assert_eq!(redis(&node, &command).await, ":0\r\n");
    let metrics = node.http.get("/metrics").await;
    assert!(String::from_utf8_lossy(&metrics.body).contains("=\"cpu\"} 1\n"));
    node.stop().await;
}
