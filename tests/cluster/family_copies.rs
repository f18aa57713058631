//! Consumer groups, geo indexes, HyperLogLogs, JSON documents, Bloom filters, and the shortest and longest key at a
//! follower cluster, and after a restore.

use raftcache_client::{CallReply, Client};
use raftcache_core::types::limits::KEY_BYTES_MAX;
use raftcache_test_support::harness::{ProcessCluster, Shape};

use crate::backup::connect;
use crate::collection_transfers::call;
use crate::following::{catch_up, redis, run, start_from};
use crate::half_a_turn;

/// Adds to the same keys in each round, so that later rounds travel as patches.
async fn write_round(client: &Client, round: usize) {
    let places = String::from_iter((0..200).map(|n| format!(" 13.{n:03} 5{round} p{round}:{n}")));
    let visitors = String::from_iter((0..3_000).map(|n| format!(" v{round}:{n}")));
    for n in 1..=5 {
        call(client, &format!("XADD jobs {round}-{n} task {n}")).await;
    }
    let lines = format!(
        "XREADGROUP GROUP team ann COUNT 3 STREAMS jobs >,XREADGROUP GROUP team gone COUNT 1 STREAMS jobs >,\
         XGROUP DELCONSUMER jobs team gone,XACK jobs team {round}-1,XCLAIM jobs team bob 0 {round}-2,\
         GEOADD map{places},GEOSEARCHSTORE near map FROMLONLAT 13 5{round} BYRADIUS 1 km,\
         PFADD sparse s{round},PFADD dense{visitors},PFMERGE both sparse dense"
    );
    for line in lines.split(',') {
        call(client, line).await;
    }
    let rows = Vec::from_iter((0..2_000).map(|n| format!(r#"{{"n":{n},"name":"row-{round}"}}"#)))
        .join(" ");
    for line in [
        format!(r#"JSON.MERGE session $ {{"z{round}":1.5,"a":{round}}}"#),
        "JSON.SET table $ [] NX".to_owned(),
        format!("JSON.ARRAPPEND table $ {rows}"),
        "JSON.DEL table $[100:400]".to_owned(),
        "JSON.NUMINCRBY table $[900].n 1".to_owned(),
        format!("BF.ADD few s{round}"),
        format!("BF.MADD many{visitors}"),
    ] {
        call(client, &line).await;
    }
    for key in [String::new(), "k".repeat(KEY_BYTES_MAX)] {
        client.call(["RPUSH", &key, &places, &visitors]).await.unwrap();
    }
}

async fn read_all(client: &Client) -> Vec<CallReply> {
    let lines = "XPENDING jobs team,XINFO GROUPS jobs,GEOSEARCH map FROMLONLAT 13 51 BYRADIUS 900 km ASC WITHCOORD,\
        ZRANGE near 0 -1 WITHSCORES,PFCOUNT sparse,PFCOUNT dense,PFCOUNT both,PFCOUNT sparse dense,GET both,\
        JSON.GET session,JSON.GET table,BF.MEXISTS few s1 s2 s3 s4,BF.CARD many";
    let visitors = String::from_iter((0..400).map(|n| format!(" v{}:{}", 1 + n % 4, 7 * n)));
    let mut replies = vec![call(client, &format!("BF.MEXISTS many{visitors}")).await];
    for line in lines.split(',') {
        replies.push(call(client, line).await);
    }
    for key in [String::new(), "k".repeat(KEY_BYTES_MAX)] {
        replies.push(client.call(["LRANGE", &key, "0", "-1"]).await.unwrap());
    }
    replies
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_families_reach_a_follower_and_a_backup() {
    let _turn = half_a_turn().await;
    let start = |shards| ProcessCluster::start(Shape { nodes: 1, shards, ..Shape::new("memory") });
    let (east, west) = tokio::join!(start(2), start(6));
    let (source, copy) = (connect(&east).await, connect(&west).await);
    call(&source, "XGROUP CREATE jobs team 0 MKSTREAM").await;
    write_round(&source, 1).await;
    run(&west, &start_from(&east));
    catch_up(&west).await;
    assert_eq!(read_all(&copy).await, read_all(&source).await, "listed");
    write_round(&source, 2).await;
    catch_up(&west).await;
    assert_eq!(read_all(&copy).await, read_all(&source).await, "fed");
    for line in [
        "XREADGROUP GROUP team ann STREAMS jobs >",
        "XACK jobs team 1-2",
        "GEOADD map 1 1 a",
        "PFADD sparse a",
        "JSON.SET session $.a 0",
        "BF.ADD few a",
    ] {
        assert!(redis(&west, line).starts_with("-READONLY"), "{line}");
    }

    run(&west, "follow promote --yes");
    tokio::join!(write_round(&source, 3), write_round(&copy, 3));
    assert_eq!(read_all(&copy).await, read_all(&source).await, "promoted");

    let dir = east.dir.path().join("backup");
    run(&east, &format!("backup create {}", dir.display()));
    copy.flush().await.unwrap();
    run(&west, &format!("backup restore {}", dir.display()));
    tokio::join!(write_round(&source, 4), write_round(&copy, 4));
    assert_eq!(read_all(&copy).await, read_all(&source).await, "restored");
}
