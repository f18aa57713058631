//! The events, the history and the key browser, as users with different rights see them.

use std::collections::BTreeSet;

use raftcache_test_support::harness::{FORMS, Member, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use serde_json::{Value, json};

use super::user_rights::{PASSWORD, Redis, grpc, http};
use crate::half_a_turn;

/// A cluster with the users `ann`, an admin, and `bob`.
async fn start() -> (ProcessCluster, Redis) {
    let flags = &["--set", "auth.password=correct-horse"];
    let cluster = ProcessCluster::start(Shape { flags, ..Shape::new("memory") }).await;
    let mut admin = Redis::connect(&cluster.members[0], "default").await;
    for user in ["ann ~* +@all", "bob %R~bob:* +@read +info"] {
        admin.expect(&format!("ACL SETUSER {user} on >{PASSWORD} => OK")).await;
    }
    for node in &cluster.members {
        Redis::connect(node, "bob").await;
    }
    (cluster, admin)
}

async fn get(node: &Member, user: &str, path: &str) -> Value {
    let (status, body) = http(node, user, &format!("GET {path}"), "").await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

/// Waits for an event whose message has `text`.
async fn event(node: &Member, text: &str) -> Value {
    until(text, FORMS, async || {
        let page = get(node, "ann", "/admin/events").await;
        assert!(!page.to_string().contains(PASSWORD), "{page}");
        let mut events = page["events"].as_array().unwrap().iter();
        events.find(|event| event["message"].as_str().unwrap().contains(text)).cloned()
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_and_history_outlive_their_node() {
    let _turn = half_a_turn().await;
    let (mut cluster, _) = start().await;
    let (first, second) = (&cluster.members[0].clone(), &cluster.members[1].clone());
    let orders = "CONFIG SET maxmemory-policy noeviction => OK\nFLUSHALL => OK";
    Redis::connect(first, "ann").await.expect(orders).await;
    grpc(first, "ann", "EvictionSet", json!({ "policy": "lru" })).await.unwrap();
    assert_eq!(http(first, "ann", "DELETE /admin/slowlog", "").await.0, 204);
    event(second, "slow log").await;
    let sampled_first = async |node: &Member| {
        let page = get(node, "bob", "/admin/history").await;
        let samples = page["samples"].as_array().unwrap().iter();
        let mut readings = samples.flat_map(|sample| sample["nodes"].as_array().unwrap());
        readings.find(|of| of["node"] == 1).map(|of| of["counters"]["started_unix_ms"].clone())
    };
    let started = until("a sample", FORMS, async || sampled_first(second).await).await;

    cluster.kill(0);
    event(second, "node 2 lost its connection to node 1").await;
    assert_eq!(event(second, ", after node 1").await["kind"], "election");
    let restricted = get(second, "bob", "/admin/events").await;
    let kinds = restricted["events"].as_array().unwrap().iter().map(|it| it["kind"].as_str());
    let kinds = BTreeSet::from_iter(kinds.flatten());
    assert!(kinds.contains("election") && !kinds.contains("order"), "{restricted}");
    assert_eq!(restricted["orders_hidden"], true);

    cluster.launch(0);
    cluster.ready(0).await;
    for order in ["policy to noeviction", "flush all databases", "policy to lru", "slow log"] {
        let found = event(first, order).await;
        let sender = json!([found["user"], found["client"], found["node"], found["count"]]);
        assert_eq!(sender, json!(["ann", "127.0.0.1", 1, 1]), "{found}");
    }
    assert_eq!(event(first, "replica on node 1").await["kind"], "move");
    let before_the_kill = async || sampled_first(first).await.filter(|it| *it == started);
    until("the history of the killed process", FORMS, before_the_kill).await;

    // Without a log on disk, every shard loses its majority.
    (0..2).for_each(|at| cluster.kill(at));
    (0..2).for_each(|at| cluster.launch(at));
    cluster.all_ready().await;
    let third = &cluster.members[2];
    assert_eq!(event(third, "shard 0 lost its majority").await["kind"], "alarm");
    let acknowledge = async || {
        let (status, _) = http(third, "ann", "POST /admin/alarms/ack", r#"{"all": true}"#).await;
        (status == 200).then_some(())
    };
    until("the acknowledgement", FORMS, acknowledge).await;
    event(third, "of shard 0 was cleared").await;
}

/// The orders of `ann`, each as "outcome count: message".
async fn orders(node: &Member) -> BTreeSet<String> {
    let page = get(node, "ann", "/admin/events").await;
    assert!(!page.to_string().contains(PASSWORD), "{page}");
    let events = page["events"].as_array().unwrap().iter().filter(|it| it["user"] == "ann");
    let line = |it: &Value| format!("{} {}: {}", it["outcome"], it["count"], it["message"]);
    events.map(|it| line(it).replace('"', "")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_are_listed_as_sentences_with_their_outcomes() {
    let _turn = half_a_turn().await;
    let (mut cluster, _) = start().await;
    let node = &cluster.members[0].clone();
    let mut redis = Redis::connect(node, "ann").await;
    redis.expect("FLUSHDB => OK\nCONFIG SET maxmemory 1 => ...ERR").await;
    redis.expect(&format!("ACL SETUSER eve +{PASSWORD} => ...ERR")).await;
    let follow = json!({ "from": [format!("ann:{PASSWORD}")], "password": PASSWORD });
    for (method, message, succeeds) in [
        ("LeaderTransfer", json!({ "shardId": 0, "nodeId": 9 }), false),
        ("ReplicasSet", json!({ "replicas": 5, "dryRun": true }), false),
        ("FollowStart", follow, false),
        ("ImportKeys", json!({ "entries": [{ "key": "YQ==" }] }), true),
        ("ImportKeys", json!({ "entries": [{ "key": "Yg==" }, { "key": "Yw==" }] }), true),
        ("ImportKeys", json!({}), true),
        ("Rebalance", json!({ "dryRun": true }), true),
        ("RestoreCheck", json!({}), true),
        ("RestoreReserve", json!({}), true),
        ("HotKeys", json!({}), true),
    ] {
        assert_eq!(grpc(node, "ann", method, message).await.is_ok(), succeeds, "{method}");
    }
    for (request, body, status) in [
        ("POST /admin/leaders", r#"{"shard": 0, "node": 9}"#, 400),
        ("POST /admin/slots", r#"{"add": 2, "dry_run": true}"#, 200),
        ("POST /admin/rebalance", "{}", 200),
    ] {
        assert_eq!(http(node, "ann", request, body).await.0, status, "{request}");
    }
    let expected = BTreeSet::from(
        [
            "accepted 1: rebalance the cluster",
            "done 1: flush database 0",
            "done 2: import a batch of keys",
            "dry_run 1: plan to add 2 shards",
            "rejected 1: create or change user eve",
            "rejected 1: follow the cluster at an invalid address",
            "rejected 1: plan to set the replica count to 5",
            "rejected 1: set maxmemory to 1B",
            "rejected 2: transfer the leadership of shard 0 to node 9",
        ]
        .map(str::to_owned),
    );
    assert_eq!(orders(node).await, expected);

    (1..3).for_each(|at| cluster.kill(at));
    let (_, problem) = http(node, "ann", "POST /call", r#"{"args": ["FLUSHALL"]}"#).await;
    let problem: Value = serde_json::from_str(&problem).unwrap();
    let flush = event(node, "flush all databases").await;
    assert!(problem["outcome"].is_string(), "{problem}");
    assert_eq!([&flush["outcome"], &flush["detail"]], [&problem["outcome"], &problem["detail"]]);
}

async fn listed(node: &Member, user: &str) -> BTreeSet<String> {
    let (mut keys, mut cursor) = (BTreeSet::new(), Some("0".to_owned()));
    while let Some(at) = cursor {
        let page = get(node, user, &format!("/keys?count=20&cursor={at}")).await;
        let found = page["keys"].as_array().unwrap().iter();
        keys.extend(found.map(|key| key["key"].as_str().unwrap().to_owned()));
        cursor = page["cursor"].as_str().map(str::to_owned);
    }
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_listed_within_the_rights_and_are_not_used_by_it() {
    let _turn = half_a_turn().await;
    let (cluster, mut admin) = start().await;
    admin.expect("CONFIG SET maxmemory-policy allkeys-lfu => OK\nMSET {a} 1 {a}read 1 => OK").await;
    let own = BTreeSet::from_iter((0..50).map(|at| format!("bob:{at}")));
    for key in &own {
        admin.expect(&format!("SET {key} 1 => OK")).await;
    }
    let mut uses = async |key: &str| {
        // Uses reach the log with the shard's next write.
        admin.expect("CLIENT NO-TOUCH ON => OK\nSET {a}written 1 => OK").await;
        admin.ask(&format!("OBJECT FREQ {key}")).await.parse::<u8>().unwrap()
    };
    let unused = uses("{a}").await;
    for node in &cluster.members {
        assert_eq!(listed(node, "bob").await, own);
        assert_eq!(listed(node, "ann").await.len(), own.len() + 3);
        for (request, body) in [
            ("GET /keys?database=1", ""),
            ("POST /keys/inspect", r#"{"key_base64": "e2F9"}"#),
            ("POST /keys/inspect", r#"{"key_base64": "Ym9iOjE=", "database": 1}"#),
            ("POST /call", r#"{"args": ["GET", "bob:1"], "database": 1}"#),
            ("POST /call", r#"{"args": ["GETRANGE", "{a}", 0, 9], "no_touch": true}"#),
        ] {
            assert_eq!(http(node, "bob", request, body).await.0, 403, "{request} {body}");
            assert_eq!(http(node, "ann", request, body).await.0, 200, "{request} {body}");
        }
    }
    until("a plain read to count", FORMS, async || {
        get(&cluster.members[1], "ann", "/cache/%7Ba%7Dread").await;
        (uses("{a}read").await > unused).then_some(())
    })
    .await;
    // The count may have decayed.
    assert!(uses("{a}").await <= unused);
}
