//! `/admin/locks` and `/admin/locks/break`.

use raftcache_front::testing::caller::Caller;
use serde_json::json;

const BREAK: &str = "/admin/locks/break";

pub async fn all(http: &Caller) {
    http.post("/call", &json!({ "args": ["LOCK.ACQUIRE", "held", "me", "3600000"] })).await;
    let lock = http.get("/admin/locks?prefix=held").await.json()["locks"][0].clone();
    assert_eq!((&lock["key_base64"], &lock["owner"]), (&json!("aGVsZA=="), &json!("me")));
    for (field, value) in [("count", "0"), ("count", "1001"), ("cursor", "x"), ("database", "16")] {
        http.get(&format!("/admin/locks?{field}={value}")).await.names(field);
    }
    for both_or_none in [json!({}), json!({ "key": "held", "key_base64": "aGVsZA==" })] {
        http.post(BREAK, &both_or_none).await.names("key");
    }
    let order = json!({ "key_base64": lock["key_base64"], "token": lock["token"], "grace_ms": 0 });
    let page = http.post(BREAK, &order).await.json();
    assert_eq!((&page["broken"], &page["lock"]["token"]), (&json!(true), &lock["token"]));
    assert_eq!(http.post(BREAK, &order).await.json(), json!({ "broken": false, "lock": null }));
}
