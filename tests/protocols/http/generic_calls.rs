//! The generic `Call` of HTTP and gRPC, on a real node.

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_client::pb::call_reply::Kind;
use raftcache_client::shared::error_detail::detail_of;
use raftcache_front::generic_call::NESTING_MAX;
use raftcache_front::testing::caller::{Answer, Caller, JSON};
use serde_json::{Value, json};

use crate::http::node::OneNode;

async fn post(http: &Caller, args: Value) -> Answer {
    http.post("/call", &json!({ "args": args })).await
}

async fn reply(http: &Caller, args: Value) -> Value {
    let answer = post(http, args).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()["reply"].clone()
}

/// Changes nothing.
pub async fn an_absent_key_is_null(http: &Caller) {
    assert_eq!(reply(http, json!(["GET", "call:absent"])).await, json!({ "null": true }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_commands_run_over_http_and_grpc() {
    let node = OneNode::start().await;
    every_kind_of_row_runs(&node.http).await;
    errors_of_the_command_are_replies(&node.http).await;
    other_failures_are_problems(&node.http).await;
    a_retry_is_applied_once(&node.http).await;
    a_blocking_call_waits_within_its_deadline(&node.http).await;
    grpc_takes_text_and_bytes(&node).await;
    acknowledged_pops_never_fill_the_shard(&node).await;
    grpc_replies_can_be_decoded_at_any_depth(&node).await;
    collections_have_the_shapes_of_resp3(&node.http).await;
    a_lock_refuses_a_whole_command(&node).await;
    node.stop().await;
}

async fn every_kind_of_row_runs(http: &Caller) {
    let (ok, double) = (json!({ "status": "OK" }), "return {map={a={double=1.5}}}");
    let cases = [
        (json!(["MSET", "a", "1", "b", "x"]), ok.clone()),
        (json!(["incrby", "a", -3]), json!({ "integer": -2 })),
        (json!(["MGET", "a", "c"]), json!({ "array": [{ "value": "-2" }, { "null": true }] })),
        (json!(["DBSIZE"]), json!({ "integer": 2 })),
        (json!(["SETBIT", "bits", 0, 1]), json!({ "integer": 0 })),
        (json!(["GET", "bits"]), json!({ "value_base64": "gA==" })),
        (json!(["EVAL", "return redis.call('GET', KEYS[1])", 1, "b"]), json!({ "value": "x" })),
        (json!(["EVAL", double, 0]), json!({ "map": [[{ "value": "a" }, { "double": 1.5 }]] })),
    ];
    for (args, expected) in cases {
        assert_eq!(reply(http, args.clone()).await, expected, "{args}");
    }
    let sha = reply(http, json!(["SCRIPT", "LOAD", "return 7"])).await;
    assert_eq!(reply(http, json!(["EVALSHA", sha["value"], 0])).await, json!({ "integer": 7 }));
    // SET b \xff
    let binary = http.post("/call", &json!({ "args_base64": ["U0VU", "Yg==", "/w=="] })).await;
    assert_eq!(binary.json()["reply"], ok);
    assert_eq!(http.get("/cache/b").await.json()["value_base64"], "/w==");
    let stale = http.post("/call", &json!({ "args": ["GET", "a"], "consistency": "stale" })).await;
    assert_eq!(stale.json()["reply"], json!({ "value": "-2" }));
}

async fn collections_have_the_shapes_of_resp3(http: &Caller) {
    let pair = json!({ "array": [{ "value": "m" }, { "double": 0.1 }] });
    let fields = json!({ "array": [{ "value": "f" }, { "value": "v" }] });
    let entries = json!({ "array": [{ "array": [{ "value": "1-0" }, fields] }] });
    for (args, expected) in [
        (json!(["ZADD", "scores", 0.1, "m"]), json!({ "integer": 1 })),
        (json!(["ZPOPMIN", "scores", 2]), json!({ "array": [pair] })),
        (json!(["XADD", "log", 1, "f", "v"]), json!({ "value": "1-0" })),
        (json!(["XREAD", "STREAMS", "log", 0]), json!({ "map": [[{ "value": "log" }, entries]] })),
    ] {
        assert_eq!(reply(http, args.clone()).await, expected, "{args}");
    }
}

async fn errors_of_the_command_are_replies(http: &Caller) {
    for (args, start) in [
        (json!(["NOTHING"]), "ERR unknown command"),
        (json!(["GET"]), "ERR wrong number of arguments"),
        (json!(["SET", "a", "1", "SOON"]), "ERR syntax error"),
        (json!(["INCR", "b"]), "ERR value is not an integer"),
        (json!(["EVALSHA", "0".repeat(40), 0]), "NOSCRIPT"),
        (json!(["EVAL", "return redis.error_reply('MINE no')", 0]), "MINE no"),
    ] {
        let reply = reply(http, args).await;
        assert!(reply["error"].as_str().is_some_and(|text| text.starts_with(start)), "{reply}");
    }
}

async fn other_failures_are_problems(http: &Caller) {
    for args in [json!([]), json!(["MULTI"]), json!(["KEYS", "*"]), json!(["GET", null])] {
        post(http, args).await.names("args");
    }
    http.post("/call", &json!({})).await.names("args");
    http.post("/call", &json!({ "args_base64": ["?"] })).await.names("args_base64");
    http.call("POST", "/call", &[], "GET a").await.is(415, "unsupported_media_type");
    post(http, json!(["EVAL", "while true do end", 0])).await.is(422, "script_stopped");
}

/// INV-6.
async fn a_retry_is_applied_once(http: &Caller) {
    let script = json!(["EVAL", "return redis.call('INCR', KEYS[1])", 1, "once"]);
    let keys = (0..32).flat_map(|n| [format!("spread:{n}"), "v".to_owned()]);
    let args: Vec<String> = std::iter::once("MSETNX".to_owned()).chain(keys).collect();
    let undeclared =
        "local sum = 0 for n = 1, 32 do sum = sum + redis.call('INCR', 'once' .. n) end return sum";
    let (spread, undeclared) = (json!(args), json!(["EVAL", undeclared, 0]));
    let cases = [
        ("a", &script, 1),
        ("a", &json!(["INCR", "once"]), 2),
        ("b", &script, 3),
        ("a", &spread, 1),
        ("b", &spread, 0),
        ("a", &undeclared, 32),
        ("b", &undeclared, 64),
    ];
    for (key, args, count) in cases {
        for _ in 0..2 {
            let body = json!({ "args": args }).to_string();
            let answer = http.call("POST", "/call", &[JSON, ("idempotency-key", key)], body).await;
            assert_eq!(answer.json()["reply"]["integer"], count, "{answer:?}");
        }
    }
}

async fn a_blocking_call_waits_within_its_deadline(http: &Caller) {
    let pop = async |key, seconds| {
        let headers = [JSON, ("idempotency-key", key), ("request-timeout", seconds)];
        let body = json!({ "args": ["BLPOP", "awaited", 0] }).to_string();
        http.call("POST", "/call", &headers, body).await.json()["reply"].clone()
    };
    let (popped, _) = tokio::join!(pop("a", "60"), reply(http, json!(["RPUSH", "awaited", "x"])));
    assert_eq!(popped, json!({ "array": [{ "value": "awaited" }, { "value": "x" }] }));
    assert_eq!(tokio::join!(pop("a", "3"), pop("b", "3")), (popped, json!({ "null": true })));
}

fn request(args: &[&str]) -> pb::CallRequest {
    let args = args.iter().map(|arg| (*arg).to_owned()).collect();
    pb::CallRequest { args, ..pb::CallRequest::default() }
}

async fn grpc(node: &OneNode, request: pb::CallRequest) -> Result<Kind, pb::ErrorDetail> {
    match node.grpc.clone().call(request).await {
        Ok(response) => Ok(response.into_inner().reply.unwrap().kind.unwrap()),
        Err(status) => Err(detail_of(&status).unwrap()),
    }
}

async fn grpc_takes_text_and_bytes(node: &OneNode) {
    let binary = Bytes::from_static(b"\xff\0");
    let args_bytes = vec![Bytes::from("APPEND"), Bytes::from("g"), binary.clone()];
    let id = pb::RequestId { session: vec![7; 16].into(), sequence: 1, ..Default::default() };
    let append = pb::CallRequest { args_bytes, request_id: Some(id), ..Default::default() };
    for _ in 0..2 {
        assert_eq!(grpc(node, append.clone()).await, Ok(Kind::Integer(2)));
    }
    assert_eq!(grpc(node, request(&["GET", "g"])).await, Ok(Kind::ValueBytes(binary)));
    assert!(matches!(grpc(node, request(&["INCR", "g"])).await, Ok(Kind::Error(_))));
    let both = pb::CallRequest { args: vec!["GET".to_owned()], ..append };
    for refused in [both, request(&[]), request(&["PING"]), request(&["RANDOMKEY"])] {
        let detail = grpc(node, refused).await.unwrap_err();
        assert_eq!((detail.reason.as_str(), detail.field.as_str()), ("invalid_argument", "args"));
    }
}

/// The node acknowledges under its own request ids, and the caller under its own.
async fn acknowledged_pops_never_fill_the_shard(node: &OneNode) {
    let element = "e".repeat(100_000);
    for sequence in 0..60 {
        assert_eq!(grpc(node, request(&["RPUSH", "jobs", &element])).await, Ok(Kind::Integer(1)));
        let id = pb::RequestId { session: vec![8; 16].into(), sequence, ..Default::default() };
        let request_id = (sequence % 2 == 0).then_some(id);
        let pop = pb::CallRequest { request_id: request_id.clone(), ..request(&["LPOP", "jobs"]) };
        let (metadata, pb::CallResponse { reply }, _) =
            node.grpc.clone().call(pop).await.unwrap().into_parts();
        assert!(reply.unwrap().kind == Some(Kind::Value(element.clone())));
        let receipt = metadata.get("raftcache-receipt");
        assert_eq!(receipt.is_some(), request_id.is_some());
        if let Some(receipt) = receipt {
            let acknowledge = with_receipt(request_id, receipt.to_str().unwrap());
            node.grpc.clone().call(acknowledge).await.unwrap();
        }
    }
    let id = pb::RequestId { session: vec![8; 16].into(), sequence: 0, ..Default::default() };
    for (id, receipt) in [(None, "1"), (Some(id.clone()), "text"), (Some(id), "65535")] {
        let status = node.grpc.clone().call(with_receipt(id, receipt)).await.unwrap_err();
        assert_eq!(detail_of(&status).unwrap().field, "raftcache-receipt");
    }
}

fn with_receipt(
    request_id: Option<pb::RequestId>,
    receipt: &str,
) -> tonic::Request<pb::CallRequest> {
    let mut request = tonic::Request::new(pb::CallRequest { request_id, ..Default::default() });
    request.metadata_mut().insert("raftcache-receipt", receipt.parse().unwrap());
    request
}

async fn grpc_replies_can_be_decoded_at_any_depth(node: &OneNode) {
    let script = "local t = 1 for i = 1, 100 do t = {t} end return t";
    let (mut kind, mut depth) = (grpc(node, request(&["EVAL", script, "0"])).await.unwrap(), 0);
    while let Kind::Array(mut list) = kind {
        kind = list.items.remove(0).kind.unwrap();
        depth += 1;
    }
    assert_eq!(depth, NESTING_MAX);
    assert!(matches!(&kind, Kind::Error(text) if text.contains("nested deeper")), "{kind:?}");
}

/// INV-9.
async fn a_lock_refuses_a_whole_command(node: &OneNode) {
    let lock = pb::LockRequest {
        key_form: Some(pb::lock_request::KeyForm::Key("lock".to_owned())),
        owner: Bytes::from("me"),
        ttl: Some(pb::Ttl { seconds: 3_600, nanos: 0 }),
        ..Default::default()
    };
    node.grpc.clone().lock(lock).await.unwrap();
    let alone = reply(&node.http, json!(["SET", "lock", "v"])).await;
    assert!(alone["error"].as_str().unwrap().starts_with("WRONGTYPE"), "{alone}");
    assert_eq!(reply(&node.http, json!(["MSET", "free", "v", "lock", "v"])).await, alone);
    assert_eq!(reply(&node.http, json!(["EXISTS", "free"])).await, json!({ "integer": 0 }));
}
