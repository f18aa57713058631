//! Clients of each protocol that leave while their writes are undecided.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use raftcache_client::pb::CallRequest;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::blocked::{call, connect, leader, receive, send};
use crate::half_a_turn;
use crate::overload::watch::metric;

fn sent(address: &str, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(FORMS)).unwrap();
    socket.write_all(request.as_bytes()).unwrap();
    socket
}

pub fn posted(address: &str, body: &str) -> TcpStream {
    let head = format!("POST /call HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json");
    sent(address, &format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
}

/// Waits until the series that begin with `name` add up to `sum`.
pub async fn metric_is(cluster: &ProcessCluster, at: usize, name: &str, sum: u64) {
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
    let http = posted(&node.http, body);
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_paused_or_cut_off_runs_no_write_that_a_client_gave_up() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    let node = &cluster.members[0];
    let (resp, http) = (node.resp.clone(), node.http.clone());
    let mut grpc = CacheServiceClient::connect(format!("http://{}", node.grpc)).await.unwrap();
    let request = |line: &'static str| CallRequest {
        args: line.split(' ').map(Into::into).collect(),
        ..Default::default()
    };
    let patient = &mut connect(&cluster, 0);
    let reader = &mut connect(&cluster, 0);
    call::<()>(reader, "READONLY");
    let mut writer = sent(&resp, "PING\r\n");
    for (round, timeout_ms) in (1..).zip([200, 2_000]) {
        grpc.call(request("GET grpc")).await.unwrap();
        cluster.process(0).signal("STOP");
        send(patient, "INCR patient");
        let sockets =
            [sent(&resp, "SET redis v\r\n"), posted(&http, r#"{"args":["SET","http","v"]}"#)];
        let timeout = Duration::from_millis(timeout_ms);
        tokio::time::timeout(timeout, grpc.call(request("SET grpc v"))).await.unwrap_err();
        drop(sockets);
        // The pause goes on, while the gRPC client sends its cancellation.
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.process(0).signal("CONT");
        assert_eq!(receive::<u64>(patient).unwrap(), round);
        metric_is(&cluster, 0, "raftcache_abandoned_writes_total", round).await;
        metric_is(&cluster, 0, "raftcache_requests_in_flight", 0).await;
        assert_eq!(call::<Vec<String>>(patient, "KEYS *"), ["patient"]);
    }

    cluster.kill(1);
    cluster.kill(2);
    let mut replies = String::new();
    writer.read_to_string(&mut replies).unwrap();
    assert_eq!(replies, "+PONG\r\n");
    assert_eq!(call::<String>(reader, "PING"), "PONG");
    let late = &mut connect(&cluster, 0);
    send(late, "SET k v");
    assert_eq!(receive::<()>(late).unwrap_err().code(), Some("CLUSTERDOWN"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_only_script_stops_when_its_client_has_gone() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    // On a busy machine, the script may not have begun at the close, or may reach its time limit first.
    until("a script is stopped before its time limit", FORMS, async || {
        let script = "PING\r\nEVAL_RO 'while true do end' 1 q\r\n";
        let client = sent(&cluster.members[0].resp, script);
        // With an unread reply, the close is a reset.
        client.peek(&mut [0]).unwrap();
        drop(client);
        metric_is(&cluster, 0, "raftcache_requests_in_flight", 0).await;
        // It waits for the end of the script.
        call::<()>(&mut connect(&cluster, 0), "SET q v");
        let killed = metric(&cluster, 0, r#"raftcache_scripts_total{outcome="killed""#).await;
        (killed > 0.0).then_some(())
    })
    .await;
}
