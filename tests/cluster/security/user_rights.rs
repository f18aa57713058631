//! What strangers and restricted users can do, on every protocol.

use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use raftcache_client::pb;
use raftcache_core::redis::command_table;
use raftcache_front::access::Category;
use raftcache_front::grpc::rpc_access;
use raftcache_front::http::{OPENAPI, route_access};
use raftcache_front::testing::grpc_json::{JsonClient, Reflection};
use raftcache_test_support::client;
use raftcache_test_support::harness::{FORMS, Member, ProcessCluster, Shape};
use raftcache_test_support::process::until;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tonic::Code;

use crate::half_a_turn;

/// Of every user.
pub(super) const PASSWORD: &str = "correct-horse";
const STRANGER: &str = "";

pub(super) static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(pb::FILE_DESCRIPTOR_SET).unwrap());

pub(super) struct Redis(pub(super) BufReader<TcpStream>);

impl Redis {
    pub(super) async fn connect(node: &Member, user: &str) -> Redis {
        let mut redis = Redis(BufReader::new(TcpStream::connect(&node.resp).await.unwrap()));
        if user != STRANGER {
            redis.wait_for(&format!("AUTH {user} {PASSWORD}"), "OK").await;
        }
        redis
    }

    /// The strings and numbers of the reply, separated by spaces.
    pub(super) async fn ask(&mut self, command: &str) -> String {
        self.0.write_all(format!("{command}\r\n").as_bytes()).await.unwrap();
        let (mut parts, mut missing) = (Vec::new(), 1);
        while missing > 0 {
            let mut line = String::new();
            self.0.read_line(&mut line).await.unwrap();
            let (kind, text) = line.trim_end().split_at(1);
            missing -= 1;
            match (kind, text.parse::<usize>()) {
                ("*", Ok(count)) => missing += count,
                ("$", Ok(length)) => {
                    let mut bulk = vec![0; length + 2];
                    self.0.read_exact(&mut bulk).await.unwrap();
                    parts.push(String::from_utf8_lossy(&bulk[..length]).into_owned());
                }
                _ => parts.push(text.to_owned()),
            }
        }
        parts.join(" ")
    }

    /// Each line is `command => reply`. With `...` in front, the reply is a part of the real one.
    pub(super) async fn expect(&mut self, lines: &str) {
        for line in lines.lines() {
            let (command, expected) = line.trim().split_once(" => ").unwrap();
            let reply = self.ask(command).await;
            let fits =
                expected.strip_prefix("...").map_or(reply == expected, |part| reply.contains(part));
            assert!(fits, "{line}: {reply}");
        }
    }

    async fn wait_for(&mut self, command: &str, reply: &str) {
        until(command, FORMS, async || self.ask(command).await.starts_with(reply).then_some(()))
            .await;
    }
}

fn basic(user: &str) -> Option<String> {
    (user != STRANGER)
        .then(|| format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}"))))
}

pub(super) async fn http(node: &Member, user: &str, request: &str, body: &str) -> (u16, String) {
    http_with("idempotency-key: same\r\n", node, user, request, body).await
}

