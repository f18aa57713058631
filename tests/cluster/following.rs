//! A follower cluster and its source: start, restart, stop, promotion and the way back.

use std::io::Write as _;
use std::time::Duration;

use raftcache_admin_model::FollowPage;
use raftcache_client::{CallReply, Client};
use raftcache_service::follow::FeederState;
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::http_calls::http_call;
use raftcache_test_support::process::until;

use crate::backup::connect;
use crate::collection_transfers::{call, read_collections, write_collections};
use crate::half_a_turn;
use crate::orders::{ask, raftcache};

const PATIENCE: Duration = Duration::from_secs(60);

async fn cluster(shape: Shape) -> (ProcessCluster, Client) {
    let cluster = ProcessCluster::start(shape).await;
    let client = connect(&cluster).await;
    (cluster, client)
}

pub fn run(cluster: &ProcessCluster, line: &str) -> String {
    raftcache(cluster, 0, &Vec::from_iter(line.split(' ')))
}

pub fn assert_refused(cluster: &ProcessCluster, line: &str, part: &str) {
    let output = ask(cluster, 0, &Vec::from_iter(line.split(' ')));
    let problem = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && problem.contains(part), "{line}: {output:?}");
}

/// The replies of the first node's Redis port to inline commands.
pub fn redis(cluster: &ProcessCluster, lines: &str) -> String {
    let mut socket = std::net::TcpStream::connect(&cluster.members[0].resp).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(format!("{lines}\nQUIT\n").as_bytes()).unwrap();
    std::io::read_to_string(socket).unwrap().replace("\r\n", " ")
}

fn assert_replica_of(follower: &ProcessCluster, source: &ProcessCluster) {
    let replies = redis(follower, "INFO replication\nROLE\nHELLO\nSET a 1");
    let (host, port) = source.members[0].resp.split_once(':').unwrap();
    for part in [
        format!("role:slave master_host:{host} master_port:{port} master_link_status:up"),
        format!("slave $9 {host} :{port} $9 connected"),
        "role $7 replica".to_owned(),
        format!("write to its source at {host}:{port} "),
    ] {
        assert!(replies.contains(&part), "{part}: {replies}");
    }
    assert_eq!(redis(source, "ROLE"), "*3 $6 master :0 *0 +OK ");
}

pub fn start_from(source: &ProcessCluster) -> String {
    let addrs = Vec::from_iter(source.members.iter().map(|node| node.grpc.as_str()));
    format!("follow start --from {}", addrs.join(","))
}

pub async fn post(follower: &ProcessCluster, order: &str, body: serde_json::Value) {
    let (addr, path) = (&follower.members[0].http, format!("/admin/follow/{order}"));
    let answer = http_call(addr, http::Method::POST, &path, body.to_string().into(), PATIENCE)
        .await
        .unwrap();
    assert_eq!(answer.0, 200, "{answer:?}");
}

pub async fn status(follower: &ProcessCluster) -> FollowPage {
    serde_json::from_str(&follower.page(0, "/admin/follow").await.1).unwrap()
}

pub async fn reach(follower: &ProcessCluster, state: FeederState) {
    let is_reached = |page: FollowPage| {
        !page.shards.is_empty() && page.shards.iter().all(|of| of.state == state)
    };
    until(state.name(), PATIENCE, async || is_reached(status(follower).await).then_some(())).await;
}

/// Waits until the lag says that all earlier writes have arrived.
pub async fn catch_up(follower: &ProcessCluster) {
    /// The lag omits the link's least delay.
    const DELAY_MS: u64 = 200;
    let began = raftcache_base::runtime::clock::now();
    let has_caught_up = async || {
        let waited = began.elapsed();
        (Duration::from_millis(status(follower).await.lag_ms? + DELAY_MS) < waited).then_some(())
    };
    until("the follower has caught up", PATIENCE, has_caught_up).await;
}

