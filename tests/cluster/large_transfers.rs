//! A string and an element that are larger than any frame, in moves, a backup, a restore and a follower.

use std::time::Duration;

use raftcache_client::{CallReply, Client};
use raftcache_test_support::harness::{ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::backup::connect;
use crate::collection_transfers::call;
use crate::following::catch_up;
use crate::half_a_turn;
use crate::moves::moving;
use crate::orders::raftcache;

async fn read(client: &Client) -> [CallReply; 2] {
    [call(client, "GET string").await, call(client, "HGET hash field").await]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_pass_through_a_move_a_backup_and_a_follower() {
    let _turn = half_a_turn().await;
    let start = |nodes| ProcessCluster::start(Shape { nodes, shards: 1, ..Shape::new("memory") });
    let (source, restored, follower) = tokio::join!(start(3), start(1), start(1));
    let client = connect(&source).await;
    let value: String = (0..10_000).map(|n| format!("{n:01000}")).collect();
    call(&client, &format!("SET string {value}")).await;
    call(&client, &format!("HSET hash field {value}")).await;
    let expected = read(&client).await;
    assert!(expected[0] == expected[1]);

    // After both orders every slot has moved.
    for order in [["add", "1"], ["remove", "0"]] {
        raftcache(&source, 0, &["shard", order[0], order[1], "--no-wait"]);
        let has_ended = async || (!moving(&source).1).then_some(());
        until("the slots have moved", Duration::from_secs(120), has_ended).await;
    }
    assert!(read(&client).await == expected);

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    raftcache(&source, 0, &["backup", "create", path]);
    assert_eq!(raftcache(&restored, 0, &["backup", "restore", path]), "restored 2 keys\n");
    assert!(read(&connect(&restored).await).await == expected);

    raftcache(&follower, 0, &["follow", "start", "--from", &source.members[0].grpc]);
    catch_up(&follower).await;
    let at_follower = connect(&follower).await;
    assert!(read(&at_follower).await == expected);
    call(&client, "APPEND string more").await;
    call(&client, &format!("HSET hash field {value}more")).await;
    catch_up(&follower).await;
    assert!(read(&at_follower).await == read(&client).await);
}
