//! The presets `backup` and `follower` allow their own job, and no other command, RPC or route.

use raftcache_core::redis::command_table;
use raftcache_front::http::OPENAPI;
use raftcache_test_support::harness::{Member, ProcessCluster, Shape};
use serde_json::{Value, json};
use tonic::Code;

use super::user_rights::{PASSWORD, POOL, Redis, grpc, http, sample_message};
use crate::half_a_turn;
use crate::orders::raftcache;

async fn walk_commands(node: &Member, user: &str) {
    let mut redis = Redis::connect(node, user).await;
    for row in command_table::commands().iter().copied().chain(command_table::subcommands()) {
        if row.has_flag("no_auth") || (!row.subcommands.is_empty() && row.arity != -1) {
            continue;
        }
        let mut words = Vec::from_iter(row.name.split('|'));
        words.resize(row.arity.unsigned_abs() as usize, "1");
        let reply = redis.ask(&words.join(" ")).await;
        assert!(reply.starts_with("NOPERM"), "{user}: {words:?}: {reply}");
    }
}

/// The names of the RPCs that are not denied, sorted.
async fn allowed_rpcs(node: &Member, user: &str) -> String {
    let mut allowed = Vec::new();
    for method in POOL.services().flat_map(|service| Vec::from_iter(service.methods())) {
        let mut message = sample_message(&method);
        // It would be denied for `SELECT` alone.
        message.as_object_mut().unwrap().remove("database");
        match grpc(node, user, method.name(), message).await {
            Err(Code::PermissionDenied) => {}
            Ok(reply) if reply["failure"]["detail"]["reason"] == "permission_denied" => {}
            _ => allowed.push(method.name().to_owned()),
        }
    }
    allowed.sort();
    allowed.join(" ")
}

async fn walk_routes(node: &Member, user: &str) {
    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    let public = ["/", "/health", "/live", "/ready", "/master", "/openapi.json"];
    for (path, item) in document["paths"].as_object().unwrap() {
        if public.contains(&path.as_str()) || path.starts_with("/console") {
            continue;
        }
        for method in
            item.as_object().unwrap().keys().filter(|name| item[name]["responses"].is_object())
        {
            let request = format!("{} {}", method.to_uppercase(), path.replace("{key}", "k"));
            let (query, body) = match request.as_str() {
                "POST /call" => ("", r#"{"args": ["get", "k"]}"#),
                "POST /keys/inspect" => ("", r#"{"key_base64": "aw=="}"#),
                "POST /cache/batch" => ("", r#"{"operations": [{"op": "get", "key": "k"}]}"#),
                "DELETE /cache" => ("?confirm=flush", ""),
                _ if method == "put" => ("", r#"{"value": 7}"#),
                _ => ("", ""),
            };
            let (status, reply) = http(node, user, &format!("{request}{query}"), body).await;
            assert_eq!(status, 403, "{user}: {request}: {reply}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_presets_for_copies_allow_nothing_else() {
    let _turn = half_a_turn().await;
    let cluster = ProcessCluster::start(Shape::new("memory")).await;
    let (node, file) = (&cluster.members[1], cluster.dir.path().join("password"));
    std::fs::write(&file, PASSWORD).unwrap();
    let file = file.to_str().unwrap();
    for (user, rpcs) in [
        (
            "backup",
            "Backup BackupBegin BackupComplete BackupCut BackupLibraries BackupLog BackupProgress BackupRead BackupSettings Health Routing Status",
        ),
        ("follower", "Health Replicate Routing"),
    ] {
        raftcache(
            &cluster,
            0,
            &["user", "add", user, "--preset", user, "--new-password-file", file],
        );
        walk_commands(node, user).await;
        assert_eq!(allowed_rpcs(node, user).await, rpcs);
        walk_routes(node, user).await;
    }
    for (method, message) in [
        ("RestoreReserve", json!({ "slot_bytes": [1] })),
        ("RestoreSettings", json!({ "json": "[" })),
        ("RestoreSettings", json!({ "json": r#"{"policy": "newest"}"# })),
        ("RestoreSettings", json!({ "json": r#"{"policy": "arc", "users": {"a": "on >plain"}}"# })),
    ] {
        assert_eq!(grpc(node, "default", method, message).await, Err(Code::InvalidArgument));
    }
    assert!(raftcache(&cluster, 1, &["eviction", "show"]).contains("lru"));
}