async fn assert_equal(source: &Client, follower: &Client) {
    assert!(read_collections(source).await == read_collections(follower).await);
    for line in ["DBSIZE", "GET text", "PEXPIRETIME text"] {
        assert_eq!(call(source, line).await, call(follower, line).await, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_copies_all_types_is_promoted_and_is_followed_by_its_source() {
    let _turn = half_a_turn().await;
    let ((mut east, at_east), (mut west, at_west)) = tokio::join!(
        cluster(Shape { shards: 3, ..Shape::new("memory") }),
        cluster(Shape { nodes: 1, shards: 2, ..Shape::new("wal") })
    );
    write_collections(&at_east).await;
    call(&at_east, "SET text listed PXAT 4102444800000").await;
    assert_refused(&west, &start_from(&west), "cannot follow itself");
    assert_refused(
        &west,
        &format!("{},{}", start_from(&east), west.members[0].grpc),
        "different clusters",
    );
    run(&west, &start_from(&east));
    catch_up(&west).await;
    assert_equal(&at_east, &at_west).await;
    assert_refused(&west, "set text refused", &east.members[0].grpc);
    assert_refused(&east, &start_from(&west), "is itself a follower");
    assert!(run(&west, "status").contains("read-only follower"));
    assert!(west.page(0, "/metrics").await.1.contains("raftcache_follow_lag_seconds{shard=\"1\"}"));

    // This time the collections travel in the feed, over a restart and a failover.
    west.kill(0);
    east.kill(1);
    west.launch(0);
    west.ready(0).await;
    at_east.flush().await.unwrap();
    write_collections(&at_east).await;
    for line in ["LPOP list:2000", "ZADD zset:2000 -1 first", "HDEL hash:200 7.5", "SET text fed"] {
        call(&at_east, line).await;
    }
    catch_up(&west).await;
    assert_equal(&at_east, &at_west).await;

    assert!(run(&west, "follow stop").contains("stopped"));
    call(&at_east, "SET text resumed").await;
    assert_refused(&west, "set text refused", &east.members[0].grpc);
    assert_eq!(run(&west, "get text").trim(), "fed");
    run(&west, &start_from(&east));
    catch_up(&west).await;
    assert_equal(&at_east, &at_west).await;

    post(&west, "stop", serde_json::json!({})).await;
    let version = |reply: String| reply.split_whitespace().last().unwrap().parse::<u64>().unwrap();
    let lost = version(run(&east, "set lost 1"));
    assert_refused(&west, "follow promote", "confirm with --yes");
    assert!(run(&west, "follow promote --yes").contains("takes writes"));
    post(&west, "promote", serde_json::json!({})).await;
    assert!(version(run(&west, "set text promoted")) > lost);

    assert_refused(&east, &start_from(&west), "--replace-keys");
    run(&east, &format!("{} --replace-keys", start_from(&west)));
    catch_up(&east).await;
    assert_equal(&at_west, &at_east).await;
    assert_eq!(call(&at_east, "EXISTS lost").await, CallReply::Integer(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_restarts_empty_halts_its_follower_until_the_loss_is_accepted() {
    let _turn = half_a_turn().await;
    let small = || cluster(Shape { nodes: 1, shards: 1, ..Shape::new("memory") });
    let ((mut source, _), (follower, copy)) = tokio::join!(small(), small());
    run(&source, "set old 1");
    run(&follower, &start_from(&source));
    catch_up(&follower).await;
    assert_replica_of(&follower, &source);
    source.kill(0);
    reach(&follower, FeederState::Connecting).await;
    assert!(follower.status(0).await.status.warnings.concat().contains("does not receive"));
    source.launch(0);
    source.ready(0).await;
    run(&source, "set new 1");
    reach(&follower, FeederState::Halted).await;
    assert!(run(&follower, "follow status").contains("16384 slots halted"));
    assert_eq!(call(&copy, "EXISTS old").await, CallReply::Integer(1));

    run(&follower, &format!("{} --accept-data-loss", start_from(&source)));
    catch_up(&follower).await;
    assert_eq!(call(&copy, "EXISTS old").await, CallReply::Integer(0));
    assert_eq!(call(&copy, "EXISTS new").await, CallReply::Integer(1));
}
