//! `/admin/hot-keys` and `/admin/hot-key-config`.

use std::time::Duration;

use raftcache_client::pb;
use raftcache_test_support::process::until;
use serde_json::json;

use crate::http::node::OneNode;

const CONFIG: &str = "/admin/hot-key-config";
const LIST: &str = "/admin/hot-keys";

pub async fn all(node: &OneNode) {
    let http = &node.http;
    let defaults = http.get(CONFIG).await.json();
    http.post(CONFIG, &json!({ "mitigation_strategy": "x" })).await.names("mitigation_strategy");
    for bad in [json!({ "detection_window_seconds": 0 }), json!({ "threshold": 1 })] {
        assert_eq!(http.post(CONFIG, &bad).await.status, 400);
    }
    let change =
        pb::HotKeyConfigSetRequest { threshold_requests_per_second: Some(1), ..Default::default() };
    node.admin.clone().hot_key_config_set(change).await.unwrap();
    let (page, row) = until("the key is listed", Duration::from_secs(60), async || {
        http.get("/cache/secret%5C").await;
        let page = http.get(LIST).await.json();
        let row =
            page["hot_keys"].as_array()?.iter().find(|row| row["key"] == r"secret\\")?.clone();
        Some((page, row))
    })
    .await;
    assert_eq!([&row["key_base64"], &row["access"]], ["c2VjcmV0XA==", "read"]);
    assert_eq!(page["config"]["detection_window_seconds"], 60);
    let over_grpc = node.admin.clone().hot_keys(pb::HotKeysRequest {}).await.unwrap();
    assert!(over_grpc.into_inner().json.contains("secret"));
    assert!(!String::from_utf8_lossy(&http.get("/metrics").await.body).contains(r"secret\"));
    for path in [CONFIG, LIST] {
        assert_eq!(http.call("HEAD", path, &[], "").await.status, 200);
    }
    assert_eq!(http.post(CONFIG, &defaults).await.json(), defaults);
}
