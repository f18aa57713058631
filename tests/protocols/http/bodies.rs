//! Bodies as tools send them: none at all, after a byte order mark, and with versions as strings.

use raftcache_front::testing::caller::{Caller, JSON};
use serde_json::{Value, json};

const BOM: &str = "\u{feff}";

pub async fn none_stands_for_an_empty_object(http: &Caller) {
    let form = ("content-type", "application/x-www-form-urlencoded");
    for headers in [&[][..], &[JSON], &[form]] {
        for path in ["/admin/rebalance", "/admin/slots", "/admin/check"] {
            let answer = http.call("POST", path, headers, "").await;
            assert_eq!(answer.status, 200, "{path}: {answer:?}");
        }
        http.call("POST", "/admin/alarms/ack", headers, "").await.names("ids");
        let missing = http.call("POST", "/admin/leaders", headers, "").await;
        missing.names("body");
        assert!(missing.json()["detail"].as_str().unwrap().contains("shard"), "{missing:?}");
    }
}

pub async fn a_byte_order_mark_is_skipped_before_json_only(http: &Caller) {
    let send = async |method: &str, path: &str, body: Value| {
        let answer = http.call(method, path, &[JSON], format!("{BOM}{body}")).await;
        assert!(answer.status < 300, "{path}: {answer:?}");
        answer.json()
    };
    send("PUT", "/cache/bom", json!({ "value": 1 })).await;
    assert_eq!(send("POST", "/cache/bom/increment", json!({ "by": 2 })).await["value"], 3);
    let batch = json!({ "operations": [{ "op": "get", "key": "bom" }] });
    assert_eq!(send("POST", "/cache/batch", batch).await["results"][0]["value"], 3);
    send("POST", "/admin/rebalance", json!({ "dry_run": true })).await;
    send("POST", "/admin/alarms/ack", json!({ "all": true })).await;
    let raw = format!("{BOM}{{\"value\":1}}");
    http.call("PUT", "/cache/bom", &[("content-type", "text/plain")], raw.clone()).await;
    assert_eq!(http.get("/cache/bom?raw").await.body, raw);
    assert_eq!(http.delete("/cache/bom").await.status, 204);
}

/// The string beside a version, which must have the same digits.
#[track_caller]
fn string_of(object: &Value, name: &str) -> Value {
    let digits = json!(object[name].as_u64().unwrap().to_string());
    assert_eq!(object[format!("{name}_str")], digits, "{object}");
    digits
}

pub async fn versions_are_strings_too(http: &Caller) {
    let (path, key) = ("/cache/digits", "digits");
    string_of(&http.put(path, &json!({ "value": 1 })).await.json(), "version");
    string_of(&http.post("/cache/digits/increment", &json!({})).await.json(), "version");
    let version = string_of(&http.get(path).await.json(), "version");
    let batch = json!({
        "atomic": true,
        "watches": [{ "key": key, "version": version }],
        "operations": [
            { "op": "get_set", "key": key, "value": 5, "if_version": version },
            { "op": "increment", "key": key },
            { "op": "exists", "key": key },
            { "op": "get", "key": key },
        ],
    });
    let done = http.post("/cache/batch", &batch).await.json();
    let results = done["results"].as_array().unwrap();
    assert_eq!(string_of(&results[0]["old"], "version"), version);
    let versions: Vec<Value> = results.iter().map(|one| string_of(one, "version")).collect();
    let stale = json!({ "operations": [{ "op": "delete", "key": key, "if_version": version }] });
    let stale = http.post("/cache/batch", &stale).await.json();
    assert_eq!(string_of(&stale["results"][0], "current_version"), versions[1]);
    let late = http.post("/cache/batch", &batch).await;
    assert_eq!(string_of(&late.json(), "current_version"), versions[1]);
    assert_eq!(http.delete(path).await.status, 204);
    let seen = http.get(path).await;
    let watch = json!({ "key": key, "absent_since": seen.header("raftcache-state-version") });
    let get = json!({ "op": "get", "key": key });
    let absent = json!({ "atomic": true, "watches": [watch], "operations": [get] });
    assert_eq!(http.post("/cache/batch", &absent).await.status, 200);
    let bad = json!({ "operations": [{ "op": "delete", "key": key, "if_version": "seven" }] });
    http.post("/cache/batch", &bad).await.names("body");
}
