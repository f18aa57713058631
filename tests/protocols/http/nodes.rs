//! Nodes of a real controller, seen and changed over HTTP and gRPC. What moves is tested with real clusters.

use raftcache_client::pb;
use raftcache_client::pb::node_change_request::Change;
use raftcache_client::pb::slots_change_request::Change as Slots;
use serde_json::json;
use tonic::Code;

use crate::http::node::OneNode;

const NODES: &str = "/admin/nodes";

async fn eviction(node: &OneNode) {
    const PATH: &str = "/admin/eviction";
    let http = &node.http;
    let before = http.get(PATH).await.json();
    assert_eq!(http.call("HEAD", PATH, &[], "").await.status, 200);
    let changed = http.post(PATH, &json!({ "policy": "allkeys-lfu" })).await.json();
    assert_eq!((&changed["policy"], &changed["pending_shards"]), (&json!("lfu"), &json!([])));
    assert_eq!(http.get("/status").await.json()["table"]["eviction"], changed);
    http.post(PATH, &json!({ "policy": "newest" })).await.names("policy");
    http.post(PATH, &json!({ "size": "1KiB" })).await.names("size");
    http.post(PATH, &json!({ "shard_size": "1TiB" })).await.names("size");
    http.post(PATH, &json!({ "shard_memory": "1KiB" })).await.names("shard_memory");
    // This node has no disk tier.
    http.post(PATH, &json!({ "shard_size": "1TiB", "shard_memory": "1MiB" })).await.names("size");
    assert_eq!(http.post(PATH, &json!({ "policy": "volatile-cache-lru" })).await.json(), before);
}

/// Every start here is refused before the node dials.
async fn follow(node: &OneNode) {
    let http = &node.http;
    assert_eq!(http.get("/admin/follow").await.json()["state"], "none");
    assert_eq!(http.call("HEAD", "/admin/follow", &[], "").await.status, 200);
    let own = http.get(NODES).await.json()["nodes"][0]["grpc_addr"].as_str().unwrap().to_owned();
    for (order, field) in [
        (json!({}), "from"),
        (json!({ "from": vec![&own; 17] }), "from"),
        (json!({ "from": [format!("{own}/path")] }), "from"),
        (json!({ "from": [format!("user:password@{own}")] }), "from"),
        (json!({ "from": [own], "rate": "1KiB/s" }), "rate"),
        (json!({ "from": [own], "rate": "fast" }), "rate"),
    ] {
        http.post("/admin/follow/start", &order).await.names(field);
    }
    for path in ["/admin/follow/stop", "/admin/follow/promote"] {
        http.post(path, &json!({})).await.is(400, "invalid_argument");
    }
}

pub async fn all(node: &OneNode) {
    follow(node).await;
    eviction(node).await;
    let http = &node.http;
    let listed = http.get(NODES).await.json();
    assert_eq!(http.call("HEAD", NODES, &[], "").await.status, 200);
    let (first, shards) = (&listed["nodes"][0], http.get("/status").await.json());
    assert_eq!((&first["node"], &first["state"]), (&json!(1), &json!("member")), "{listed:#}");
    let held = shards["table"]["shards"].as_array().unwrap().len();
    assert_eq!(first["holds"], held);

    let order = |node: u64, change: &str| json!({ "node": node, "change": change });
    for (refused, field) in [
        (order(1, "drain"), "node"),
        (order(1, "remove"), "node"),
        (order(7, "join"), "node"),
        (order(0, "remove"), "node"),
        // It is the only one.
        (order(1, "replace"), "node"),
        (order(7, "replace"), "node"),
        (json!({ "node": 1, "change": "join", "accept_data_loss": true }), "accept_data_loss"),
        (order(1, "paint"), "body"),
        (json!({ "node": 1 }), "body"),
    ] {
        http.post(NODES, &refused).await.names(field);
    }
    http.post(&format!("{NODES}?all"), &order(1, "join")).await.is(400, "invalid_argument");
    http.call("POST", NODES, &[], "{}").await.is(415, "unsupported_media_type");
    let joined = http.post(NODES, &order(1, "join")).await;
    assert_eq!((joined.status, joined.json()), (200, listed.clone()), "it was one before");
    let away = http.post(NODES, &order(1, "maintenance")).await;
    away.names("node");
    let planned = json!({ "node": 1, "change": "join", "dry_run": true });
    let planned = http.post(NODES, &planned).await;
    let nothing = json!({ "moves": [], "bytes": 0, "seconds": 0, "leaders": [], "emptied": [] });
    assert_eq!((planned.status, planned.json()), (200, nothing.clone()));
    let removed = http.post(NODES, &order(7, "remove")).await;
    assert_eq!((removed.status, removed.json()), (200, listed.clone()), "may be sent again");

    let mut admin = node.admin.clone();
    let ask = |node_id, change: Change| pb::NodeChangeRequest {
        node_id,
        change: change.into(),
        accept_data_loss: false,
        dry_run: false,
    };
    let answer = admin.node_change(ask(1, Change::Join)).await.unwrap().into_inner();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&answer.json).unwrap(), listed);
    for bad in [ask(1, Change::Unspecified), ask(1, Change::Drain), ask(7, Change::Drain)] {
        let status = admin.node_change(bad).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        assert_eq!(status.metadata().get("raftcache-outcome").unwrap(), "rejected");
    }
}