async fn http_with(
    headers: &str,
    node: &Member,
    user: &str,
    request: &str,
    body: &str,
) -> (u16, String) {
    let authorization =
        basic(user).map(|value| format!("authorization: {value}\r\n")).unwrap_or_default();
    let request = format!(
        "{request} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-type: application/json\r\n\
         {headers}{authorization}content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (mut socket, mut response) = (TcpStream::connect(&node.http).await.unwrap(), String::new());
    socket.write_all(request.as_bytes()).await.unwrap();
    socket.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert_eq!(head.contains("www-authenticate: Basic"), &head[9..12] == "401");
    (head[9..12].parse().unwrap(), body.to_owned())
}

pub(super) async fn grpc(
    node: &Member,
    user: &str,
    method: &str,
    message: Value,
) -> Result<Value, Code> {
    let method = POOL
        .services()
        .find_map(|service| service.methods().find(|known| known.name() == method))
        .unwrap();
    let client = JsonClient::connect(&node.grpc, Reflection::V1).await.unwrap();
    let prepare = |request: &mut tonic::Request<_>| {
        if let Some(value) = basic(user) {
            request.metadata_mut().insert("authorization", value.parse().unwrap());
        }
    };
    client
        .call_described(&method, &message.to_string(), prepare)
        .await
        .map_err(|status| status.code())
}

/// Three nodes with one more user, and a connection of the admin to the first.
pub(super) async fn start(user: &str, rules: &str) -> (ProcessCluster, Redis) {
    // The tests also ask for the keys of a slot.
    let flags = &["--set", "auth.password=correct-horse", "--set", "resp.standalone=false"];
    // With one shard, one node leads all keys, and one page of `SCAN` has them all.
    let cluster = ProcessCluster::start(Shape { shards: 1, flags, ..Shape::new("memory") }).await;
    let mut admin = Redis::connect(&cluster.members[0], "default").await;
    admin
        .expect(&format!(
            "ACL SETUSER {user} on >{PASSWORD} {rules} => OK\nMSET k 1 mine 2 theirs 3 => OK"
        ))
        .await;
    (cluster, admin)
}

async fn walk_commands(node: &Member) {
    for row in command_table::commands().iter().copied().chain(command_table::subcommands()) {
        let mut words = Vec::from_iter(row.name.split('|'));
        if row.has_flag("no_auth") || (!row.subcommands.is_empty() && row.arity != -1) {
            continue;
        }
        words.resize(row.arity.unsigned_abs() as usize, "1");
        let command = words.join(" ");
        assert_eq!(
            Redis::connect(node, STRANGER).await.ask(&command).await,
            "NOAUTH Authentication required."
        );
        let reply = Redis::connect(node, "reader").await.ask(&command).await;
        let denied =
            format!("NOPERM User reader has no permissions to run the '{}' command", row.name);
        let reads = row.has_flag("readonly") && row.group != "scripting";
        assert!(
            if reads { !reply.starts_with("NOPERM") } else { reply == denied },
            "{command}: {reply}"
        );
        let called = grpc(node, "reader", "Call", json!({ "args": words })).await;
        assert_eq!(called == Err(Code::PermissionDenied), !reads, "{command}");
    }
}

/// A message that is valid enough to reach the check of rights.
pub(super) fn sample_message(method: &MethodDescriptor) -> Value {
    let (set, ttl) = (json!({ "key": "k", "value": "v" }), json!({ "seconds": 9 }));
    let fields = json!({
        "key": "k", "keys": [{ "key": "k" }], "value": "v", "owner": "eA==", "ttl": ttl, "token": 1, "delta": "1",
        "args": ["del", "k"], "entries": [set], "operations": [{ "set": set }], "set": set,
        "database": 1,
    });
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
    let category = rpc_access::category(&path).unwrap_or_else(|| panic!("{path} has no category"));
    let mut message = fields;
    let is_field = |field: &str| {
        category == Category::Data && method.input().get_field_by_name(field).is_some()
    };
    message.as_object_mut().unwrap().retain(|field, _| is_field(field));
    message
}

async fn walk_rpcs(node: &Member) {
    for method in POOL.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let (name, path) =
            (method.name(), format!("/{}/{}", method.parent_service().full_name(), method.name()));
        let message = sample_message(&method);
        let expected = if name == "Health" {
            Ok(json!({ "status": "SERVING" }))
        } else {
            Err(Code::Unauthenticated)
        };
        assert_eq!(grpc(node, STRANGER, name, message.clone()).await, expected, "{path}");
        let reply = grpc(node, "reader", name, message).await;
        match name {
            "Get" | "Inspect" | "GetRange" | "MultiGet" | "Scan" | "Size" | "Health"
            | "Routing" => assert!(reply.is_ok(), "{path}: {reply:?}"),
            "Pipeline" => {
                assert_eq!(reply.unwrap()["failure"]["detail"]["reason"], "permission_denied")
            }
            _ => assert_eq!(reply, Err(Code::PermissionDenied), "{path}"),
        }
    }
    for version in [Reflection::V1, Reflection::V1Alpha] {
        let client = JsonClient::connect(&node.grpc, version).await.unwrap();
        assert_eq!(client.services().await.unwrap_err().code(), Code::Unauthenticated);
    }
}

