//! Entity tags and preconditions (RFC 9110, section 13), against a real node.

use futures_util::future::join_all;
use raftcache_front::testing::caller::{Answer, Caller, JSON};
use serde_json::json;

use crate::http::node::OneNode;

pub async fn all(node: &OneNode) {
    let http = &node.http;
    let put = async |header: (&'static str, &str), value: u64| -> Answer {
        let body = json!({ "value": value }).to_string();
        http.call("PUT", "/cache/tag", &[JSON, header], body).await
    };
    // Created once.
    let first = put(("if-none-match", "*"), 1).await;
    assert_eq!((first.status, first.json()["created"].clone()), (201, json!(true)));
    let again = put(("if-none-match", "*"), 2).await;
    again.is(412, "precondition_failed");
    assert_eq!(again.json()["current_version"], first.json()["version"]);
    // Replaced only as it was.
    let tag = |answer: &Answer| answer.header("etag").to_owned();
    let second = put(("if-match", &tag(&first)), 2).await;
    assert_eq!((second.status, second.json()["created"].clone()), (200, json!(false)));
    assert!(second.etag() > first.etag(), "versions grow");
    put(("if-match", &tag(&first)), 3).await.is(412, "precondition_failed");
    put(("if-match", &format!("W/{}", tag(&second))), 3).await.is(412, "precondition_failed");
    put(("if-match", "\"none of ours\""), 3).await.is(412, "precondition_failed");
    assert_eq!(put(("if-match", "*"), 3).await.status, 200);
    assert_eq!(http.get("/cache/tag").await.json()["value"], 3);
    put(("if-match", "7"), 3).await.names("if-match");
    put(("if-match", "\"1\", \"2\""), 3).await.names("if-match");
    put(("if-none-match", "\"1\""), 3).await.names("if-none-match");
    // Read only if it changed.
    let got = http.get("/cache/tag").await;
    let old = tag(&second);
    let if_none =
        async |tags: &str| http.call("GET", "/cache/tag", &[("if-none-match", tags)], "").await;
    let same = if_none(&format!("{old}, W/{}", tag(&got))).await;
    assert_eq!((same.status, same.etag()), (304, got.etag()));
    assert_eq!(if_none("*").await.status, 304);
    assert_eq!(if_none(&old).await.status, 200);
    http.call("GET", "/cache/tag", &[("if-match", &old)], "").await.is(412, "precondition_failed");
    assert_eq!(http.call("GET", "/cache/tag", &[("if-match", &tag(&got))], "").await.status, 200);
    // Deleted only as it was.
    let delete =
        async |tags: &str| http.call("DELETE", "/cache/tag", &[("if-match", tags)], "").await;
    delete(&old).await.is(412, "precondition_failed");
    http.call("DELETE", "/cache/tag", &[("if-none-match", "*")], "").await.names("if-none-match");
    assert_eq!(delete(&tag(&got)).await.status, 204);
    let gone = delete("*").await;
    gone.is(412, "precondition_failed");
    assert!(gone.json().get("current_version").is_none());
    delete("\"x\"").await.is(412, "precondition_failed");
    put(("if-match", "*"), 4).await.is(412, "precondition_failed");
    http.get("/cache/tag").await.is(404, "not_found");
    assert_eq!(if_none("*").await.status, 404);
    http.call("GET", "/cache/tag", &[("if-match", "*")], "").await.is(412, "precondition_failed");
}

pub async fn of_increments(http: &Caller) {
    let path = "/cache/guarded/increment";
    let add = async |header: (&'static str, &str)| http.call("POST", path, &[header], "").await;
    add(("if-match", "*")).await.is(412, "precondition_failed");
    let first = add(("if-none-match", "*")).await;
    assert_eq!(first.json()["value"], 1);
    add(("if-none-match", "*")).await.is(412, "precondition_failed");
    add(("if-match", "\"none of ours\"")).await.is(412, "precondition_failed");
    add(("if-match", "7")).await.names("if-match");
    // Of all that have seen one version, one adds.
    let racers = join_all((0..8).map(|_| add(("if-match", first.header("etag"))))).await;
    let (won, lost): (Vec<_>, Vec<_>) = racers.iter().partition(|answer| answer.status == 200);
    assert_eq!((won.len(), &won[0].json()["value"]), (1, &json!(2)));
    for answer in lost {
        answer.is(412, "precondition_failed");
        assert_eq!(answer.json()["current_version"], won[0].etag());
    }
    // A retry gets the first answer, although the version has changed by then.
    let headers = [JSON, ("if-match", won[0].header("etag")), ("idempotency-key", "guarded")];
    for _ in 0..2 {
        assert_eq!(http.call("POST", path, &headers, "{\"by\": 0.5}").await.json()["value"], 2.5);
    }
    add(("if-match", "*")).await.is(409, "not_integer");
    assert_eq!(http.delete("/cache/guarded").await.status, 204);
}

pub async fn of_what_has_no_version(http: &Caller) {
    assert_eq!(http.put("/cache/kept", &json!({ "value": 1 })).await.status, 201);
    let delete = json!({ "operations": [{ "op": "delete", "key": "kept" }] }).to_string();
    for header in [("if-match", "\"1\""), ("if-none-match", "*")] {
        for (method, path, body) in [
            ("DELETE", "/cache?confirm=flush", ""),
            ("POST", "/cache/batch", delete.as_str()),
            ("POST", "/admin/rebalance", "{}"),
            ("POST", "/admin/check", ""),
        ] {
            let answer = http.call(method, path, &[JSON, header], body.to_owned()).await;
            answer.is(412, "precondition_failed");
        }
    }
    for path in ["/cache", "/status"] {
        http.call("GET", path, &[("if-match", "\"1\"")], "").await.is(412, "precondition_failed");
        let harmless = [("if-match", "*"), ("if-none-match", "\"1\"")];
        assert_eq!(http.call("GET", path, &harmless, "").await.status, 200);
    }
    assert_eq!(http.call("POST", "/admin/check", &[("if-match", "*")], "").await.status, 200);
    assert_eq!(http.delete("/cache/kept").await.status, 204);
}
