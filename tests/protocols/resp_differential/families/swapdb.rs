//! `SWAPDB`.

use super::{Family, Nodes, Redis, compare_everywhere, words};
use crate::resp_differential::client::Client;

#[rustfmt::skip]
const SWAPDB: Family = Family {
    fill: "RPUSH $key",
    element: "m#",
    dump: "LRANGE $key 0 -1",
    commands: &["SWAPDB 0 1", "SWAPDB 1|2 0|1", "RPUSH $key $member", "LPOP $key", "DBSIZE", "MOVE $key 1|2"],
    cases: &[
        "SWAPDB a 1\nSWAPDB 99 b\nSWAPDB 0 16\nSWAPDB -1 0\nSWAPDB 4294967296 0\nSWAPDB 3 3\nSWAPDB 0",
        "SET a 1\nWATCH a\nSWAPDB 0 1\nMULTI\nEXEC\nWATCH a\nSWAPDB 0 1\nMULTI\nEXEC\nWATCH a\nSWAPDB 1 2\nMULTI\nEXEC",
        "SET a old\nSELECT 1\nMSET a new b new\nMULTI\nSWAPDB 0 1\nGET a\nFLUSHDB\nEXEC\nDBSIZE\nSELECT 0\nMGET a b",
    ],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swaps_match_redis() {
    compare_everywhere(&SWAPDB).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_swap_of_several_steps_serves_blocked_clients_and_publishes_nothing() {
    let Some(redis) = Redis::start().await else { return };
    let (nodes, at) = Nodes::six_shards(3).await;
    let fill = format!("MSET{}", String::from_iter((0..10_000).map(|n| format!(" {{t}}{n} {n}"))));
    let mut replies = Vec::new();
    for port in [nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port(), redis.port] {
        let fresh = || Client::fresh(port, "2");
        let (mut client, mut worker, mut listener) = (fresh().await, fresh().await, fresh().await);
        worker.send(&words("BLPOP jobs 0")).await;
        let before = ["SELECT 1", &fill, "RPUSH jobs a", "CONFIG SET notify-keyspace-events KAn"];
        client.ask_all(&before.map(words), 1).await;
        listener.ask(&words("SUBSCRIBE __keyspace@0__:{t}7")).await;
        let after = ["SWAPDB 0 1", "DBSIZE", "SELECT 0", "INCR {t}7"];
        let answers = client.ask_all(&after.map(words), 1).await;
        replies.push((
            answers,
            worker.read().await,
            listener.read().await,
            client.ask(&words("DBSIZE")).await,
        ));
    }
    assert_eq!(replies[0], replies[1]);
    nodes.stop().await;
}
