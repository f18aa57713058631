//! The pages for operators.

use std::time::Duration;

use raftcache_front::http::OPENAPI;
use raftcache_front::testing::caller::Caller;
use raftcache_test_support::process::until;
use serde_json::{Value, json};

use crate::http::node::OneNode;

pub async fn all(node: &OneNode) {
    let http = &node.http;
    until("the node names itself as the master", Duration::from_secs(60), async || {
        (http.get("/master").await.status == 200).then_some(())
    })
    .await;
    for path in [
        "/health",
        "/live",
        "/ready",
        "/master",
        "/metrics",
        "/status",
        "/openapi.json",
        "/admin/cluster/status",
        "/admin/alarms",
        "/debug/pprof",
        "/debug/pprof/",
        "/debug/pprof/heap",
        "/debug/pprof/threads",
        "/admin/placement",
        "/admin/slowlog",
        "/admin/top/time",
        "/admin/top/memory",
        "/admin/locks",
        "/admin/events",
        "/admin/history",
        "/keys",
        "/console",
        "/console/app.js",
    ] {
        assert_eq!(http.get(path).await.status, 200, "{path}");
        let head = http.call("HEAD", path, &[], "").await;
        assert_eq!(head.status, 200);
        http.post(path, &json!({})).await.is(405, "method_not_allowed");
    }
    assert_eq!(http.post("/admin/doctor", &serde_json::json!({})).await.json()["node"], 1);
    for (field, value) in [("seconds", "301"), ("seconds", "0"), ("format", "png")] {
        http.get(&format!("/debug/pprof/profile?{field}={value}")).await.names(field);
    }
    assert_eq!(http.call("HEAD", "/debug/pprof/profile", &[], "").await.status, 200);
    let order = serde_json::json!({ "level": "debug", "duration": "25h" });
    http.post("/admin/log-level", &order).await.names("duration");
    for method in ["GET", "HEAD"] {
        let answer = http.call(method, "/admin/log-level", &[], "").await;
        assert_eq!(answer.status, 503, "this process has no log");
    }
    assert_eq!(http.get("/openapi.json").await.body, OPENAPI);
    let page = http.get("/admin/cluster/status").await.json();
    assert_eq!(page["healthy"], true, "{page:#}");
    assert_eq!(page["answered_by"], 1);
    assert_eq!(page["nodes"].as_array().unwrap().len(), 1);
    assert_eq!(page["nodes"][0]["http_addr"], http.addr);
    assert_eq!(page["nodes"][0]["leads"], 5, "four shards and the controller");
    assert_eq!(page["controller"]["leader"], 1);
    let shards = page["shards"].as_array().unwrap();
    assert_eq!(shards.len(), 4);
    assert_eq!(shards.iter().map(|shard| shard["slots"].as_u64().unwrap()).sum::<u64>(), 16_384);
    for shard in shards {
        assert_eq!(shard["leader"], 1);
        assert_eq!(shard["replicas"][0]["role"], "leader");
        assert_eq!(shard["replicas"][0]["lag"], 0);
    }
    console(http).await;
    for query in ["slowlog?count=many", "top/time?count=0", "top/memory?count=101"] {
        http.get(&format!("/admin/{query}")).await.names("count");
    }
    http.call("DELETE", "/admin/slowlog?count=1", &[], "").await.is(400, "invalid_argument");
    assert_eq!(http.call("DELETE", "/admin/slowlog", &[], "").await.status, 204);
    dry_runs(http, shards[1]["slots"].as_u64().unwrap()).await;
}

async fn console(http: &Caller) {
    for (path, target) in [("/", "console"), ("/console/", "../console")] {
        for method in ["GET", "HEAD"] {
            assert_eq!(http.call(method, path, &[], "").await.header("location"), target);
        }
    }
    let page = http.get("/console").await;
    assert!(page.header("content-security-policy").starts_with("default-src 'none'"));
    for path in ["/console/absent.js", "/console/..%2Fconsole.rs", "/console/%FF"] {
        http.get(path).await.is(404, "no_such_path");
    }
}

/// Shard 1 has `owned` slots.
async fn dry_runs(http: &Caller, owned: u64) {
    let before = http.get("/admin/placement").await.json();
    assert_eq!(before["ranges"].as_array().unwrap().last().unwrap()["last"], 16_383);
    let plan = async |path, mut order: Value| {
        order["dry_run"] = true.into();
        http.post(path, &order).await
    };
    let split = plan("/admin/slots", json!({ "split": 1 })).await.json();
    let half = owned.div_ceil(2);
    let sources = json!([{ "shard": 1, "slots": half }]);
    assert_eq!(split["plan"], json!({ "new_shards": [[1]], "slots": half, "sources": sources }));
    assert_eq!(plan("/admin/slots", json!({ "add": 4 })).await.json()["plan"]["slots"], 8192);
    assert_eq!(plan("/admin/slots", json!({ "remove": 1 })).await.json()["plan"]["slots"], owned);
    plan("/admin/slots", json!({ "split": 99 })).await.names("shard");
    plan("/admin/leaders", json!({ "shard": 99, "node": 1 })).await.names("shard");
    let same = plan("/admin/leaders", json!({ "shard": 0, "node": 1 })).await.json();
    assert_eq!(same["plan"]["leaders"], json!([]));
    let after = http.get("/admin/placement").await.json();
    assert_eq!((&after["ranges"], &after["slots"]), (&before["ranges"], &before["slots"]));
}
