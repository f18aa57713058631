//! `GET /cache/{key}` of a JSON document.

use raftcache_front::testing::caller::Caller;
use serde_json::{Value, json};

use crate::http::node::OneNode;

async fn call(http: &Caller, args: Value) {
    let answer = http.post("/call", &json!({ "args": args })).await;
    assert_eq!(
        (answer.status, &answer.json()["reply"]["error"]),
        (200, &Value::Null),
        "{answer:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_is_read_as_json_with_its_own_version() {
    let node = OneNode::start().await;
    let http = &node.http;
    for document in [json!({ "items": [1, 2.5, null] }), json!("5"), json!("text"), json!(null)] {
        call(http, json!(["JSON.SET", "doc", "$", document.to_string()])).await;
        assert_eq!(http.get("/cache/doc").await.json().get("value"), Some(&document));
        assert_eq!(http.get("/cache/doc?raw").await.json(), document);
    }
    call(http, json!(["EXPIRE", "doc", 1000])).await;
    let entry = http.get("/cache/doc?consistency=stale").await;
    assert!(entry.json()["ttl"].as_f64().unwrap() > 900.0, "{entry:?}");

    let batch = json!({ "operations": [{ "op": "get", "key": "doc" }] });
    let answer = http.post("/cache/batch", &batch).await.json();
    assert!(answer["results"][0]["detail"].as_str().unwrap().contains("call JSON.GET"), "{answer}");

    call(http, json!(["BF.ADD", "filter", "a"])).await;
    assert_eq!(http.get("/cache/filter").await.json()["reason"], "wrong_kind");

    // Each increment takes one version, so a text of another state would show.
    call(http, json!(["JSON.SET", "doc", "$", "0"])).await;
    let first = http.get("/cache/doc").await.etag();
    let write = async {
        for _ in 0..100 {
            call(http, json!(["JSON.NUMINCRBY", "doc", "$", 1])).await;
        }
    };
    let read = async {
        for _ in 0..100 {
            let answer = http.get("/cache/doc").await;
            assert_eq!(answer.json()["value"], answer.etag() - first);
        }
    };
    tokio::join!(write, read);
    node.stop().await;
}