/// Another test holds the OpenAPI document to the routes that are served.
async fn walk_routes(node: &Member) {
    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in
            item.as_object().unwrap().keys().filter(|name| item[name]["responses"].is_object())
        {
            let (method, path) = (method.to_uppercase(), path.replace("{key}", "k"));
            let path = path.replace("{file}", "app.js");
            let request = format!("{method} {path}");
            assert!(
                route_access::category(&method.parse().unwrap(), &path).is_some(),
                "{request} has no category"
            );
            let body = match request.as_str() {
                "POST /call" => r#"{"args": ["del", "k"]}"#,
                "POST /keys/inspect" => r#"{"key_base64": "aw==", "database": 1}"#,
                "POST /cache/batch" => r#"{"operations": [{"op": "delete", "key": "k"}]}"#,
                _ if method == "PUT" => r#"{"value": 7}"#,
                _ => "",
            };
            let request = match request.as_str() {
                "DELETE /cache" => request + "?confirm=flush",
                // A permitted watch never ends, and the reader may not select a database.
                "GET /watch" => request + "?database=1",
                _ => request,
            };
            let (stranger, reader) = (
                http(node, STRANGER, &request, body).await,
                http(node, "reader", &request, body).await,
            );
            let expected = match (method.as_str(), path.as_str()) {
                (_, "/health" | "/live" | "/ready" | "/console" | "/console/app.js") => (200, 200),
                (_, "/master") if stranger.0 == 503 => (503, 503),
                (_, "/master") => (200, 200),
                ("HEAD", "/watch") => (401, 200),
                (_, "/" | "/console/") => (307, 307),
                ("GET" | "HEAD", "/cache/batch") => (401, 404),
                ("GET" | "HEAD", "/cache" | "/cache/k" | "/keys" | "/openapi.json") => (401, 200),
                _ => (401, 403),
            };
            assert_eq!((stranger.0, reader.0), expected, "{request}: {reader:?}");
        }
    }
    let health: Value =
        serde_json::from_str(&http(node, STRANGER, "GET /health", "").await.1).unwrap();
    assert_eq!(health, json!({ "status": "ok", "node": 0, "version": "" }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_rpc_and_route_is_walked_as_a_stranger_and_as_a_reader() {
    let _turn = half_a_turn().await;
    let (cluster, mut admin) = start("reader", "%R~* +@read").await;
    let node = &cluster.members[1];
    walk_commands(node).await;
    walk_rpcs(node).await;
    walk_routes(node).await;
    admin.expect("DBSIZE => 3\nGET k => 1\nTTL k => -1").await;
    let mut stranger = Redis::connect(node, STRANGER).await;
    stranger
        .expect(
            "HELLO 2 => ...NOAUTH
        HELLO 2 AUTH reader wrong => ...WRONGPASS
        HELLO 2 AUTH reader correct-horse => ...proto 2
        GET k => 1
        RESET => RESET
        GET k => ...NOAUTH",
        )
        .await;
    assert!(stranger.ask("*2\r\n$4\r\nAUTH\r\n$9000").await.contains("may have 8192 bytes"));
    assert_eq!(stranger.0.read(&mut [0]).await.unwrap(), 0);
    Redis::connect(node, "default")
        .await
        .expect("ACL LOG 1 => ...reason auth context toplevel object HELLO username reader")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_patterns_hold_on_every_path_and_replies_stay_with_their_user() {
    let _turn = half_a_turn().await;
    let (mut cluster, mut admin) = start("app", "~mine* +@all").await;
    // One node leads, and the others forward.
    for node in &cluster.members {
        Redis::connect(node, "app").await.expect(
            r#"MGET mine theirs => NOPERM User app has no permissions to access the 'theirs' key
            KEYS * => mine
            SCAN 0 COUNT 100 => 0 mine
            RANDOMKEY => mine
            FLUSHALL => ...all keys
            EVAL "return redis.call('get', 'mine')" 0 => 2
            EVAL "return redis.call('get', 'theirs')" 1 mine => ...the 'theirs' key
            EVAL "return {redis.acl_check_cmd('get', 'mine'), redis.acl_check_cmd('get', 'k')}" 0 => 1 -1
            MULTI => OK
            EVAL "return redis.call('del', 'theirs')" 0 => QUEUED
            EXEC => ...the 'theirs' key
            MULTI => OK
            DEL theirs => ...NOPERM
            EXEC => ...EXECABORT
            SELECT 1 => OK
            MSET mine1 1 => OK
            KEYS * => mine1
            CLIENT INFO => ...user=app"#,
        ).await;
    }
    let node = &cluster.members[0];
    let mut app = Redis::connect(node, "app").await;
    for (key, listed) in [("mine", "mine"), ("theirs", "")] {
        let slot = app.ask(&format!("CLUSTER KEYSLOT {key}")).await;
        assert_eq!(app.ask(&format!("CLUSTER GETKEYSINSLOT {slot} 9")).await, listed);
    }
    let delete = |key| json!({ "delete": { "key": key } });
    for (method, message) in [
        ("Batch", json!({ "operations": [delete("mine"), delete("theirs")] })),
        (
            "Batch",
            json!({ "operations": [delete("mine")], "atomic": true, "watches": [{ "key": "theirs", "version": 1 }] }),
        ),
        ("Lock", json!({ "key": "other", "owner": "eA==", "ttl": { "seconds": 9 } })),
        ("GetOrFill", json!({ "key": "theirs" })),
        ("ReleaseFill", json!({ "key": "theirs", "token": 1 })),
        ("Flush", json!({})),
        ("Backup", json!({})),
        ("HotKeys", json!({})),
        ("Replicate", json!({})),
        ("FollowStart", json!({})),
        ("Restore", json!({})),
        ("ImportKeys", json!({})),
        ("RestorePieces", json!({})),
    ] {
        assert_eq!(
            grpc(node, "app", method, message).await,
            Err(Code::PermissionDenied),
            "{method}"
        );
    }
    for path in ["hot-keys", "circuit-breakers", "top/time", "top/memory"] {
        assert_eq!(http(node, "app", &format!("GET /admin/{path}"), "").await.0, 403, "{path}");
    }
    let scanned = http(node, "app", "GET /cache", "").await.1;
    assert!(scanned.contains("mine") && !scanned.contains("theirs"), "{scanned}");
    let script = r#"{"args": ["eval", "return redis.call('del', 'theirs')", "0"]}"#;
    assert!(http(node, "app", "POST /call", script).await.1.contains("ACL failure"));
    admin.expect("MGET mine theirs => 2 3").await;

    let id = json!({ "session": BASE64_STANDARD.encode([7; 16]), "sequence": 1 });
    for (user, count) in [("default", 1), ("app", 2), ("app", 2), ("default", 1)] {
        let reply =
            grpc(node, user, "Increment", json!({ "key": "mine2", "delta": 1, "request_id": id }))
                .await;
        assert_eq!(reply.unwrap()["value"], count.to_string());
        let reply = http(node, user, "POST /cache/mine3/increment", "").await.1;
        assert_eq!(serde_json::from_str::<Value>(&reply).unwrap()["value"], count);
    }
    a_receipt_frees_only_the_reply_of_its_user(node).await;
    grpc(node, "app", "Rebalance", json!({})).await.unwrap();
    let log = cluster.process(0).err();
    for (user, order) in [("default", "ACL SETUSER app"), ("app", "Rebalance")] {
        let who = format!(r#""user":"{user}","from":"127.0.0.1:"#);
        assert!(log.lines().any(|line| line.contains(&who) && line.contains(order)), "{log}");
    }
    assert!(
        !(log + &admin.ask("ACL LIST").await + &admin.ask("CLIENT LIST").await).contains(PASSWORD)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stranger_that_reads_no_replies_holds_little_memory() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "auth.password=correct-horse", "--set", "clients.stall_timeout=1s"];
    let cluster = ProcessCluster::start(Shape { nodes: 1, flags, ..Shape::new("memory") }).await;
    let mut stranger = Redis::connect(&cluster.members[0], STRANGER).await;
    // Ends when the node closes the stalled connection.
    stranger.0.write_all(&b"PING\r\n".repeat(16 << 20)).await.unwrap_err();
    let metrics = http(&cluster.members[0], "default", "GET /metrics", "").await.1;
    let name = r#"raftcache_access_denied_total{reason="unauthenticated"} "#;
    let refused: usize =
        metrics.lines().find_map(|line| line.strip_prefix(name)).unwrap().parse().unwrap();
    assert!(refused > 0);
    // The kernel's buffers hold these. A user's connection would hold 16 MiB more.
    assert!(refused * "-NOAUTH Authentication required.\r\n".len() < 12 << 20, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_reaches_open_connections_transactions_and_streams() {
    let _turn = half_a_turn().await;
    let (cluster, mut admin) = start("app", "~* +@all").await;
    let node = &cluster.members[2];
    // Waits until the node has the user.
    Redis::connect(node, "app").await;
    let (requests, stream) = tokio::sync::mpsc::channel(1);
    let mut request = tonic::Request::new(tokio_stream::wrappers::ReceiverStream::new(stream));
    request.metadata_mut().insert("authorization", basic("app").unwrap().parse().unwrap());
    let mut replies = client::client(&node.grpc).pipeline(request).await.unwrap().into_inner();
    for (change, closes, reason) in [
        ("SETUSER app resetkeys", false, "permission_denied"),
        ("SETUSER app off", true, "wrong_password"),
        ("SETUSER app resetpass >other", true, "wrong_password"),
        ("DELUSER app", true, "wrong_password"),
    ] {
        admin.expect("ACL SETUSER app on >correct-horse ~* => OK").await;
        let (mut open, mut queued) =
            (Redis::connect(node, "app").await, Redis::connect(node, "app").await);
        open.wait_for("GET k", "1").await;
        queued.expect("MULTI => OK\nDEL k => QUEUED").await;
        admin.ask(&format!("ACL {change}")).await;
        if closes {
            for mut redis in [open, queued] {
                assert_eq!(
                    tokio::time::timeout(FORMS, redis.0.read(&mut [0])).await.unwrap().unwrap(),
                    0
                );
            }
        } else {
            open.wait_for("GET k", "NOPERM").await;
            queued.expect("EXEC => ...NOPERM").await;
        }
        let operation = Some(pb::pipeline_request::Operation::Get(client::get("k")));
        requests.send(pb::PipelineRequest { operation, ..Default::default() }).await.unwrap();
        match replies.message().await.unwrap().unwrap().result {
            Some(pb::pipeline_response::Result::Failure(failure)) => {
                assert_eq!(failure.detail.unwrap().reason, reason)
            }
            other => panic!("{change}: {other:?}"),
        }
    }
    admin.expect("GET k => 1\nACL USERS => default").await;
}

async fn a_receipt_frees_only_the_reply_of_its_user(node: &Member) {
    let request = |user: &str, line: &str| {
        let id = pb::RequestId { session: vec![9; 16].into(), sequence: 1, ..Default::default() };
        let args = line.split_whitespace().map(str::to_owned).collect();
        let message = pb::CallRequest { args, request_id: Some(id), ..Default::default() };
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("authorization", basic(user).unwrap().parse().unwrap());
        request
    };
    // Large enough for its acknowledgement to be logged at once.
    let element = "e".repeat(100_000);
    let push = json!({ "args": ["RPUSH", "mine9", element, element] });
    grpc(node, "app", "Call", push).await.unwrap();
    let mut cache = client::client(&node.grpc);
    let theirs = cache.call(request("default", "LPOP mine9")).await.unwrap().into_inner();
    let mine = cache.call(request("app", "LPOP mine9")).await.unwrap();
    let receipt = mine.metadata().get("raftcache-receipt").unwrap().clone();
    let mut acknowledge = request("app", "");
    acknowledge.metadata_mut().insert("raftcache-receipt", receipt);
    cache.call(acknowledge).await.unwrap();
    let is_freed = async || {
        let status = cache.clone().call(request("app", "LPOP mine9")).await.err()?;
        (status.metadata().get("raftcache-reason")? == "session_expired").then_some(())
    };
    until("the reply is freed", FORMS, is_freed).await;
    assert!(cache.call(request("default", "LPOP mine9")).await.unwrap().into_inner() == theirs);
}

/// In the order of their runs: whether it writes, the command, and a part of its reply. `@` is a prefix of keys.
const FAMILY_COMMANDS: [(bool, &str, &str); 23] = [
    (true, "XGROUP CREATE @jobs team 0 MKSTREAM", "OK"),
    (true, "XADD @jobs 7-1 task paint", "7-1"),
    (true, "XREADGROUP GROUP team ann BLOCK 100 STREAMS @jobs >", "paint"),
    (true, "XAUTOCLAIM @jobs team bob 0 0", "paint"),
    (false, "XPENDING @jobs team", "bob"),
    (false, "XINFO GROUPS @jobs", "team"),
    (true, "XACK @jobs team 7-1", "1"),
    (true, "GEOADD @map 13.361389 38.115556 Palermo 15.087269 37.502669 Catania", "2"),
    (false, "GEODIST @map Palermo Catania km", "166.274"),
    (true, "GEOSEARCHSTORE @near @map FROMLONLAT 15 37 BYRADIUS 100 km", "1"),
    (true, "GEORADIUS @map 15 37 200 km STORE @far", "2"),
    (false, "GEOSEARCH @near FROMLONLAT 15 37 BYRADIUS 200 km WITHCOORD", "Catania"),
    (true, "PFADD @seen a b c", "1"),
    (true, "PFMERGE @all @seen", "OK"),
    (false, "PFCOUNT @all @seen", "3"),
    (true, "JSON.SET @cart $ [71]", "OK"),
    (true, "JSON.MSET @cart $[0] 72 @order $ [73]", "OK"),
    (true, "JSON.NUMINCRBY @cart $[0] 2", "74"),
    (false, "JSON.MGET @cart @order $", "[[73]]"),
    (false, "JSON.DEBUG MEMORY @absent", "0"),
    (true, "BF.RESERVE @filter 0.01 75", "OK"),
    (false, "BF.INFO @filter", "75"),
    (false, "BF.CARD @filter", "0"),
];

/// The reply by the protocol of this number; `None` if the user is denied.
async fn reply_by(protocol: usize, node: &Member, user: &str, line: &str) -> Option<String> {
    let body = json!({ "args": Vec::from_iter(line.split(' ')) });
    let (is_denied, reply) = match protocol {
        0 => {
            let reply = Redis::connect(node, user).await.ask(line).await;
            (reply.starts_with("NOPERM"), reply)
        }
        1 => match grpc(node, user, "Call", body).await {
            Err(Code::PermissionDenied) => return None,
            reply => (false, decoded(&reply.unwrap())),
        },
        _ => {
            let (status, reply) = http_with("", node, user, "POST /call", &body.to_string()).await;
            assert!(matches!(status, 200 | 403), "{line}: {reply}");
            (status == 403, reply)
        }
    };
    assert!(is_denied || !reply.contains("ERR"), "{line}: {reply}");
    (!is_denied).then_some(reply)
}

/// The leaves of a message, each as it is and decoded from Base64.
fn decoded(message: &Value) -> String {
    match message {
        Value::Object(fields) => fields.values().map(decoded).collect(),
        Value::Array(items) => items.iter().map(decoded).collect(),
        Value::String(text) => {
            format!("{text} {} ", BASE64_STANDARD.decode(text).unwrap_or_default().escape_ascii())
        }
        other => format!("{other} "),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_families_keep_to_rights_on_every_protocol() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "auth.password=correct-horse"];
    let cluster = ProcessCluster::start(Shape { shards: 6, flags, ..Shape::new("memory") }).await;
    let mut admin = Redis::connect(&cluster.members[0], "default").await;
    for (user, rules) in [
        ("app", "~mine* +@stream +@geo +@hyperloglog +@json +@bloom"),
        ("reader", "%R~* +@all"),
        ("other", "~* +@all -@stream -@geo -@hyperloglog -@json -@bloom"),
    ] {
        admin.expect(&format!("ACL SETUSER {user} on >{PASSWORD} {rules} => OK")).await;
    }
    for (protocol, node) in cluster.members.iter().enumerate() {
        // Waits until the node has the last user.
        Redis::connect(node, "other").await;
        let own = |line: &str| line.replace('@', &format!("mine{protocol}"));
        for (writes, line, part) in FAMILY_COMMANDS {
            for (at, _) in line.match_indices('@') {
                let foreign = own(&format!("{}theirs{}", &line[..at], &line[at..]));
                assert_eq!(reply_by(protocol, node, "app", &foreign).await, None, "{foreign}");
            }
            let line = &own(line);
            assert_eq!(reply_by(protocol, node, "other", line).await, None, "{line}");
            // As in Redis, a consumer needs only the right to read its stream.
            if !line.starts_with("XREADGROUP") {
                assert_eq!(
                    reply_by(protocol, node, "reader", line).await.is_none(),
                    writes,
                    "{line}"
                );
            }
            let reply = reply_by(protocol, node, "app", line).await;
            assert!(reply.as_ref().is_some_and(|reply| reply.contains(part)), "{line}: {reply:?}");
        }
    }
    admin.expect("DBSIZE => 27").await;
}
