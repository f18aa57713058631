//! Clients of each protocol that leave while their pops are undecided.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use raftcache_client::pb::CallRequest;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::blocked::{call, connect, leader, receive, send};
use crate::half_a_turn;

fn sent(address: &str, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(FORMS)).unwrap();
    socket.write_all(request.as_bytes()).unwrap();
    socket
}

/// Waits until the series that begin with `name` add up to `sum`.
async fn metric_is(cluster: &ProcessCluster, at: usize, name: &str, sum: u64) {
    until(&format!("{name} is {sum}"), FORMS, async || {
        let (_, page) = cluster.page(at, "/metrics").await;
        let series = page.lines().filter(|line| line.starts_with(name));
        let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap());
        (values.sum::<u64>() == sum).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_leave_during_their_pops_lose_no_element() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "limits.script_time_max=60s", "--set", "clients.deadline_default=60s"];
    let cluster = ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("memory") }).await;
    let leader = leader(&cluster).await;
    let (at, control) = ((leader + 1) % 3, &mut connect(&cluster, leader));
    call::<()>(control, "RPUSH q a b c d e f");
    call::<()>(control, "ZADD z 1.5 m");
    // The script holds the shard's writes back.
    let busy = &mut connect(&cluster, leader);
    send(busy, "EVAL 'while true do end' 1 q");
    metric_is(&cluster, leader, "raftcache_requests_in_flight", 1).await;

    let (node, body) = (&cluster.members[at], r#"{"args":["BRPOP","q",0]}"#);
    let pops = ["BRPOP q 0\r\n", "BZPOPMIN z 0\r\n", "LPOP q\r\nINCR n\r\nLPOP q 2\r\n"];
    let redis = pops.map(|pop| sent(&node.resp, pop));
    let head =
        format!("POST /call HTTP/1.1\r\nHost: {}\r\nContent-Type: application/json", node.http);
    let http = sent(&node.http, &format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()));
    let mut grpc = CacheServiceClient::connect(format!("http://{}", node.grpc)).await.unwrap();
    let request = CallRequest { args: vec!["LPOP".into(), "q".into()], ..Default::default() };
    tokio::select! {
        reply = grpc.call(request) => panic!("{reply:?}"),
        () = metric_is(&cluster, at, "raftcache_requests_in_flight", 5) => drop((redis, http)),
    }
    // The pipeline runs on, for its `INCR`.
    metric_is(&cluster, at, "raftcache_requests_in_flight", 1).await;
    until("the script is killed", FORMS, async || {
        send(control, "SCRIPT KILL");
        receive::<()>(control).ok()
    })
    .await;

    metric_is(&cluster, at, "raftcache_abandoned_pops_total", 5).await;
    let mut elements: Vec<String> = call(control, "LRANGE q 0 -1");
    elements.sort();
    assert_eq!(elements, ["a", "b", "c", "d", "e", "f"]);
    assert_eq!(call::<Vec<String>>(control, "ZRANGE z 0 -1 WITHSCORES"), ["m", "1.5"]);
    assert_eq!(call::<u64>(control, "GET n"), 1);

    let mut half_closed = sent(&node.resp, "RPUSH h x y\r\nLPOP h\r\nINCR n\r\n");
    half_closed.shutdown(Shutdown::Write).unwrap();
    let mut replies = String::new();
    half_closed.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, ":2\r\n$1\r\nx\r\n:2\r\n");
    assert_eq!(call::<u64>(&mut connect(&cluster, at), "RPUSH h z"), 2);
}
