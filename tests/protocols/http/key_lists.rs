//! `GET /keys`, `POST /keys/inspect`, and `POST /call` in other databases.

use raftcache_front::testing::caller::Caller;
use serde_json::json;

pub async fn all(http: &Caller) {
    let headers = [("content-type", "application/json"), ("idempotency-key", "in-two-databases")];
    for database in [3, 4, 4] {
        let push = json!({ "args": ["RPUSH", "listed", "a"], "database": database });
        let answer = http.call("POST", "/call", &headers, push.to_string()).await;
        assert_eq!(answer.json()["reply"]["integer"], 1);
    }
    let usage = json!({ "args": ["MEMORY", "USAGE", "listed"], "database": 4, "no_touch": true });
    let bytes = http.post("/call", &usage).await.json()["reply"]["integer"].as_u64().unwrap();
    http.post("/call", &json!({ "args_base64": ["U0VU", "/wA=", "dg=="], "database": 4 })).await;
    let page = http.get("/keys?database=4&match=l*").await.json();
    let [key] = &page["keys"].as_array().unwrap()[..] else { panic!("{page}") };
    assert_eq!(json!([key["key"], key["type"], key["bytes"]]), json!(["listed", "list", bytes]));
    assert_eq!(json!([page["cursor"], page["progress"]]), json!([null, 1.0]));
    let binary = http.get("/keys?database=4&match=%FF*").await.json();
    assert_eq!(binary["keys"][0]["key_base64"], "/wA=");
    let inspect = async |database: u8, key: &str| {
        http.post("/keys/inspect", &json!({ "key_base64": key, "database": database })).await
    };
    assert_eq!(inspect(4, "/wA=").await.json()["found"]["value_bytes"], 1);
    assert_eq!(inspect(3, "/wA=").await.json(), json!({ "found": null }));
    inspect(16, "/wA=").await.names("database");
    inspect(0, "?").await.names("key_base64");
    for (field, value) in [("database", "16"), ("count", "0"), ("count", "4097"), ("cursor", "x")] {
        http.get(&format!("/keys?{field}={value}")).await.names(field);
    }
    let stale = json!({ "args": ["GET", "k"], "consistency": "stale", "no_touch": true });
    http.post("/call", &stale).await.names("no_touch");
    for database in [3, 4] {
        http.post("/call", &json!({ "args": ["FLUSHDB"], "database": database })).await;
        assert_eq!(http.get(&format!("/keys?database={database}")).await.json()["keys"], json!([]));
    }
}
