//! A rule that denies a Redis command also denies the admin calls that do the like.

use raftcache_front::access::Category;
use raftcache_front::grpc::rpc_access;
use raftcache_front::http::OPENAPI;
use raftcache_test_support::harness::{FORMS, Member};
use raftcache_test_support::process::until;
use serde_json::{Value, json};
use tonic::Code;

use super::user_rights::{POOL, Redis, grpc, http, start};
use crate::half_a_turn;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_command_denies_the_admin_calls_that_do_the_like() {
    let _turn = half_a_turn().await;
    let (cluster, mut admin) = start("shop", "~shop:* +@all -config -flushall -acl").await;
    let node = &cluster.members[1];
    Redis::connect(node, "shop").await.expect("CONFIG SET maxmemory 1mb => ...NOPERM").await;
    let (status, body) = http(node, "shop", "POST /admin/eviction", r#"{"entries_max": 1}"#).await;
    assert!(status == 403 && body.contains("config|set"), "{status} {body}");
    for method in POOL.get_service_by_name("cache.AdminService").unwrap().methods() {
        let category = rpc_access::category(&format!("/cache.AdminService/{}", method.name()));
        let reply = grpc(node, "shop", method.name(), json!({})).await;
        let only_shows = matches!(category, Some(Category::Monitor | Category::Topology));
        assert_eq!(reply == Err(Code::PermissionDenied), !only_shows, "{}", method.name());
    }
    let document: Value = serde_json::from_str(OPENAPI).unwrap();
    for (path, item) in document["paths"].as_object().unwrap() {
        if path.starts_with("/admin/") && item["post"].is_object() {
            assert_eq!(http(node, "shop", &format!("POST {path}"), "{}").await.0, 403, "{path}");
        }
    }
    admin.expect("DBSIZE => 3\nACL SETUSER shop +config => OK").await;
    until("the user may change the policy", FORMS, async || {
        let order = json!({ "policy": "noeviction" });
        grpc(node, "shop", "EvictionSet", order).await.ok()
    })
    .await;

    admin.expect("ACL SETUSER shop +@all -flushall ~* => OK").await;
    until("the user may start to follow", FORMS, async || {
        (grpc(node, "shop", "FollowStart", json!({})).await != Err(Code::PermissionDenied))
            .then_some(())
    })
    .await;
    assert_only_losses_are_denied(node).await;
}

/// The orders name no source and no member, so none has an effect.
async fn assert_only_losses_are_denied(node: &Member) {
    for loses in [false, true] {
        let follow = |flag: &str| {
            let order = json!({ flag: loses });
            ("POST /admin/follow/start", order.clone(), "FollowStart", order)
        };
        let replace = (
            "POST /admin/nodes",
            json!({ "node": 99, "change": "replace", "accept_data_loss": loses }),
            "NodeChange",
            json!({ "node_id": 99, "change": "CHANGE_REPLACE", "accept_data_loss": loses }),
        );
        for (route, order, method, message) in
            [follow("replace_keys"), follow("accept_data_loss"), replace]
        {
            let (status, body) = http(node, "shop", route, &order.to_string()).await;
            assert_eq!(
                (status == 403, body.contains("flushall")),
                (loses, loses),
                "{order}: {body}"
            );
            let reply = grpc(node, "shop", method, message).await;
            assert_eq!(reply == Err(Code::PermissionDenied), loses, "{method} {order}");
        }
    }
}