async fn replica_count(node: &OneNode) {
    let (http, path) = (&node.http, "/admin/replicas");
    let mut page = json!({ "replicas": 1, "controller_replicas": 1, "groups": 5, "left": 0, "running": [], "blocked_by": null });
    assert_eq!(http.get(path).await.json(), page);
    assert_eq!(http.call("HEAD", path, &[], "").await.status, 200);
    page["plan"] = json!({ "changes": [], "bytes": 0, "warnings": [] });
    assert_eq!(http.post(path, &json!({ "replicas": 1 })).await.json(), page);
    for refused in [0, 2, 3, 65_537] {
        http.post(path, &json!({ "replicas": refused })).await.names("replicas");
    }
    http.post(path, &json!({ "count": 1 })).await.names("body");
}

/// Who leads, what moves, whether memory is intact, and the controller, which is well.
pub async fn orders(node: &OneNode) {
    let http = &node.http;
    let leader = |shard: u64, node: u64| json!({ "shard": shard, "node": node });
    let led = http.post("/admin/leaders", &leader(2, 1)).await;
    let listed = http.get("/status").await.json();
    assert_eq!((led.status, &led.json()["shards"]), (200, &listed["table"]["shards"]));
    http.post("/admin/leaders", &leader(9, 1)).await.names("shard");
    http.post("/admin/leaders", &leader(70_000, 1)).await.names("shard");
    http.post("/admin/leaders", &leader(2, 7)).await.names("node");
    http.post("/admin/leaders", &leader(2, 0)).await.names("node");

    let nothing = json!({ "moves": [], "bytes": 0, "seconds": 0, "leaders": [], "emptied": [] });
    for dry_run in [true, false] {
        let moves = http.post("/admin/rebalance", &json!({ "dry_run": dry_run })).await;
        assert_eq!((moves.status, moves.json()), (200, nothing.clone()));
    }
    http.post("/admin/rebalance", &json!({ "dry": true })).await.names("body");

    replica_count(node).await;
    let upgrade = http.get("/admin/upgrade").await.json();
    let level = json!(raftcache_core::types::Level::MAX);
    assert_eq!((&upgrade["level"], &upgrade["finished"]), (&level, &json!(true)), "{upgrade:#}");
    assert_eq!(http.call("HEAD", "/admin/upgrade", &[], "").await.status, 200);
    assert_eq!(http.post("/admin/upgrade/finish", &json!({})).await.json(), upgrade);
    http.post("/admin/upgrade/finish", &json!({ "level": 3 })).await.names("body");

    let check = http.call("POST", "/admin/check", &[], "").await.json();
    let replicas = check["replicas"].as_array().unwrap();
    assert_eq!((replicas.len(), &check["node"]), (4, &json!(1)));
    assert!(replicas.iter().all(|replica| replica["intact"] == true), "{check:#}");

    let recover = |gone: &[u64]| json!({ "gone": gone });
    http.post("/admin/controller/recover", &recover(&[0])).await.names("gone");
    http.post("/admin/controller/recover", &recover(&[1])).await.names("gone");

    let recover = |shard: u64, empty: bool| json!({ "shard": shard, "empty": empty });
    for refused in [recover(70_000, false), recover(9, false), recover(0, false), recover(0, true)]
    {
        http.post("/admin/shards/recover", &refused).await.names("shard");
    }

    let mut admin = node.admin.clone();
    let transfer = pb::LeaderTransferRequest { shard_id: 2, node_id: 1 };
    let answer = admin.leader_transfer(transfer).await.unwrap().into_inner();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&answer.json).unwrap(), led.json());
    let transfer = pb::LeaderTransferRequest { shard_id: 70_000, node_id: 1 };
    let status = admin.leader_transfer(transfer).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let answer = admin.rebalance(pb::RebalanceRequest { dry_run: true }).await.unwrap();
    let answer: serde_json::Value = serde_json::from_str(&answer.into_inner().json).unwrap();
    assert_eq!(answer, nothing);
    let answer = admin.check(pb::CheckRequest {}).await.unwrap().into_inner();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&answer.json).unwrap(), check);
    let recover = pb::ControllerRecoverRequest { gone_node_ids: vec![1], accept_data_loss: false };
    let status = admin.controller_recover(recover).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let recover = pb::ShardRecoverRequest::default();
    let status = admin.shard_recover(recover).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
}

/// Slots move within the node: to a new shard, and back.
pub async fn slots(node: &OneNode) {
    const SLOTS: &str = "/admin/slots";
    let (http, mut admin) = (&node.http, node.admin.clone());
    let before = http.post(SLOTS, &json!({})).await.json();
    assert_eq!((&before["left"], &before["migrations"]), (&json!(0), &json!([])), "{before:#}");
    let shards = before["shards"].as_u64().unwrap();
    http.post(SLOTS, &json!({ "add": 5_000 })).await.names("add");
    http.post(SLOTS, &json!({ "remove": 900 })).await.names("shard");
    http.post(SLOTS, &json!({ "add": 1, "split": 0 })).await.names("body");
    let added = http.post(SLOTS, &json!({ "add": 1 })).await.json();
    assert_eq!(added["shards"], shards + 1, "{added:#}");
    assert_ne!(added["left"], 0);
    let mut change = Some(Slots::RemoveShard(u32::try_from(shards).unwrap()));
    // Over gRPC it is the same.
    while http.post(SLOTS, &json!({})).await.json() != before {
        if http.post(SLOTS, &json!({})).await.json()["left"] == 0 {
            let request = pb::SlotsChangeRequest { change: change.take(), ..Default::default() };
            let answer = admin.slots_change(request).await.unwrap().into_inner();
            let answer: serde_json::Value = serde_json::from_str(&answer.json).unwrap();
            assert_eq!(answer.as_object().unwrap().len(), 3, "{answer:#}");
        }
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(change, None, "it was removed");
}
