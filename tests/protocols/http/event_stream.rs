//! `GET /watch`, read as an `EventSource` reads it.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use raftcache_front::testing::caller::{Answer, Caller};
use raftcache_front::testing::openapi;
use serde_json::{Value, json};

use crate::http::node::OneNode;

const WAIT: Duration = Duration::from_secs(120);

struct EventSource {
    body: Incoming,
    unread: String,
    last_id: String,
}

impl EventSource {
    async fn open(http: &Caller, path: &str, last_id: &str) -> Self {
        let headers = [("accept", "text/event-stream"), ("last-event-id", last_id)];
        let (head, body) =
            http.send("GET", path, &headers, Bytes::new()).await.unwrap().into_parts();
        assert_eq!(head.status, 200);
        openapi::check(
            "GET",
            path,
            &Answer { status: 200, headers: head.headers, body: Bytes::new() },
        );
        EventSource { body, unread: String::new(), last_id: last_id.to_owned() }
    }

    async fn start(http: &Caller, path: &str, last_id: &str) -> Self {
        let mut source = Self::open(http, path, last_id).await;
        assert_eq!(source.message().await, json!({ "type": "started" }));
        source
    }

    async fn message(&mut self) -> Value {
        loop {
            let Some(end) = self.unread.find('\n') else {
                let frame = tokio::time::timeout(WAIT, self.body.frame()).await.unwrap();
                self.unread += str::from_utf8(frame.unwrap().unwrap().data_ref().unwrap()).unwrap();
                continue;
            };
            let line: String = self.unread.drain(..=end).collect();
            match line.trim_end().split_once(": ") {
                Some(("id", id)) => self.last_id = id.to_owned(),
                Some(("data", data)) => return serde_json::from_str(data).unwrap(),
                _ => {}
            }
        }
    }

    async fn after_progress(&mut self) -> Value {
        for _ in 0..100 {
            let message = self.message().await;
            if message["type"] != "progress" {
                return message;
            }
        }
        panic!("only progress");
    }

    /// The next message has one event, with these members.
    async fn expect(&mut self, members: Value) {
        let message = self.after_progress().await;
        assert_eq!(message["events"].as_array().map(Vec::len), Some(1), "{message}");
        for (name, value) in members.as_object().unwrap() {
            assert_eq!(&message["events"][0][name], value, "{message}");
        }
    }
}

pub async fn lists_follows_and_resumes(http: &Caller) {
    let path = "/watch?prefix=sse:&values&list=true";
    http.put("/cache/sse:a", &json!({ "value": 1 })).await;
    let mut source = EventSource::start(http, path, "").await;
    source
        .expect(json!({ "kind": "listed", "key": "sse:a", "key_type": "string", "value": 1 }))
        .await;
    assert_eq!(source.after_progress().await["type"], "synced");
    let old = source.last_id.clone();

    http.put("/cache/unwatched", &json!({ "value": 1 })).await;
    let version = http.call("PUT", "/cache/sse:%0A", &[], "[1,\r\n\n2]").await.etag();
    source.expect(json!({ "kind": "set", "key": "sse:\n", "value": [1, 2], "version": version, "created": true })).await;
    http.call("PUT", "/cache/sse:%FF", &[], vec![0xff]).await;
    source.expect(json!({ "key_base64": "c3NlOv8=", "value_base64": "/w==" })).await;

    http.delete("/cache/sse:a").await;
    let mut resumed =
        EventSource::start(http, &format!("{path}&cursor={old}"), &source.last_id).await;
    resumed.expect(json!({ "kind": "delete", "key": "sse:a", "value": null })).await;
    assert_eq!(resumed.after_progress().await["type"], "synced");
    assert_eq!(http.call("HEAD", "/watch", &[], "").await.status, 200);

    for (query, field) in [
        ("key=a&prefix=a", "prefix"),
        (&format!("prefix={}", "p".repeat(20_000)), "prefix"),
        ("values=maybe", "values"),
        ("database=16", "database"),
        ("progress_interval=61", "progress_interval"),
        ("cursor=nonsense", "cursor"),
        (&format!("cursor={old}.%0Adata:1"), "cursor"),
    ] {
        http.get(&format!("/watch?{query}")).await.names(field);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_the_time_outs_and_ends_with_its_node() {
    let node = OneNode::with(|config| {
        config.clients.idle_timeout = Duration::from_secs(1).into();
        config.clients.stall_timeout = Duration::from_secs(1);
        config.feed.watchers_max = 1;
    })
    .await;
    let mut source = EventSource::start(&node.http, "/watch?progress_interval=1.5", "").await;
    for _ in 0..2 {
        assert_eq!(source.message().await["type"], "progress");
    }
    node.http.get("/watch").await.is(429, "resource_exhausted");
    let mut reconnection = EventSource::open(&node.http, "/watch", &source.last_id).await;
    assert_eq!(reconnection.message().await["error"]["reason"], "resource_exhausted");

    let ((), last) = tokio::join!(node.stop(), source.after_progress());
    assert_eq!(last["error"]["reason"], "stopping", "{last}");
    assert!(source.body.frame().await.is_none());
}
